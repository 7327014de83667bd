"""An operation is pushed when the bytes of its tensor are on the host."""

from __future__ import annotations

from typing import Any

import torch

from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol.transfers import Op
from tests.sim.build import OneWorker, array, spec, values
from tests.worker.tensors.pushes import leaving, read


def test_a_tensor_on_the_cpu_is_its_own_wire_memory() -> None:
    tensor = torch.ones(3)
    out = leaving(tensor)
    tensor[1] = 5
    assert (read(out.memory), out.ready) == ([1, 5, 1], None)


class Never:
    """A copy that is under way until told otherwise."""

    def done(self) -> bool:
        return False

    def wait(self) -> None:
        raise AssertionError("nobody waits for devices here")


def staged(worker: OneWorker, key: int, version: int, payload: Any) -> Op:
    one = worker.core.table[key]
    op = Op(key, one.name, version, memoryview(payload), None, 0, ready=Never())
    worker.step(working.Submit(op))
    return op


def test_an_operation_is_pushed_when_its_bytes_are_there() -> None:
    worker = OneWorker()
    op = staged(worker, 0, 1, array(1, 2, 3, 4))
    assert not worker.sent
    assert not worker.core.operations.idle()
    assert worker.core.operations.submitted() == {0: 1}, "a fence counts it: it will be pushed"
    worker.step(working.Staged(op))
    (push,) = worker.sent
    assert values(push.payload) == [1, 2, 3, 4]


def test_a_packed_buffer_waits_for_all_its_tensors() -> None:
    pack = Policy(pack="opt0")
    worker = OneWorker(
        spec("a", 2, policy=pack),
        spec("b", 2, policy=pack),
        pack_bytes=1000,
        packing=(0, 1),
        packed=2,
    )
    late = staged(worker, 0, 1, array(1, 2))
    worker.submit(1, array(3, 4), key=1)
    assert not worker.sent
    worker.step(working.Staged(late))
    (push,) = worker.sent
    assert values(push.payload)[:2] == [1, 2]


def test_a_copy_that_ends_at_a_fence_is_pushed_after_it() -> None:
    worker = OneWorker()
    worker.step(working.Pause())
    op = staged(worker, 0, 1, array(1, 2, 3, 4))
    worker.step(working.Staged(op))
    assert not worker.sent
    worker.step(working.Resume())
    assert len(worker.sent) == 1


def test_an_operation_that_failed_meanwhile_is_not_pushed() -> None:
    worker = OneWorker()
    op = staged(worker, 0, 1, array(1, 2, 3, 4))
    worker.step(working.FailTensor("t", ValueError("other shape")))  # type: ignore[arg-type]
    worker.step(working.Staged(op))
    assert not worker.sent
    assert len(worker.failed) == 1
