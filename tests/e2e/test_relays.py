"""Relays as processes: they are lost and replaced while jobs run, and each mistake is named.

What jobs sum through a relay is in scenarios/relayed.py.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gradsum.deploy.service.queries import ask
from gradsum.errors import Evicted, PeerLost, Refused, StallTimeout
from gradsum.proto.shm.segment import machine
from gradsum.proto.transport.keys import generate
from tests.conftest import ROOT
from tests.e2e.plain_worker import Plain, members, outcomes
from tests.e2e.relays import add_relay, require_sums, serving
from tests.support.daemons import QUICK, START
from tests.support.polling import until
from tests.support.processes import Process, Processes

HOST = socket.gethostname()


def error(found: Any, kind: type[Exception], *words: str) -> None:
    assert type(found) is kind, repr(found)
    for word in words:
        assert word in str(found)


def test_a_killed_relay_and_a_killed_coordinator_are_replaced_while_sums_stay_exact(
    tmp_path: Path, unused_address: str
) -> None:
    """One after the other, then both at once; then the next job finds the same daemons."""
    journal = ("--journal", str(tmp_path / "journal"))
    env = {"GRADSUM_CHECKSUM": "1", "GRADSUM_SLICE_BYTES": "65536"}
    env["GRADSUM_TRACE"] = str(tmp_path / "trace")
    with serving(tmp_path, 2, "--bind", unused_address, *journal, **env) as daemons:
        relay = add_relay(daemons)
        settings = [daemons.settings(rank, 2, local="relay") for rank in (0, 1)]

        def lose(process: Process) -> None:
            os.kill(process.pid, signal.SIGKILL)
            process.wait(10.0)

        def coordinate() -> None:
            words = ("coordinator", "--bind", daemons.address, "--workers", "2", "--servers", "2")
            daemons.coordinator = daemons.gradsum(*words, *journal)
            coordinator = daemons.coordinator
            until(lambda: " ready on " in coordinator.out, START, "the coordinator is back")

        with members(settings) as job:
            require_sums(job, 1, 4)
            early = job[0].push("early", np.full(70_001, 4.0, "f4"))
            lose(relay)
            late = job[1].push("early", np.full(70_001, 1.0, "f4"))
            relay = add_relay(daemons)
            for got in outcomes(early.wait, late.wait):
                assert np.array_equal(got, np.full(70_001, 5.0, "f4")), repr(got)
            require_sums(job, 4, 8)
            assert daemons.coordinator is not None
            lose(daemons.coordinator)
            coordinate()
            require_sums(job, 8, 10)
            lose(daemons.coordinator)
            lose(relay)
            coordinate()
            relay = add_relay(daemons)
            require_sums(job, 10, 12)
            status = ask(daemons.address, 5.0)
            assert [(r["pid"], r["ranks"]) for r in status["relays"]] == [(relay.pid, (0, 1))]
        with members(settings) as job:
            require_sums(job, 1, 3)
        for process in (relay, *daemons.servers):
            process.terminate()
            assert process.wait(10.0) == 0
            assert "Traceback" not in process.err
        merged = daemons.gradsum("trace", "merge", "trace", "--json")
        assert merged.wait(START) == 0, merged.err
        names = [process["name"] for process in json.loads(merged.out)["processes"]]
        assert names.count("relay 0") == 1
        assert {"server 0", "server 1"} <= set(names)


def test_servers_that_gave_up_the_job_in_an_outage_serve_it_again(tmp_path, unused_address):
    journal = ("--journal", str(tmp_path / "journal"))
    with serving(tmp_path, 2, "--bind", unused_address, *journal) as daemons:
        relay = add_relay(daemons)
        with members([daemons.settings(rank, 2, local="relay") for rank in (0, 1)]) as job:
            require_sums(job, 1, 4)
            for process in daemons.coordinator, relay:
                os.kill(process.pid, signal.SIGKILL)
            for server in daemons.servers:
                server.wait_for_log("waiting for it to come back", START)
            words = ("coordinator", "--bind", daemons.address, "--workers", "2", "--servers", "2")
            daemons.coordinator = daemons.gradsum(*words, *journal)
            add_relay(daemons)
            require_sums(job, 4, 6)


def test_mistakes_are_named_with_machine_and_remedy(tmp_path: Path) -> None:
    with serving(tmp_path, 2, "--start-timeout", "2") as daemons:
        settings = [daemons.settings(rank, 2, local="relay") for rank in (0, 1)]
        for found in outcomes(*(partial(Plain, one) for one in settings)):
            error(found, StallTimeout, f"the relay of {HOST} (gradsum server --relay)")
    with serving(tmp_path, 2) as daemons:
        relay = add_relay(daemons)
        second = daemons.gradsum("server", "--relay", "--coordinator", daemons.address)
        assert second.wait(START) == 1
        assert f"{HOST} has a relay already, pid {relay.pid}" in second.err
        assert "stop one of the two" in second.err
        several = daemons.gradsum(
            "server", "--relay", "--shards", "2", "--coordinator", daemons.address
        )
        assert several.wait(START) != 0
        assert f"has a relay already, pid {relay.pid}, with --shards 1" in several.err
        with members([daemons.settings(rank, 2, local="off") for rank in (0, 1)]) as job:
            relay.wait_for_log(
                "no worker of job 'default' on this machine pushes to this relay yet", START
            )
            require_sums(job, 1, 3)
        first = partial(Plain, daemons.settings(0, 2, local="relay"))
        other = partial(Plain, daemons.settings(1, 2, local="off", connect_timeout=3))
        waiting = threading.Thread(target=outcomes, args=(first,), daemon=True)
        waiting.start()
        until(lambda: ask(daemons.address, 5.0)["members"], 10.0, "rank 0 waits")
        (found,) = outcomes(other)
        error(found, Refused, "GRADSUM_LOCAL=off", f"rank 0 on {HOST} has relay", "same value")


@pytest.mark.parametrize("least", [0, 1])
def test_a_relay_that_nobody_replaces_ends_a_fixed_job_and_its_machine_in_an_elastic_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, least: int
) -> None:
    """Ranks 0 and 1 are here, rank 2 takes itself for one on another machine."""
    place = threading.local()
    monkeypatch.setattr("gradsum.worker.session.hello.machine", lambda: place.machine)

    def come(rank: int) -> Plain:
        place.machine = "elsewhere" if rank == 2 else machine()
        return Plain(daemons.settings(rank, 3))

    options = ("--connect-timeout", "2", "--min-workers", str(least))
    with serving(tmp_path, 3, *options[: 4 if least else 2]) as daemons:
        relay = add_relay(daemons)
        job = outcomes(*(partial(come, rank) for rank in range(3)))
        try:
            require_sums(job, 1, 3)
            os.kill(relay.pid, signal.SIGKILL)
            pushes = [plain.push("last", np.full(3, 4.0**r)) for r, plain in enumerate(job)]
            found = outcomes(*(push.wait for push in pushes))
            if least:
                assert [type(each) for each in found[:2]] == [Evicted, Evicted], found
                assert found[2].tolist() == [16.0] * 3
            else:
                for each in found:
                    error(each, PeerLost, f"the relay on {HOST} was not replaced within 2 s")
                    assert "gradsum server --relay" in each.hint
        finally:
            outcomes(*(plain.close for plain in job))


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.long)])
def test_the_launcher_replaces_a_killed_relay_and_an_elastic_job_goes_on_without_a_worker(
    tmp_path: Path, shards: int
) -> None:
    """With keys: the relay has that of the workers. Every sum is checked by all ranks."""
    generate(tmp_path / "keys")
    script, steps = str(Path(__file__).with_name("relayed_worker.py")), tmp_path / "steps"
    steps.mkdir()
    processes = Processes(tmp_path)
    try:
        job = processes.gradsum(
            "launch",
            "--standalone",
            "--nproc-per-node",
            "3",
            "--min-workers",
            "2",
            "--local",
            "relay",
            f"--relay-shards={shards}",
            "--",
            sys.executable,
            script,
            str(steps),
            GRADSUM_KEYS=str(tmp_path / "keys"),
            PYTHONPATH=f"{ROOT / 'src'}:{ROOT}",
            **QUICK,
        )

        def done() -> dict[int, int]:
            """The steps that each worker has made, by its pid."""
            return {int(file.name): len(file.read_bytes()) for file in steps.iterdir()}

        def require_progress(workers: int) -> float:
            before = done()

            def all_go_on() -> bool:
                assert job.poll() is None, job.communicate()
                return sum(made > before.get(pid, 0) + 2 for pid, made in done().items()) >= workers

            return until(all_go_on, START, f"steps of {workers} workers after {before}")

        require_progress(3)
        *others, relay = processes.find_pids("--once")
        assert len(others) == shards - 1
        os.kill(relay, signal.SIGKILL)
        print(f"steps again after {require_progress(3):.2f} s")
        os.kill(next(iter(done())), signal.SIGKILL)
        require_progress(2)
        (steps / "0").touch()
        status, out, err = job.finish()
    finally:
        processes.close()
    assert status == 0, err
    assert out.count(" sums are right") == 2, out + err
    assert f"the relay of this machine (pid {relay}) was killed by SIGKILL" in err
    assert err.count("starting it again") == 1, err
    assert "Traceback" not in err


@pytest.mark.long
def test_of_two_launchers_on_one_machine_the_second_ones_relay_waits(tmp_path: Path) -> None:
    """As when somebody tries a job of several machines on one."""
    processes, script = Processes(tmp_path), str(Path(__file__).with_name("plain_worker.py"))
    waits, told = tmp_path / "a relay waits", list[str]()

    def read(launcher: Process) -> None:
        for line in launcher.stderr or ():
            told.append(line)
            if f"{HOST} has a relay already" in line:
                waits.touch()

    with serving(tmp_path, 4) as daemons:
        launchers = [
            processes.gradsum(
                "launch",
                "--coordinator",
                daemons.address,
                "--nnodes",
                "2",
                "--node-rank",
                node,
                "--nproc-per-node",
                "2",
                "--master-addr",
                "127.0.0.1",
                "--verbose",
                "--",
                sys.executable,
                script,
                "sum:w",
                f"await:{waits}",
                "sum:w",
            )
            for node in "01"
        ]
        readers = [threading.Thread(target=read, args=(launcher,)) for launcher in launchers]
        for reader in readers:
            reader.start()
        outputs = [launcher.stdout.read() for launcher in launchers if launcher.stdout]
        for reader in readers:
            reader.join()
        assert [launcher.wait(30.0) for launcher in launchers] == [0, 0], told
        processes.close()
    assert sum(out.count("sum w") for out in outputs) == 8
    assert "starting it again" not in "".join(told)
