"""A coordinator that is killed while a job runs, and comes back with its journal."""

from __future__ import annotations

import itertools
import json
import os
import random
import re
import signal
import statistics
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gradsum.errors import PeerLost, Unreachable
from gradsum.proto.transport import sockets
from tests.e2e.plain_worker import Plain, addition, expected, members, mine, outcomes, spec
from tests.e2e.restarts import Service, serving
from tests.support.daemons import QUICK, START
from tests.support.polling import until
from tests.support.processes import Process

WORKER = str(Path(__file__).with_name("enduring_worker.py"))
LEASE = float(QUICK["GRADSUM_LEASE"])
STEPS = 400
KILLS = 30
NEW = spec("new", 4)


class Rounds:
    """Sums of two ranks without end, each compared; how long each took, and when."""

    def __init__(self, job: list[Plain]) -> None:
        self.times: list[list[tuple[float, float]]] = [[] for _ in job]
        self.errors: list[BaseException] = []
        self._last = float("inf")
        self._ending = threading.Lock()
        self._threads = [
            threading.Thread(target=self._run, args=(rank, plain)) for rank, plain in enumerate(job)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, rank: int, plain: Plain) -> None:
        try:
            for turn in itertools.count(1):
                with self._ending:
                    if turn > self._last:
                        return
                start = time.monotonic()
                got = plain.total("w", mine(rank, turn))
                end = time.monotonic()
                assert np.array_equal(got, expected(len(self.times), turn))
                self.times[rank].append((end, end - start))
                plain.session.mark_step()
                time.sleep(0.002)
        except BaseException as error:
            self.errors.append(error)

    @property
    def done(self) -> int:
        return min(map(len, self.times))

    def end(self) -> None:
        """Let all ranks do the same number of rounds: they are never further apart than one."""
        with self._ending:
            self._last = self.done + 10
        for thread in self._threads:
            thread.join(20.0)
        assert not self.errors, self.errors
        assert {len(each) for each in self.times} == {self._last}


@pytest.mark.parametrize(
    ("pause", "place"), [(0.1, 0), (LEASE + 1.0, 1)], ids=["at once", "elsewhere, after the lease"]
)
def test_no_round_waits_for_a_coordinator_that_is_away(
    tmp_path: Path, pause: float, place: int
) -> None:
    with serving(tmp_path) as service:
        with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
            rounds = Rounds(job)
            successor = service.prepare(place)
            until(lambda: rounds.done > 100, START, "a hundred rounds")
            killed = service.kill_coordinator()
            time.sleep(pause)  # the length of the outage is the case; nothing is awaited
            done = rounds.done
            until(lambda: rounds.done > done + 10, START, "rounds without a coordinator")
            service.begin(successor)
            until(service.all_are_back, START, "all are back")
            back = time.monotonic()
            rounds.end()
            took = [each for rank in rounds.times for each in rank]
            usual = statistics.median(seconds for _, seconds in took)
            meanwhile = [seconds for end, seconds in took if killed < end < back]
            before = max(seconds for end, seconds in took if end < killed)
            print(
                f"median {usual:.4f} s, longest before {before:.4f} s, of {len(meanwhile)} "
                f"meanwhile {max(meanwhile):.4f} s"
            )
            assert len(meanwhile) > 20
            assert max(meanwhile) < max(0.5, pause / 2), "a round waited until it was back"
            late = [partial(plain.total, "late", mine(r, 1)) for r, plain in enumerate(job)]
            assert all(np.array_equal(got, expected(2, 1)) for got in outcomes(*late))
            assert outcomes(*(plain.session.barrier for plain in job)) == [None, None]
        assert service.coordinator is not None
        service.coordinator.wait_for_log("job 'default' is over: done", START)


def test_a_coordinator_that_comes_back_under_its_name_with_another_address_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unused_address: str
) -> None:
    """As a container does. The ranks know its name, and the servers both addresses."""
    port, book = unused_address.rpartition(":")[2], {"coordinator.test": "127.0.0.1"}
    real = sockets.resolve
    monkeypatch.setattr(sockets, "resolve", lambda host: book.get(host) or real(host))
    places = [f"127.0.0.1:{port}", f"127.0.2.1:{port}"]  # proxies listen on 127.0.0.2
    with serving(tmp_path, "--lease", "20", places=places) as service:
        named = {"coordinator": f"coordinator.test:{port}", "suspect": 0.6}
        with members([service.settings(rank, 2, **named) for rank in (0, 1)]) as job:

            def require_sums(name: str) -> None:
                work = [partial(plain.total, name, mine(r, 1)) for r, plain in enumerate(job)]
                assert all(np.array_equal(got, expected(2, 1)) for got in outcomes(*work))

            require_sums("before")
            successor = service.prepare(1, "journal", "--lease", "20")
            service.kill_coordinator()
            book["coordinator.test"] = "127.0.2.1"
            service.begin(successor)
            until(service.all_are_back, START, "all are back")
            require_sums("after")


@pytest.mark.long
def test_nobody_is_lost_by_a_coordinator_that_was_stopped_for_longer_than_the_lease(
    tmp_path: Path,
) -> None:
    """A suspended machine, or SIGSTOP: first while servers wait for a job, then while one runs."""
    with serving(tmp_path) as service:
        service.freeze_coordinator(LEASE + 1.0)
        with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
            rounds = Rounds(job)
            until(lambda: rounds.done > 10, START, "ten rounds")
            service.freeze_coordinator(LEASE + 1.0)
            until(service.all_are_back, START, "all are back")
            rounds.end()
            assert outcomes(*(plain.session.barrier for plain in job)) == [None, None]
        assert service.alive


def test_a_worker_that_died_meanwhile_is_lost_and_the_others_go_on(tmp_path: Path) -> None:
    with serving(tmp_path, "--min-workers", "1", workers=3) as service:
        ready = tmp_path / "ready"
        victim = service.worker(2, 3, "sum:w", f"touch:{ready}", "forever:silence")
        with members([service.settings(rank, 3) for rank in (0, 1)]) as job:
            both = [partial(plain.total, "w", mine(r, 1)) for r, plain in enumerate(job)]
            assert all(np.array_equal(got, expected(3, 1)) for got in outcomes(*both))
            until(ready.exists, 5.0, "rank 2 has its sum")
            service.kill_coordinator()
            os.kill(victim.pid, signal.SIGKILL)
            pushes = [plain.push("w", mine(r, 2)) for r, plain in enumerate(job)]
            again = service.coordinate(0, "journal", "--min-workers", "1")
            got = outcomes(*(push.wait for push in pushes))
            assert all(np.array_equal(each, expected(2, 2)) for each in got), got
            assert "has not reconnected since the coordinator was restarted" in again.err
            assert [plain.session.size for plain in job] == [2, 2]


def test_a_second_coordinator_on_the_journal_is_refused_by_name(tmp_path: Path) -> None:
    with serving(tmp_path) as service:
        first = service.coordinator
        assert first is not None
        second = service.gradsum(
            "coordinator",
            "--bind",
            "127.0.0.1:0",
            "--workers",
            "2",
            "--servers",
            "2",
            "--journal",
            str(tmp_path / "journal"),
        )
        assert second.wait(START) == 2
        assert f"it is in use by pid {first.pid} on " in second.err
        assert f"listening on {service.places[0]}" in second.err


@pytest.mark.long
def test_a_second_coordinator_beside_the_first_changes_nothing(tmp_path: Path) -> None:
    with serving(tmp_path) as service:
        first = service.coordinator
        with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
            rounds = Rounds(job)
            second = service.coordinate(1, "another")
            for server in service.servers:
                server.wait_for_log(f"answers at {service.address} and is ignored while", START)
            so_far = rounds.done
            until(lambda: rounds.done > so_far + 200, START, "two hundred rounds more")
            rounds.end()
            assert outcomes(*(plain.session.barrier for plain in job)) == [None, None]
            second.stop()
        assert first is not None
        first.wait_for_log("job 'default' is over: done", START)


def test_e9_a_coordinator_without_the_journal_is_refused_and_idle_servers_join_it(
    tmp_path: Path,
) -> None:
    with serving(tmp_path) as service:
        with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
            service.kill_coordinator()
            service.coordinate(0, "another")
            for found in outcomes(*(partial(p.total, "w", mine(0, 1)) for p in job)):
                assert isinstance(found, PeerLost), found
                assert "another coordinator (" in found.message
                assert "--journal" in str(found.hint)
        with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
            both = [partial(plain.total, "w", mine(r, 1)) for r, plain in enumerate(job)]
            assert all(np.array_equal(got, expected(2, 1)) for got in outcomes(*both))


@pytest.mark.long
def test_only_what_needs_the_coordinator_ends_while_it_is_away(tmp_path: Path) -> None:
    with serving(tmp_path) as service:
        limits = {"request_timeout": 2, "shutdown_timeout": 1}
        with members([service.settings(rank, 2, **limits) for rank in (0, 1)]) as job:
            rounds = Rounds(job)
            until(lambda: rounds.done > 10, START, "ten rounds")
            service.kill_coordinator()
            for found in outcomes(job[0].session.barrier, partial(job[1].register, NEW)):
                assert isinstance(found, Unreachable), found
                assert f"coordinator at {service.address} has been silent for" in found.message
            rounds.end()
            (found,) = outcomes(job[0].push("w", mine(0, int(rounds.done) + 1)).wait)
            assert isinstance(found, Unreachable), "rank 1 may be dead, and nobody would know"


@pytest.mark.long
def test_killed_again_and_again_while_names_and_barriers_are_asked_for(tmp_path: Path) -> None:
    """Whatever the coordinator was doing, each request is answered once, by it or a later one."""
    rng = random.Random(6)
    with serving(tmp_path) as service:
        with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
            rounds = Rounds(job)
            until(lambda: rounds.done > 10, START, "all know the tensor")
            for turn in range(KILLS):
                asked = [partial(ask_for, plain, f"new {turn}", turn) for plain in job]
                with ThreadPoolExecutor(2) as pool:
                    answers = [pool.submit(each) for each in asked]
                    time.sleep(rng.choice((0.0, 0.002, 0.01, 0.05)))  # the moment is the case
                    service.kill_coordinator()
                    service.coordinate(rng.randrange(2))
                    assert {answer.result(30.0) for answer in answers} == {(turn + 1, turn)}
            rounds.end()
            took = [seconds for rank in rounds.times for _, seconds in rank]
            print(
                f"{KILLS} kills, {len(took)} rounds: median {statistics.median(took):.4f} s, "
                f"longest {max(took):.4f} s"
            )
            assert max(took) < 0.5, "a round waited"


def ask_for(plain: Plain, name: str, turn: int) -> tuple[int, int]:
    """Register a tensor, pass a barrier: its key, and what rank 1 has said."""
    (key,) = plain.register(spec(name, 4))
    return key, plain.session.gather("turns", turn)[1]


def train(service: Service) -> list[Process]:
    """Workers with torch, once both train."""
    words = [sys.executable, WORKER, str(STEPS), str(service.folder)]
    started = [
        service.spawn(words, GRADSUM_COORDINATOR=service.address, RANK=str(rank), WORLD_SIZE="2")
        for rank in range(2)
    ]
    for rank, process in enumerate(started):
        file = service.folder / f"training-{rank}"
        until(file.exists, 3 * START, f"rank {rank} trains: {process.err}")
    return started


def results(workers: list[Process]) -> list[dict[str, Any]]:
    """What the workers print, once they have ended with 0."""
    assert [process.wait(60.0) for process in workers] == [0, 0], workers[0].err + workers[1].err
    return [json.loads(process.out) for process in workers]


@pytest.mark.long
def test_weights_are_those_of_a_run_without_the_outage(tmp_path: Path) -> None:
    digests = set()
    for folder, disturbed in ((tmp_path / "calm", False), (tmp_path / "killed", True)):
        folder.mkdir()
        with serving(folder) as service:
            workers = train(service)
            if disturbed:
                service.kill_coordinator()
                service.coordinate(1)
            found = results(workers)
        assert [each["late"] for each in found] == [[5.0] * 3] * 2
        digests |= {each["digest"] for each in found}
    assert len(digests) == 1


@pytest.mark.long
def test_e4_a_server_that_died_meanwhile_is_replaced(tmp_path: Path) -> None:
    with serving(tmp_path) as service:
        quick = {"heartbeat": 0.2, "suspect": 1, "lease": LEASE}
        with members([service.settings(rank, 2, **quick) for rank in (0, 1)]) as job:
            rounds = Rounds(job)
            until(lambda: rounds.done > 10, START, "ten rounds")
            service.kill_coordinator()
            os.kill(service.servers.pop().pid, signal.SIGKILL)
            again = service.coordinate()
            again.wait_for_log("the job continues without server 1", START)
            before = rounds.done
            until(lambda: rounds.done > before + 50 or rounds.errors, START, "fifty more")
            rounds.end()


def test_e9_a_job_outlives_servers_that_have_dropped_it(tmp_path):
    """With a list of addresses, servers queue no heartbeats, so their Hello comes first."""
    with serving(tmp_path) as service, members([service.settings(r, 2) for r in (0, 1)]) as job:

        def add(turn):
            pushes = [plain.push("g", mine(rank, turn)) for rank, plain in enumerate(job)]
            for push in pushes:
                assert np.array_equal(push.wait(), expected(2, turn))

        for turn in (1, 2, 3):
            add(turn)
        has_dropped = threading.Event()
        for plain in job:
            plain.session.io_thread.post(lambda now: has_dropped.wait(START))
        service.kill_coordinator()
        for server in service.servers:
            server.wait_for_log("waiting for it to come back", START)
        has_dropped.set()
        service.coordinate()
        add(4)


def test_r3_the_last_push_of_a_rank_that_has_left_outlives_an_outage(tmp_path):
    """Rank 0 is paused from before that push, so only the servers have it."""
    with serving(tmp_path) as service, members([service.settings(r, 2) for r in (0, 1)]) as job:

        def add(rank, turn):
            return job[rank].push("v", addition(rank, turn), op="state", root=0).wait()

        for rank, turn in (0, 1), (1, 1), (0, 2):
            add(rank, turn)
        has_timed_out = threading.Event()
        job[0].session.io_thread.post(lambda now: has_timed_out.wait(START))
        add(1, 2)
        job[1].close()
        service.kill_coordinator()
        for server in service.servers:
            until(lambda s=server: re.search("running values|to come back", s.err), START)
        has_timed_out.set()
        service.coordinate()
        assert np.array_equal(add(0, 3), np.tile([3, 6, 2, 3, 0, 0, 0, 0], 512))


def test_r3_a_server_that_is_to_exit_after_its_job_keeps_no_running_value(tmp_path):
    with closing(Service(tmp_path, 2)) as service:
        service.coordinate()
        servers = [service.add_server("--outlive-job") for _ in range(2)]
        with members([service.settings(r, 2) for r in (0, 1)]) as job:
            job[0].push("v", addition(0, 1), op="state", root=0).wait()
            has_exited = threading.Event()
            for plain in job:
                plain.session.io_thread.post(lambda now: has_exited.wait(START))
            service.kill_coordinator()
            for server in servers:
                os.kill(server.pid, signal.SIGTERM)
            codes = [server.wait(START) for server in servers]
            has_exited.set()
            service.coordinate()
        assert codes == [0, 0]
