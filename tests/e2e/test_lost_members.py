"""Members that die, stall or leave: the others hear within seconds who it was."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gradsum.errors import GradsumError, PeerLost, StallTimeout, Unreachable, UsageError
from tests.e2e.plain_worker import Plain, expected, members, mine, outcomes
from tests.support.daemons import QUICK, START, Daemons, running
from tests.support.polling import until

ROOT = Path(__file__).parents[2]
HOLD = """
import ctypes, pathlib, sys, threading, time
from gradsum.deploy.cli.entry_point import main
def hold(file, seconds):
    while not pathlib.Path(file).exists():
        time.sleep(0.01)
    ctypes.PyDLL(None).usleep(int(1e6 * float(seconds)))
threading.Thread(target=hold, args=sys.argv[1:3], daemon=True).start()
sys.exit(main(sys.argv[3:]))
"""
LEASE = float(QUICK["GRADSUM_LEASE"])


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """One service for all tests of this file; each finds it ready for the next job."""
    with running(tmp_path_factory.mktemp("service"), workers=2, servers=2, env=QUICK) as daemons:
        yield daemons


def error(found: Any, kind: type[GradsumError], *words: str) -> None:
    assert type(found) is kind, repr(found)
    for word in words:
        assert word in str(found)
    assert found.hint


def require_next_job(service: Daemons) -> None:
    """Two new workers get right sums of a name that was used before with another shape."""
    with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
        work = [partial(p.total, "w", np.full((2, 3), 1.0 + r, "f4")) for r, p in enumerate(job)]
        for got in outcomes(*work):
            assert np.array_equal(got, np.full((2, 3), 3.0))


def join_beside(service: Daemons, *acts: str, **settings: Any) -> tuple[Plain, Any]:
    """Rank 0 in this process, rank 1 in another one; both have done a round of ``w``."""
    ready = service.folder / f"ready-{time.monotonic_ns()}"
    summed = ready.with_suffix(".summed")  # an act that fails the job must not overtake our sum
    other = service.worker(1, 2, "sum:w", f"await:{summed}", f"touch:{ready}", *acts)
    (plain,) = outcomes(lambda: Plain(service.settings(0, 2, **settings)))
    assert isinstance(plain, Plain), plain
    assert np.array_equal(plain.total("w", mine(0, 1)), expected(2, 1))
    summed.touch()
    until(ready.exists, START, "rank 1 has its sum")
    return plain, other


def test_the_job_after_a_killed_one_starts_fresh_at_once(service: Daemons) -> None:
    ready = service.folder / "third round"
    acts = ("sum:w", "sum:w", "sum:w", f"only:0:touch:{ready}", "forever:w")
    killed = [service.worker(rank, 2, *acts) for rank in (0, 1)]
    until(ready.exists, START, "three rounds")
    for process in killed:
        os.kill(process.pid, signal.SIGKILL)
    require_next_job(service)


def test_a_rank_that_comes_back_while_servers_are_busy_is_served(service: Daemons) -> None:
    """The new process of rank 1 gets sums of its own job only, whatever waits for the old one."""
    plain, other = join_beside(service, "forever:silence")
    push = plain.push("w", mine(0, 2))

    def tell(number: signal.Signals) -> None:
        for server in service.servers:
            os.kill(server.pid, number)

    tell(signal.SIGSTOP)
    timer = threading.Timer(1.0, tell, [signal.SIGCONT])
    timer.start()
    try:
        os.kill(other.pid, signal.SIGKILL)
        error(outcomes(push.wait)[0], PeerLost, "worker rank 1")
        plain.close()
        require_next_job(service)
    finally:
        timer.join()


def test_a_killed_worker_is_named_to_the_others(service: Daemons) -> None:
    plain, other = join_beside(service, "forever:silence")
    push = plain.push("w", mine(0, 2))
    os.kill(other.pid, signal.SIGKILL)
    for found in outcomes(push.wait, plain.session.barrier):
        error(found, PeerLost, "worker rank 1", f"pid {other.pid}", "its connection closed")
    plain.close()
    require_next_job(service)


def test_a_worker_that_raises_is_named_with_its_error(service: Daemons) -> None:
    plain, other = join_beside(service, "raise:boom")
    (found,) = outcomes(partial(plain.total, "w", mine(0, 2)))
    error(found, PeerLost, "worker rank 1", f"pid {other.pid}", "ValueError: boom")
    plain.close()
    assert other.wait(START) == 1
    assert other.err.count("Traceback") == 1
    assert "ValueError: boom" in other.err
    require_next_job(service)


def test_calls_after_an_abort_name_its_reason(service: Daemons) -> None:
    plain, other = join_beside(service, "sum:w")
    plain.session.abort("another worker of its node has failed")
    with pytest.raises(UsageError, match="shut down, because this rank failed: another worker"):
        plain.session.check()
    assert other.wait(START) != 0
    require_next_job(service)


def test_a_call_that_an_abort_interrupts_names_its_reason(service: Daemons) -> None:
    # Rank 0 pushes before it aborts, so rank 1 may get the first of these sums, but not the second.
    plain, other = join_beside(service, f"await:{service.folder / 'aborted'}", "sum:w", "sum:w")
    abort = threading.Timer(0.5, plain.session.abort, ["another worker of its node has failed"])
    abort.start()
    with pytest.raises(UsageError, match="shut down, because this rank failed: another worker"):
        plain.total("w", mine(0, 2))
    abort.join()
    (service.folder / "aborted").touch()
    assert other.wait(START) != 0
    assert "another worker of its node has failed" in other.err
    require_next_job(service)


def test_a_silent_worker_is_named_after_the_lease(service: Daemons) -> None:
    plain, other = join_beside(service, "forever:silence")
    os.kill(other.pid, signal.SIGSTOP)
    start = time.monotonic()
    try:
        (found,) = outcomes(plain.push("w", mine(0, 2)).wait)
    finally:
        os.kill(other.pid, signal.SIGKILL)
    error(found, PeerLost, "worker rank 1", "no heartbeat for")
    assert LEASE - 1.0 < time.monotonic() - start < LEASE + 5.0
    plain.close()
    require_next_job(service)


def test_a_worker_that_is_busy_in_c_for_longer_than_the_lease_goes_on(service: Daemons) -> None:
    """Reading a large file by json.load, say: none of its Python threads runs meanwhile."""
    plain, other = join_beside(service, f"hold:{LEASE + 2.0}", "sum:w", "leave")
    start = time.monotonic()
    assert np.array_equal(plain.total("w", mine(0, 2)), expected(2, 2))
    assert time.monotonic() - start > LEASE
    plain.close()
    assert other.wait(START) == 0, other.err
    assert service.coordinator is not None
    assert "its process is alive, but a call probably holds" in service.coordinator.err
    require_next_job(service)


@pytest.mark.long
def test_a_server_that_is_busy_in_c_for_longer_than_the_lease_keeps_its_slices(
    tmp_path: Path,
) -> None:
    """Neither the coordinator nor the workers that wait for it give it up, now or afterwards."""
    env = QUICK | {"GRADSUM_SLICE_BYTES": "65536"}
    with running(tmp_path, workers=2, servers=1, expected_servers=2, env=env) as daemons:
        held, seconds = tmp_path / "hold", str(LEASE + 2.0)
        program = [sys.executable, "-c", HOLD, str(held), seconds]
        server = daemons.spawn([*program, "server", "--shards=1", "--coordinator", daemons.address])
        server.wait_for_log(" ready on ", START)
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as job:

            def total(number: int) -> None:
                values = np.full(1 << 18, float(number), "f4")  # over both servers
                for got in outcomes(*(partial(plain.total, "w", values) for plain in job)):
                    assert np.array_equal(got, 2 * values), got

            total(1)
            held.touch()
            assert daemons.coordinator is not None
            daemons.coordinator.wait_for_log("its process is alive", START)
            start = time.monotonic()
            total(2)
            assert time.monotonic() - start > LEASE - 1.0
            daemons.coordinator.wait_for_log(" is back after ", START)
            for number in range(3, 9):
                total(number)
                time.sleep(0.1)  # heartbeats of the workers tell how they found it
        assert "ended: " not in daemons.coordinator.err


def test_a_rank_that_leaves_early_is_named(service: Daemons) -> None:
    with members([service.settings(rank, 2) for rank in (0, 1)]) as (stays, goes):
        both = [partial(p.total, "w", mine(r, 1)) for r, p in enumerate((stays, goes))]
        assert all(np.array_equal(got, expected(2, 1)) for got in outcomes(*both))
        push = stays.push("w", mine(0, 2))
        goes.close()
        new = partial(stays.total, "new", mine(0, 1))
        for found in outcomes(push.wait, stays.session.barrier, new):
            error(found, PeerLost, "rank 1 has left the job", "join()")


def test_a_stall_says_what_and_who_is_missing_then_ends(service: Daemons) -> None:
    limits = {"GRADSUM_STALL_WARNING": "1", "GRADSUM_STALL_TIMEOUT": "4"}
    here = service.worker(0, 2, "sum:w", "sum:fc.weight", **limits)
    there = service.worker(1, 2, "sum:w", "sum:_orig_mod.fc.weight", **limits)
    for process, name, missing in ((here, "fc.weight", 1), (there, "_orig_mod.fc.weight", 0)):
        process.wait_for_log(f"tensor {name!r} version 1: not complete after 1 s", START)
        assert process.wait(START) == 1
        assert f"waiting for rank {missing}" in process.err
        waited = re.findall(r"WARNING.*not complete after (\d+) s", process.err)
        assert all(int(a) < int(b) for a, b in pairwise(waited)), "once an interval"
        own = f"StallTimeout: tensor {name!r} version 1 is not complete after 4 s: waiting for"
        heard = f"PeerLost: worker rank {missing} ("  # whose own limit passed a moment earlier
        assert f"{own} rank {missing}" in process.err or (
            heard in process.err and "is not complete after 4 s" in process.err
        )
    assert "StallTimeout: tensor" in here.err + there.err


def test_a_barrier_that_stalls_says_who_is_missing(service: Daemons) -> None:
    settings = [service.settings(rank, 2, stall_warning=1, stall_timeout=3) for rank in (0, 1)]
    with members(settings) as (here, _):
        (found,) = outcomes(here.session.barrier)
        error(found, StallTimeout, "'barrier'", "3 s", "waits for rank 1")
        assert service.coordinator is not None
        service.coordinator.wait_for_log("still in the gather 'barrier': rank 0 has waited", START)


def test_others_take_over_from_a_killed_server_and_a_new_one_from_the_last(
    service: Daemons,
) -> None:
    """Every sum is right; what the killed servers had counted is pushed again (E4)."""
    sizes = (1 << 20, 3, 70_001)  # over both servers, on one of them, uneven
    with members([service.settings(rank, 2) for rank in (0, 1)]) as job:

        def rounds(first: int, last: int) -> float:
            start = time.monotonic()
            for version in range(first, last):
                for size in sizes:
                    given = [np.full(size, 10.0 * version + rank, "f4") for rank in (0, 1)]
                    name = f"t{size}"
                    work = [partial(p.total, name, given[r]) for r, p in enumerate(job)]
                    for got in outcomes(*work):
                        assert np.array_equal(got, given[0] + given[1]), repr(got)
            return time.monotonic() - start

        rounds(1, 4)
        for version in (4, 8):
            early = job[0].push("t3", np.full(3, 1.0, "f4"))
            os.kill(service.servers.pop().pid, signal.SIGKILL)
            if not service.servers:
                service.add_server()
            late = job[1].push("t3", np.full(3, 2.0, "f4"))
            for got in outcomes(early.wait, late.wait):
                assert np.array_equal(got, np.full(3, 3.0)), repr(got)
            assert rounds(version, version + 4) < 5.0
    service.add_server()
    require_next_job(service)


def test_a_killed_coordinator_is_named_and_servers_end_when_told(tmp_path: Path) -> None:
    """By what needs it; the rest goes on, see test_restarts."""
    with running(tmp_path, workers=2, servers=2, env=QUICK) as daemons:
        limit = {"request_timeout": LEASE}
        with members([daemons.settings(rank, 2, **limit) for rank in (0, 1)]) as job:
            both = [partial(p.total, "w", mine(r, 1)) for r, p in enumerate(job)]
            assert all(np.array_equal(got, expected(2, 1)) for got in outcomes(*both))
            assert daemons.coordinator is not None
            os.kill(daemons.coordinator.pid, signal.SIGKILL)
            push = job[0].push("w", mine(0, 2))
            for found in outcomes(push.wait, job[0].session.barrier, job[1].session.barrier):
                error(found, Unreachable, f"coordinator at {daemons.address}", "silent for")
            start = time.monotonic()
        assert time.monotonic() - start < 2.0, "there is nobody to say goodbye to"
        for server in daemons.servers:
            server.wait_for_log(f"the coordinator at {daemons.address} has been silent", START)
        for server in daemons.servers:
            server.terminate()
        assert [server.wait(START) for server in daemons.servers] == [0, 0]


@pytest.mark.long
@pytest.mark.parametrize("style", ["hook", "backend"])
def test_a_killed_rank_ends_stock_ddp_by_name(service: Daemons, style: str) -> None:
    script = Path(__file__).with_name("torch_worker.py")
    words = [sys.executable, str(script), style, str(service.folder)]
    here, there = (
        service.spawn(
            words,
            GRADSUM_COORDINATOR=service.address,
            RANK=str(rank),
            WORLD_SIZE="2",
            PYTHONPATH=os.pathsep.join(map(str, (ROOT, ROOT / "src"))),
        )
        for rank in range(2)
    )
    until(
        (service.folder / f"ready-{style}").exists, 2 * START, lambda: f"rank 1 trains: {there.err}"
    )
    os.kill(there.pid, signal.SIGKILL)
    assert here.wait(START) != 0
    assert "worker rank 1" in here.err, here.err
    assert f"pid {there.pid}" in here.err, here.err
    require_next_job(service)


def test_daemons_end_with_0_when_told_between_jobs(service: Daemons) -> None:
    """The last test of this file: the service has seen a dozen jobs, most of which failed."""
    require_next_job(service)
    for process in service.all:
        assert process.running
        process.terminate()
    assert [process.wait(START) for process in service.all] == [0, 0, 0]
    for process in service.all:
        assert "Traceback" not in process.err
