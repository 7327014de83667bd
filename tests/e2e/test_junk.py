"""Whatever comes in on the ports, daemons live, stay small and quiet, and sums stay right."""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import msgpack
import numpy as np
import pytest
import zmq

from gradsum.proto import control, peer
from gradsum.proto.control import CONTROL
from gradsum.proto.limits import PROTOCOL, UPGRADE
from gradsum.scheduler.coordinator.members import admission
from tests.e2e.junk import (
    GREETING,
    PLAIN,
    READY,
    WRONG_TICKET,
    await_connections,
    bad_messages,
    dealers,
    everywhere,
    originals,
    rejected,
)
from tests.e2e.plain_worker import Plain, expected, members, mine, outcomes
from tests.support.daemons import START, Daemons, running
from tests.support.polling import until
from tests.support.processes import Process

LONG_FRAME = b"\x02"


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with running(tmp_path_factory.mktemp("service"), workers=2, servers=1) as daemons:
        yield daemons


@pytest.fixture
def job(service: Daemons) -> Iterator[list[Plain]]:
    with members([service.settings(rank, 2) for rank in (0, 1)]) as found:
        yield found


@contextmanager
def sums_meanwhile(job: list[Plain]) -> Iterator[list[int]]:
    """The job sums without a break; yields a list of the rounds done. Each sum is checked."""
    stop, rounds = threading.Event(), [0]

    def run() -> None:
        while not stop.is_set():
            turn = rounds[0] + 1
            work = [partial(plain.total, "w", mine(r, turn)) for r, plain in enumerate(job)]
            for got in outcomes(*work):
                assert np.array_equal(got, expected(2, turn)), got
            rounds[0] = turn

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield rounds
        assert thread.is_alive(), "a sum was wrong or failed"
        before = rounds[0]
        until(lambda: rounds[0] > before + 2, 10.0, "sums still come")
    finally:
        stop.set()
        thread.join(30.0)


@contextmanager
def unharmed(service: Daemons, job: list[Plain], lines: int, growth: float) -> Iterator[None]:
    """Daemons live, grow by less than ``growth`` bytes and log at most ``lines`` lines each."""
    memory = {process.name: process.rss for process in service.all}
    logged = {process.name: len(process.err.splitlines()) for process in service.all}
    with sums_meanwhile(job):
        yield
        digested(service)
    for process in service.all:
        assert process.running
        assert process.rss - memory[process.name] < growth, process.name
        said = process.err.splitlines()[logged[process.name] :]
        assert len(said) <= lines, said
        assert "Traceback" not in process.err


def digested(service: Daemons) -> None:
    """Wait until the daemons have read what was sent: the coordinator answers, and its news of the
    server's rejected messages stay the same for three heartbeats."""
    seen: list[int] = []

    def still() -> bool:
        time.sleep(0.5)
        seen.append(rejected(service))
        return len(set(seen[-4:])) == 1 and len(seen) >= 4

    until(still, 20.0, "all junk is read")


def test_all_ports_are_on_loopback(service: Daemons) -> None:
    assert [len(process.ports) for process in service.all] == [1, 2]
    for process in service.all:
        assert {address for address, _ in process.ports} == {"127.0.0.1"}
    assert service.address == "{}:{}".format(*service.all[0].ports[0])


def test_connections_that_are_no_peers(service: Daemons, job: list[Plain]) -> None:
    rng = random.Random(97)
    before = rejected(service)
    announced = GREETING + READY + LONG_FRAME
    texts: list[Callable[[], bytes]] = [
        lambda: rng.randbytes(rng.randrange(1, 3000)),
        lambda: b"GET / HTTP/1.1\r\nHost: here\r\n\r\n",
        lambda: b"",
        lambda: b"\x01\x00" + b"\x05\x00old-1",
        lambda: GREETING[: rng.randrange(len(GREETING))],
        lambda: GREETING + rng.randbytes(40),
        lambda: PLAIN + rng.randbytes(40),
        lambda: WRONG_TICKET,
        lambda: announced + (1 << 40).to_bytes(8, "big") + bytes(1000),
        lambda: announced + ((1 << 63) + 5).to_bytes(8, "big") + bytes(1000),
    ]
    with unharmed(service, job, lines=6, growth=20e6), ExitStack() as stack:
        for port in everywhere(service):
            for text in texts:
                for _ in range(40):
                    raw = stack.enter_context(socket.create_connection(port, 5.0))
                    try:
                        raw.sendall(text())
                    except ConnectionError:
                        continue  # refused in the middle of it
        until(lambda: rejected(service) > before, 20.0, "wrong tickets are counted")


def test_peers_that_send_invalid_messages(service: Daemons, job: list[Plain]) -> None:
    rng = random.Random(97)

    def attack() -> None:
        texts = [list(frames) for frames in bad_messages(rng, job)]
        with dealers(service, job[0]) as sockets:
            for dealer in sockets:
                for frames in texts:
                    dealer.send_multipart(frames or [b""])
                dealer.send(bytes(1 << 20))
                dealer.send_multipart([texts[-1][0], bytes(2 << 20)])

    attack_twice(service, job, attack)


@pytest.mark.parametrize("port", ["control", "data"])
def test_junk_from_a_member_resets_only_its_connection(
    service: Daemons, job: list[Plain], port: str
) -> None:
    await_connections(job)
    (faulty,), (healthy,) = (plain.connections for plain in job)
    first, kept = faulty._channel, healthy._channel
    pipe = faulty._control if port == "control" else faulty._data.pipes[0]
    with sums_meanwhile(job):
        assert job[0].call_in_io_thread(lambda now: pipe.send(b"\xc1" * 200))
        until(lambda: faulty._channel not in (first, None), 10.0, "a new generation")
    assert healthy._channel is kept
    assert service.alive


def attack_twice(service: Daemons, job: list[Plain], attack: Callable[[], None]) -> None:
    """The second time nothing is left to grow."""
    before = rejected(service)
    with unharmed(service, job, lines=12, growth=20e6):
        attack()
    assert rejected(service) - before > 1500, "it did arrive"
    with unharmed(service, job, lines=12, growth=5e6):
        attack()


@pytest.mark.long
def test_a_stranger_that_never_reads_keeps_nobody_waiting(
    service: Daemons, job: list[Plain]
) -> None:
    """The control port answers each message until it closes the connection. The member whose rank
    they name keeps its own."""
    *_, pushed, attach = originals(job)
    with dealers(service, job[0], unread=1) as (_, to_control, to_data), sums_meanwhile(job):
        before = [plain.connections[0]._channel for plain in job]
        for _ in range(150_000):  # first, since the server closes this connection after 10 s
            to_data.send(pushed)
        digested(service)
        assert service.alive
        to_control.sndtimeo = 2_000
        with suppress(zmq.Again):  # a socket that never reads does not notice that it was closed
            for _ in range(150_000):
                to_control.send(attach)
        digested(service)
        assert service.alive
    assert [plain.connections[0]._channel for plain in job] == before


def test_a_stopped_flood_leaves_the_service_to_the_next_job(service: Daemons) -> None:
    with members([service.settings(rank, 2) for rank in (0, 1)]) as job:
        with sums_meanwhile(job):
            pass
    status = outcomes(
        lambda: service.gradsum("status", "--coordinator", service.address, "--json").wait(20.0)
    )
    assert status == [0]


@pytest.mark.parametrize("version", [1, PROTOCOL + 5])
def test_another_protocol_version_is_refused_with_both_named(
    service: Daemons, job: list[Plain], version: int
) -> None:
    """The messages have the layout of protocol 1."""
    envelope = (version, "default", 1, 0, 1, 1, 1, [("Attach", b"token", "", b"")])
    with dealers(service, job[0]) as (coordinator, server, _), sums_meanwhile(job):
        for role in ("worker", "server", "relay"):
            hello = ("Hello", version, role, "default", 0, 2, "host", 1, 0, "", "", b"")
            coordinator.send(msgpack.packb(hello))
            assert coordinator.poll(1000)
            assert CONTROL.decode(coordinator.recv()) == control.Refusal(
                f"this process speaks protocol version {version}, the coordinator {PROTOCOL}",
                UPGRADE,
            )
        server.send(msgpack.packb(envelope))
        assert server.poll(5000)
        (reset,) = peer.decode_envelope(server.recv()).records
        assert f"of protocol {version}, but this process uses protocol {PROTOCOL}" in reset.reason
        assert "same release" in reset.reason
        if version == 1:
            said = partial(_said, server, msgpack.packb(envelope), service.servers[0], version)
            until(said, 12.0, "the server logs both versions")


def test_the_coordinator_keeps_the_identity_of_a_protocol_1_member_for_its_log() -> None:
    old = ("Hello", 1, "worker", "default", 0, 2, "gpu7", 42, 0, "", "", b"")
    hello = admission.decode(msgpack.packb(old))
    assert (hello.protocol, hello.host, hello.pid) == (1, "gpu7", 42)
    assert admission.decode(msgpack.packb(("Hello", 9, 5))).host == ""


def _said(dealer: zmq.Socket[bytes], text: bytes, server: Process, version: int) -> bool:
    """Such lines come at a limited rate: send until one of them is about this version."""
    dealer.send(text)
    time.sleep(0.05)
    return f"of protocol {version}, but this process uses protocol {PROTOCOL}" in server.err


@pytest.mark.parametrize("role", ["worker", "server", "relay"])
def test_members_report_the_refusal_of_a_protocol_1_coordinator(tmp_path: Path, role: str) -> None:
    message = f"this process speaks protocol version {PROTOCOL}, the coordinator 1"
    hint = "install the same release of gradsum everywhere"
    with (
        closing(Daemons(tmp_path)) as daemons,
        zmq.Context() as context,
        context.socket(zmq.ROUTER) as coordinator,
    ):
        coordinator.linger = 0
        daemons.address = f"127.0.0.1:{coordinator.bind_to_random_port('tcp://127.0.0.1')}"
        if role == "worker":
            member = daemons.worker(0, 1, "sum:w")
        else:
            options = ["--coordinator", daemons.address] + ["--relay"] * (role == "relay")
            member = daemons.gradsum("server", *options)
        hello = b""
        while not hello:  # the greeting of the liveness connection may come first
            assert coordinator.poll(1000 * START)
            route, hello = coordinator.recv_multipart()
        assert msgpack.unpackb(hello)[:2] == ["Hello", PROTOCOL], "all that protocol 1 reads"
        coordinator.send_multipart([route, msgpack.packb(("Refusal", message, hint))])
        assert member.wait(20.0) > 0
    assert message in member.err and hint in member.err
    assert "Refused: " in member.err if role == "worker" else "Traceback" not in member.err
