"""ServerProcess: what comes in on its ports does not end it, unless a sum might be wrong then."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq

from gradsum.config import load
from gradsum.proto import data, peer
from gradsum.proto.channel import Channel
from gradsum.proto.control import CONTROL, Welcome
from gradsum.proto.handshake import Terms, create_endpoints
from gradsum.server.network.process import ServerProcess
from gradsum.server.protocol.engine import Action, Engine, Event
from gradsum.server.protocol.events import Attached
from gradsum.system import machine_limits

ATTACH = peer.Attach("job", 0, 1, b"token", 1, 1, 1, Terms(), "", b"")
PUSH = data.Header(data.PUSH, 1, 0, 0, 1, 0, 0, 0, 0, 0, 1, b"")


@contextmanager
def serving(folder: Path, coordinator: str) -> Iterator[ServerProcess]:
    """A shard without a coordinator, in a thread; it must end when it is told to."""
    settings = load({"coordinator": coordinator, "flight": str(folder)}, {})
    shard = ServerProcess(settings, once=False)
    shard._protocol.welcome = Welcome("c1", 3, 2, 7, b"token", 0.5, 100.0)
    ended: list[int] = []
    thread = threading.Thread(target=lambda: ended.append(shard.run()))
    thread.start()
    try:
        yield shard
    finally:
        shard.stop()
        thread.join(10.0)
    assert ended == [0]


def answer(address: str, message: bytes) -> bytes:
    """Send a message on a new connection, and return the reply."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        with context.socket(zmq.DEALER) as dealer:
            dealer.connect(address)
            dealer.send(message)
            assert dealer.poll(5_000, zmq.POLLIN), "no answer"
            return dealer.recv()
    finally:
        context.destroy(linger=0)


def test_a_message_that_raises_is_skipped_and_logged(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    unused_address: str,
) -> None:
    def admits(engine: Engine, *who: Any) -> bool:
        raise ZeroDivisionError("planted")

    monkeypatch.setattr(Engine, "admits", admits)
    with serving(tmp_path, unused_address) as shard:
        hello = shard._protocol.hello
        for _ in range(4):
            raw = answer(hello.control, peer.encode_handshake(ATTACH))
            reset = peer.Reset("a bug in the server: ZeroDivisionError", False)
            assert peer.decode_envelope(raw).records == (reset,)
        assert shard._engine.counters["rejected"] == 4
    (line,) = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert "please report it" in line and "ZeroDivisionError: planted" in line
    assert "in admits" in line
    (record,) = tmp_path.iterdir()
    assert "ZeroDivisionError" in json.loads(record.read_text().splitlines()[0])["reason"]


def test_e4_a_bug_in_the_middle_of_a_sum_ends_the_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unused_address: str
) -> None:
    """A rank may be counted whose numbers were not added; the others begin these sums anew."""
    attached = threading.Event()

    def step(engine: Engine, event: Event, now: float) -> list[Action]:
        if isinstance(event, data.Frame):
            raise ZeroDivisionError("planted")
        if isinstance(event, Attached):
            attached.set()
        return []

    monkeypatch.setattr(Engine, "step", step)
    monkeypatch.setattr(Engine, "admits", lambda engine, attach: True)
    shard = ServerProcess(
        load({"coordinator": unused_address, "flight": str(tmp_path)}, {}), once=False
    )

    def exchange(dealer: zmq.Socket[bytes], message: bytes) -> bytes:
        dealer.send(message)
        assert dealer.poll(10_000), "no answer"
        return dealer.recv()

    with ThreadPoolExecutor(1) as pool, zmq.Context() as context:
        control, pushes = context.socket(zmq.DEALER), context.socket(zmq.DEALER)
        running = pool.submit(shard.run)
        try:
            control.connect(shard._protocol.hello.control)
            raw = exchange(control, peer.encode_handshake(ATTACH))
            (accept,) = peer.decode_envelope(raw).records
            (endpoint,) = create_endpoints(accept.permit, accepts=False)
            channel = Channel(0, [endpoint], None)
            pushes.plain_username, pushes.plain_password = b"ticket", endpoint.ticket
            pushes.connect(shard._protocol.hello.data)
            endpoint.verify_proof(exchange(pushes, endpoint.proof))
            control.send(channel.encode_records(0, [peer.Ping()]))
            assert attached.wait(10.0)
            pushes.send(channel.encode(data.Frame(0, PUSH, None))[1])
            with pytest.raises(ZeroDivisionError, match="planted"):
                running.result(10.0)
        finally:
            context.destroy(linger=0)
            if not running.done():
                shard.stop()


def test_a_server_says_how_much_memory_it_may_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_limits, "memory", lambda: machine_limits.Memory(3 << 30, 1 << 30))
    with zmq.Context() as context, context.socket(zmq.ROUTER) as coordinator:
        port = coordinator.bind_to_random_port("tcp://127.0.0.1")
        shard = ServerProcess(load({"coordinator": f"127.0.0.1:{port}"}, {}), once=False)
        thread = threading.Thread(target=shard.run)
        thread.start()
        try:
            hello = b""
            while not hello:  # the greeting of the liveness connection may come first
                assert coordinator.poll(10_000, zmq.POLLIN)
                _, hello = coordinator.recv_multipart()
            assert CONTROL.decode(hello).memory == 3 << 30
        finally:
            shard.stop()
            thread.join(10.0)
            coordinator.close(0)
