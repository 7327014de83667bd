"""Shard: what comes in on its ports does not end it, unless a sum might be wrong then."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq

from gradsum.config import load
from gradsum.proto import data, machine_limits, peer
from gradsum.proto.control import CONTROL, Welcome
from gradsum.proto.limits import PROTOCOL
from gradsum.server.network.shard import Shard
from gradsum.server.network.workers import Workers
from gradsum.server.protocol.engine import Action, Engine, Event, Frame

ATTACH = data.attach("job", 1, 0, 1, 1, b"token")
ENVELOPE = peer.Envelope(PROTOCOL, "job", 1, 0, 1, 1, 1, (peer.Attach(b"token", "", b""),))


@contextmanager
def serving(folder: Path) -> Iterator[Shard]:
    """A shard without a coordinator, in a thread; it must end when it is told to."""
    settings = load({"coordinator": "127.0.0.1:9", "flight": str(folder)}, {})
    shard = Shard(settings, once=False)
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


def answer(address: str, *messages: bytes) -> bytes:
    """What the last of some messages of one connection brings back."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        with context.socket(zmq.DEALER) as dealer:
            dealer.connect(address)
            for message in messages:
                dealer.send(message)
            assert dealer.poll(5_000, zmq.POLLIN), "no answer"
            return dealer.recv()
    finally:
        context.destroy(linger=0)


@pytest.mark.slow
def test_a_message_that_brings_out_a_bug_is_passed_over_and_told_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def owns(engine: Engine, *who: Any) -> bool:
        raise ZeroDivisionError("planted")

    monkeypatch.setattr(Engine, "owns", owns)
    with serving(tmp_path) as shard:
        hello = shard._protocol.hello
        pushed = data.encode_header(ATTACH._replace(kind=data.PUSH, mask=b""))
        raw = answer(hello.data, *[data.encode_header(ATTACH)] * 3, pushed)
        assert data.decode_header(raw).kind == data.ATTACH
        empty = peer.encode_envelope(ENVELOPE._replace(records=()))
        raw = answer(hello.control, peer.encode_envelope(ENVELOPE), empty)
        assert peer.decode_envelope(raw).records == (peer.Stranger(),)
        assert shard._engine.counters["rejected"] == 4
    (line,) = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert "please report it" in line and "ZeroDivisionError: planted" in line
    assert "in owns" in line
    (record,) = tmp_path.iterdir()
    assert "ZeroDivisionError" in json.loads(record.read_text().splitlines()[0])["reason"]


@pytest.mark.slow
def test_e4_a_bug_in_the_middle_of_a_sum_ends_the_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rank may be counted whose numbers were not added; the others begin these sums anew."""
    real = Engine.step

    def step(engine: Engine, event: Event, now: float) -> list[Action]:
        if isinstance(event, Frame):
            raise ZeroDivisionError("planted")
        return real(engine, event, now)

    def receive(workers: Workers, frames: list[Any], now: float) -> None:
        workers._step(Frame(0, ATTACH, None), now)

    monkeypatch.setattr(Engine, "step", step)
    monkeypatch.setattr(Workers, "receive", receive)
    shard = Shard(load({"coordinator": "127.0.0.1:9", "flight": str(tmp_path)}, {}), once=False)
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    with context.socket(zmq.DEALER) as dealer:
        dealer.connect(f"tcp://{shard.address}")
        dealer.send(b"a push")
        with pytest.raises(ZeroDivisionError, match="planted"):
            shard.run()
        dealer.close(0)
    context.term()


def test_a_server_says_how_much_memory_it_may_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_limits, "memory", lambda: machine_limits.Memory(3 << 30, 1 << 30))
    with zmq.Context() as context, context.socket(zmq.ROUTER) as coordinator:
        port = coordinator.bind_to_random_port("tcp://127.0.0.1")
        shard = Shard(load({"coordinator": f"127.0.0.1:{port}"}, {}), once=False)
        thread = threading.Thread(target=shard.run)
        thread.start()
        try:
            assert coordinator.poll(10_000, zmq.POLLIN)
            assert CONTROL.decode(coordinator.recv_multipart()[1]).memory == 3 << 30
        finally:
            shard.stop()
            thread.join(10.0)
            coordinator.close(0)
