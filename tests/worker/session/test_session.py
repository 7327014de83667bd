"""A training thread at a fence point: when it waits, and when it leaves the job."""

from __future__ import annotations

import threading

import pytest

from gradsum import config
from gradsum.proto.plans import Fence
from gradsum.worker.session.session import Session
from tests.worker.network.messages import PLAN


def test_e6_a_rank_asked_to_leave_exits_at_a_fence_with_a_new_plan(
    unused_address: str,
) -> None:
    """An abandoned fence, or one that a later one replaces, lets nobody go: the others have given
    this rank its share of the next step."""
    session = Session(config.load({"coordinator": unused_address}, {}))
    job, gate = session.job, session.job.step_gate
    job.adopt(PLAN)
    gate.leave_soon()
    assert gate.report().leaves
    fences = iter(
        [
            lambda: gate.open(1),
            lambda: gate.announce(Fence(3, 1, 3)),
            lambda: (job.adopt(PLAN._replace(epoch=2, fence=3)), gate.open(3)),
        ]
    )

    def end_fence() -> None:
        while not gate.blocking_fence():
            assert not passed.wait(0.001)
        next(fences)()

    for number, leaves in ((1, False), (2, False), (3, True)):
        gate.announce(Fence(number, 1, number))
        passed = threading.Event()
        coordinator = threading.Thread(target=end_fence)
        coordinator.start()
        if leaves:
            with pytest.raises(SystemExit):
                session.pass_fence_point()
        else:
            session.pass_fence_point()
        coordinator.join(10.0)
        passed.set()
    assert next(fences, None) is None
