"""Long runs of invalid input: messages without end, and millions that make no sense."""

from __future__ import annotations

import itertools
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from gradsum.proto.transport import port_guard
from gradsum.proto.transport.keys import generate
from tests.chaos.junk_streams import flood, prepare_drizzle
from tests.e2e.junk import (
    GREETING,
    PLAIN,
    READY,
    WRONG_TICKET,
    everywhere,
    rejected,
)
from tests.e2e.plain_worker import Plain, expected, members, mine, outcomes
from tests.support.daemons import running
from tests.support.polling import until

MIB = 1 << 20
SUMS_IN_DRIZZLE = 7500
CURVE = GREETING.replace(b"NULL\0", b"CURVE")
ENDLESS = b"\x03" + (60_000).to_bytes(8, "big") + bytes(60_000)
"""A frame after which the message goes on."""


def sums(job: list[Plain], turns: Iterator[int]) -> None:
    """One right sum."""
    turn = next(turns)
    for got in outcomes(*(partial(p.total, "w", mine(r, turn)) for r, p in enumerate(job))):
        assert np.array_equal(got, expected(len(job), turn)), got


def pour(port: tuple[str, int], greeting: bytes, most: int, answer: bytes = b"") -> int:
    """Send a message without end once ``answer`` has arrived; the bytes that were taken before
    the connection was closed."""
    taken = 0
    with socket.create_connection(port, 5.0) as raw:
        try:
            raw.sendall(greeting)
            seen = b""
            while answer not in seen and (more := raw.recv(100)):
                seen += more
            while taken < most:
                raw.sendall(ENDLESS)
                taken += len(ENDLESS)
        except OSError:
            pass
    return taken


def test_strangers_without_keys_cannot_send_a_message_without_end(tmp_path: Path) -> None:
    generate(tmp_path / "keys")
    env = {"GRADSUM_KEYS": str(tmp_path / "keys"), "GRADSUM_TRANSPORT": "tcp"}
    with running(tmp_path, workers=2, servers=1, env=env) as daemons:
        settings = [daemons.settings(r, 2, keys=str(tmp_path / "keys")) for r in (0, 1)]
        with members(settings) as job:
            turns = itertools.count(1)
            sums(job, turns)
            memory = {process.name: process.rss for process in daemons.all}
            for port in everywhere(daemons):
                for greeting in (GREETING + READY, CURVE, PLAIN, WRONG_TICKET, b""):
                    assert pour(port, greeting, 200 * MIB) < 20 * MIB, "refused early"
                sums(job, turns)
            for process in daemons.all:
                assert process.running
                assert process.rss - memory[process.name] < 20 * MIB, process.name


def test_an_endless_message_costs_its_connection_in_a_service_without_keys(tmp_path: Path) -> None:
    with running(tmp_path, workers=2, servers=1, env={"GRADSUM_TRANSPORT": "tcp"}) as daemons:
        tables = daemons.gradsum("table-server", "--coordinator", daemons.address)
        until(lambda: " ready on " in tables.out, 60.0, "the table server listens")
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as job:
            turns, ports = itertools.count(1), [*everywhere(daemons), *tables.ports]
            assert len(ports) == 5
            for port in ports:
                assert pour(port, GREETING + READY, 1000 * MIB, b"READY") < 500 * MIB, "closed"
                sums(job, turns)
        assert daemons.alive and tables.running
        for process in (*daemons.all, tables):
            assert process.err.count("before authentication") == 1, process.name


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_two_million_frames_of_junk(tmp_path: Path) -> None:
    with running(tmp_path, workers=2, servers=1) as daemons:
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as job:
            turns, stop = itertools.count(1), threading.Event()

            def sum_on() -> None:
                while not stop.is_set():
                    sums(job, turns)

            for _ in range(3):  # until the allocator keeps all that ever waits in the sockets
                flood(daemons, job, 2_000_000)
            memory = {process.name: process.rss for process in daemons.all}
            training = threading.Thread(target=sum_on)
            training.start()
            try:
                sent = flood(daemons, job, 2_000_000)
                before = next(turns)
                assert training.is_alive(), "a sum was wrong or failed"
            finally:
                stop.set()
                training.join(60.0)
            print(f"{sent} frames, {before} sums meanwhile")
            assert before > 100, "sums went on"
            assert rejected(daemons) > 500_000, "the server has seen them"
            for process in daemons.all:
                assert process.running
                assert "Traceback" not in process.err
                assert process.rss - memory[process.name] < 20 * MIB, process.name


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_drizzle_of_junk_resets_no_connection_and_repeats_no_push(tmp_path: Path) -> None:
    values = [np.full(1 << 20, 4.0**rank, np.float32) for rank in (0, 1)]

    def sum_large(count: int) -> list[tuple[object, int]]:
        """Return each member's channel and its number of repeated pushes after so many sums."""
        for _ in range(count):
            pushes = [plain.push("w", own) for plain, own in zip(job, values, strict=True)]
            assert all((push.wait() == 5).all() for push in pushes)
        resends = [plain.session.io_thread.core.counters["resends"] for plain in job]
        return [(p.connections[0]._channel, n) for p, n in zip(job, resends, strict=True)]

    with running(tmp_path, workers=2, servers=1) as daemons:
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as job:
            sent = done = 0
            while done < SUMS_IN_DRIZZLE:
                with prepare_drizzle(daemons, job) as junk:
                    renewal = time.monotonic() + port_guard.TIMEOUT / 3
                    before = sum_large(1)
                    junk.on.set()
                    while True:
                        assert sum_large(10) == before
                        done += 10
                        if time.monotonic() > renewal:
                            break
                assert junk.sent
                sent += junk.sent
            until(lambda: rejected(daemons) > sent / 2, 20.0, "the server has seen it")
