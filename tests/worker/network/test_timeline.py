"""What a worker's frames become: one push and one sum a slice, whatever is lost or repeated."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from gradsum.errors import StallTimeout
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.tracing.trace import Span, Trace
from gradsum.worker.network.timeline import Timeline, TracedHandle
from gradsum.worker.protocol.handle import Handle, WaitTimer
from gradsum.worker.protocol.transfers import Op
from tests.sim.build import OneWorker, array, spec


class Watched(OneWorker):
    """A worker whose frames are seen as its I/O thread would show them."""

    def __init__(self, folder: Path, *specs: TensorSpec, **changes: Any) -> None:
        self.timeline = Timeline(Trace(folder, "worker"), lambda: self.now)
        super().__init__(*specs, coordinator="coordinator", **changes)

    def step(self, event: Any) -> None:
        step = super().step
        self.timeline.observe(self.core, 10, lambda event, now: step(event))(event, self.now)

    def leave(self, *pushes) -> None:
        for push in pushes or self.sent:
            self.timeline.record_push(push)

    def at(self, now: float) -> None:
        self.now = now

    @property
    def spans(self) -> list[Span]:
        return self.timeline.trace._first

    def times(self) -> list[tuple[str, float, float]]:
        return [(s.kind, s.start, s.end) for s in self.spans]


def test_a_slice_is_queued_pushed_and_summed(tmp_path: Path) -> None:
    worker = Watched(tmp_path, spec("layer.weight"), servers=1, epoch=3)
    worker.submit(1, array(1, 2, 3, 4), priority=-7)
    worker.at(101.0)
    worker.leave()
    worker.at(102.0)
    worker.acknowledge(worker.sent[0])
    worker.at(104.0)
    worker.sum(1, array(2, 2, 2, 2))
    assert worker.times() == [("queue", 100, 101), ("push", 101, 102), ("sum", 102, 104)]
    assert {s.name for s in worker.spans} == {"layer.weight"}
    push, total = worker.spans[1:]
    assert tuple(push.args) == (0, 0, 1, 0, 16, -7, 0, 3)
    assert push.flow is not None
    assert total.flow is not None
    assert (push.flow.end, push.flow.at, push.flow.direction) == ("s", 101, "push")
    assert (total.flow.end, total.flow.at, total.flow.direction) == ("f", 104, "sum")
    assert push.flow.ident == "coordina.10 k0.0 v1 r0 push"
    assert total.flow.ident == "coordina.10 k0.0 v1 r0 sum"


def test_a_sum_before_the_grant_ends_the_push_and_the_grant_adds_nothing(
    tmp_path: Path,
) -> None:
    worker = Watched(tmp_path)
    worker.submit(1, array(1, 2, 3, 4))
    worker.leave()
    worker.at(103.0)
    worker.sum(1, array(2, 2, 2, 2))
    worker.at(105.0)
    worker.acknowledge(worker.sent[0])
    assert worker.times() == [("queue", 100, 100), ("push", 100, 103), ("sum", 103, 103)]


def test_a_slice_that_is_sent_again_stays_one_push(tmp_path: Path) -> None:
    worker = Watched(tmp_path)
    worker.submit(1, array(1, 2, 3, 4))
    worker.leave()
    worker.tick(3.0)
    worker.connect()
    assert len(worker.sent) > 1
    worker.leave(*worker.sent[1:])
    worker.acknowledge(worker.sent[-1])
    worker.sum(1, array(2, 2, 2, 2))
    worker.sum(1, array(2, 2, 2, 2))  # a second copy is ignored
    assert [(s.kind, s.start) for s in worker.spans] == [
        ("queue", 100.0),
        ("push", 100.0),
        ("sum", 103.0),
    ]


def test_an_outdated_sum_leaves_no_mark(tmp_path: Path) -> None:
    worker = Watched(tmp_path)
    worker.submit(1, array(1, 2, 3, 4))
    worker.leave()
    worker.sum(0, array(2, 2, 2, 2))
    worker.sum(1, array(2, 2, 2, 2), epoch=0)
    assert [s.kind for s in worker.spans] == ["queue"]


def test_a_packed_slice_is_queued_from_its_last_tensor_on(tmp_path: Path) -> None:
    pack = Policy(pack="opt0")
    specs = [spec(name, size, policy=pack) for name, size in (("a", 3), ("b", 5))]
    worker = Watched(tmp_path, *specs, pack_bytes=64, packing=(1, 0), packed=2)
    worker.submit(1, array(1, 2, 3), key=0)
    worker.at(101.5)
    worker.submit(1, array(1, 2, 3, 4, 5), key=1)
    worker.at(102.0)
    worker.leave()
    (queued,) = worker.spans
    assert (queued.name, queued.start, queued.end) == ("b", 101.5, 102.0)


def test_the_root_of_a_broadcast_awaits_no_sum_and_a_reader_pushes_nothing(tmp_path: Path) -> None:
    shared = spec(policy=Policy("broadcast", 0))
    root = Watched(tmp_path, shared)
    root.submit(1, array(1, 2, 3, 4))
    root.leave()
    root.acknowledge(root.sent[0])
    assert [s.kind for s in root.spans] == ["queue", "push"]
    assert not root.timeline._open
    reader = Watched(tmp_path, shared, rank=1)
    reader.submit(1, None)
    reader.at(101.0)
    reader.sum(1, array(1, 2, 3, 4))
    assert reader.times() == [("sum", 101, 101)]


def test_only_waits_that_block_are_recorded(tmp_path: Path) -> None:
    trace = Trace(tmp_path, "worker")
    op = Op(2, "layer.bias", 5, memoryview(bytes(12)), None, 1)
    handle = TracedHandle(op, 0.05, Timeline(trace))
    with pytest.raises(TimeoutError, match=r"layer\.bias"):
        handle.wait()
    handle.finish()
    handle.wait()
    (waited,) = trace._first
    assert (waited.kind, waited.name, tuple(waited.args)) == ("wait", "layer.bias", (2, 5, 12, 1))
    assert waited.end - waited.start >= 0.05


def test_the_time_of_waits_that_block_is_counted() -> None:
    clock = iter((10.0, 10.5))
    waited = WaitTimer(lambda: next(clock))
    op = Op(0, "w", 1, None, None, 0)
    handle = Handle(op, 0.01, waited)
    with pytest.raises(StallTimeout):
        handle.wait()
    assert waited.seconds == 0.5
    handle.finish()
    handle.wait()
    assert waited.seconds == 0.5, "it is done: nobody has waited"
