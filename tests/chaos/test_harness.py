"""The tools of this folder find what they are there to find."""

from __future__ import annotations

import importlib
import random
from operator import attrgetter

import numpy as np
import pytest

from gradsum.proto.condensing import EVERYTHING, ZERO_ROWS, condense
from gradsum.proto.dtypes import CODES
from gradsum.server.protocol.takeover import Takeover
from tests.chaos import failing, worker
from tests.chaos.cluster import SETTINGS
from tests.chaos.failing import POINTS
from tests.chaos.faults import Fault, Rule, deliveries
from tests.chaos.verdict import Life, Line, counted, judge
from tests.chaos.zmtp import Message, Splitter
from tests.e2e.plain_worker import spec
from tests.kernels.payloads import needs_kernels
from tests.sim.oracle import Box, Violation, payload


def frame(body: bytes, flags: int) -> bytes:
    long = len(body) > 255
    return bytes([flags | 2 * long]) + len(body).to_bytes(8 if long else 1, "big") + body


@pytest.mark.parametrize("seed", range(20))
def test_messages_are_found_however_the_stream_is_cut(seed: int) -> None:
    rng = random.Random(seed)
    ping, greeting = frame(b"\x04PING", 4), rng.randbytes(64)
    parts = [
        [rng.randbytes(rng.choice((0, 3, 255, 256, 700_000))) for _ in range(rng.randint(1, 3))]
        for _ in range(12)
    ]
    stream, whole = greeting, []
    for bodies in parts:
        frames = [frame(body, n < len(bodies)) for n, body in enumerate(bodies, 1)]
        stream += frames[0] + ping + b"".join(frames[1:])  # between the frames, which is legal
        whole.append(b"".join(frames))
    splitter, found = Splitter(), []
    while stream:
        room = splitter.room()
        count = min(len(room), len(stream), rng.choice((1, 70, 100_000, 1 << 20)))
        room[:count], stream = stream[:count], stream[count:]
        found += splitter.take(count)
    messages = [message for message in found if message.bodies]
    assert [message.raw for message in messages] == whole
    assert [[m.raw[body] for body in m.bodies] for m in messages] == parts
    rest = b"".join(message.raw for message in found if not message.bodies)
    assert rest == greeting + 12 * ping


def test_faults_happen_as_often_as_they_should() -> None:
    rng = random.Random(1)
    message = Message(frame(b"header", 1) + frame(b"payload", 0), (slice(2, 8), slice(10, 17)))
    fault = Fault(drop=0.1, repeat=0.2, late=0.3, by=2.0, corrupt=0.4)
    found = [deliveries(message, fault, rng) for _ in range(10_000)]
    first = [each[0] for each in found if each]
    assert 900 < found.count([]) < 1100
    assert 0.17 < sum(len(each) == 2 for each in found) / len(first) < 0.23
    assert 0.27 < sum(each.late > 0 for each in first) / len(first) < 0.33
    wrong = [each.raw for each in first if each.raw != message.raw]
    assert 0.37 < len(wrong) / len(first) < 0.43
    assert all(len(raw) == len(message.raw) and raw[:2] == message.raw[:2] for raw in wrong)
    assert deliveries(message, Fault(), rng) == [(message.raw, 0.0)]
    rule = Rule(fault, "127.0.1.2", 80, "up")
    assert rule.fits("127.0.1.2", 80, "up")
    assert not any((rule.fits("127.0.1.3", 80, "up"), rule.fits("127.0.1.2", 80, "down")))


def box(*ranks: int, version: int = 3) -> Box:
    tensor = spec("t", 101)
    found = Box(tensor)
    total = np.sum([payload(tensor, 0, rank, version).astype(float) for rank in ranks], axis=0)
    found.write(0, total.astype("f4").data.cast("B"), len(ranks), 0)
    return found


def test_sums_identify_their_contributors() -> None:
    tensor = spec("t", 101)
    assert counted(tensor, 0, 3, box(0, 2)) == (0b101, 0b101)
    mixed = box(0, 1)
    mixed.values[50:] = box(0).values[50:]
    assert counted(tensor, 0, 3, mixed) == (0b01, 0b11)
    for wrong in (box(0, 0), box(0, 1, version=4)):
        with pytest.raises(Violation):
            counted(tensor, 0, 3, wrong)
    moved = box(0, 1)
    moved.values[[3, 7]] = moved.values[[7, 3]]
    with pytest.raises(Violation, match=r"\[3\]"):
        counted(tensor, 0, 3, moved)


def test_the_verdict_is_strict() -> None:
    """Rank 2 is lost in the fourth step, and another process has its place from the sixth on."""
    all_, two = [Line(step, 0b111, 0b111, 7) for step in (1, 2, 3, 4)], 0b011
    last = [*all_, Line(5, two, two, 9), Line(6, 0b111, 0b111, 7)]
    other, lost = [Life(0, 1, last), Life(1, 1, last)], Life(2, 1, all_[:3], lost=True)
    came = Life(2, 6, last[5:])
    assert judge([*other, lost, came]) == 6
    for lives in (
        [*other, lost._replace(lost=False), came],  # nobody was lost, and yet rank 2 is missing
        [other[0], Life(1, 1, [*last[:5], Line(6, 0b111, 0b111, 8)]), lost, came],  # another sum
        [other[0], Life(1, 1, last[1:]), lost, came],  # a step that was never finished
        [*other, lost._replace(lines=all_[:2]), came],  # counted after its end
        [*other, lost._replace(lines=last[:5]), came],  # saw a sum that it is not in
        [*other, lost],  # counted before it came
        [*other, lost, came._replace(first=5, lines=last[4:])],  # came, and was not counted
    ):
        with pytest.raises(Violation):
            judge(lives)


@pytest.mark.parametrize("name", POINTS)
def test_every_point_at_which_processes_fail_is_in_the_code(name: str) -> None:
    point = POINTS[name]
    method = attrgetter(point.method)(importlib.import_module(f"gradsum.{point.module}"))
    assert callable(method)


def test_an_order_that_another_process_fulfilled_does_not_remove_the_next(tmp_path, monkeypatch):
    failures = []
    monkeypatch.setattr(Takeover, "record_report", lambda self: None)
    monkeypatch.setitem(failing.ACTIONS, "stop", lambda: failures.append("stop"))
    (tmp_path / "old").symlink_to("1")
    failing.arm("takeover:1:stop", tmp_path / "old")
    failing.arm("takeover:2:stop", tmp_path / "new")
    counts = []
    for _ in range(3):
        Takeover.record_report(None)
        counts.append(len(failures))
    assert counts == [0, 1, 1]
    assert (tmp_path / "new").is_symlink()


@needs_kernels
@pytest.mark.parametrize("tensor", [worker.TENSORS[0], worker.ROOT], ids=attrgetter("name"))
@pytest.mark.parametrize("version", [1, 1_001])
def test_the_slices_of_the_workers_travel_as_bit_planes(tensor, version: int) -> None:
    size, code = int(SETTINGS["GRADSUM_SLICE_BYTES"]), CODES[tensor.wire]
    pushes = [payload(tensor, 0, rank, version) for rank in range(4)]
    for values in (*pushes, sum(pushes)):
        first = values.tobytes()[:size]
        assert condense(first, code, 1, ZERO_ROWS) is None
        assert len(condense(first, code, 1, EVERYTHING)) < 0.75 * size
