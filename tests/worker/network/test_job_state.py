"""What a process knows of its job. When that ends nobody waits on; who comes late stands aside."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.errors import PeerLost, UsageError
from gradsum.proto.plans import Fence
from gradsum.worker.network.job_state import JobState
from gradsum.worker.network.step_gate import LEAVE_TIMEOUT, StepGate
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.protocol.transfers import Op
from tests.worker.network.messages import HELLO, PLAN, WELCOME


def job_of(**welcome: Any) -> JobState:
    """A process that the coordinator has welcomed so."""
    coordinator_protocol = WorkerProtocol(HELLO, "h:9", 30.0)
    coordinator_protocol.welcome = WELCOME._replace(**welcome)
    return JobState(coordinator_protocol)


def test_a_failure_ends_every_wait_and_those_that_begin_after_it() -> None:
    job = job_of()
    handle, before = Handle(Op(0, "x", 1, None, None, 0), 9.0), job.create_future("barrier")
    job.handles.add(handle)
    job.step_gate.announce(Fence(1, 1, 1))
    release = job.step_gate.arrive(1.0)
    assert release is not None
    assert not release.is_set()
    job.fail(PeerLost("rank 1 was lost"))
    job.fail(PeerLost("and then rank 2"))
    after = job.create_future("gather")
    for wait in (handle.wait, lambda: job.wait(before, 0.0), lambda: job.wait(after, 0.0)):
        with pytest.raises(PeerLost, match="rank 1 was lost"):
            wait()
    assert job.ready.is_set()
    assert job.entered.is_set()
    assert release.is_set()


def test_a_late_rank_is_outside_until_a_plan_admits_it() -> None:
    job = job_of(late=True)
    job.record_late_join(3, 2)
    assert (job.outside, job.rank, job.ranks) == (True, 3, (3,))
    assert job.size == 4, "a sampler that is made now wants the rank to be below it"
    job.adopt(PLAN._replace(fence=4, step=12, versions=((5, 11),)))
    assert (job.outside, job.ranks, job.clocks, job.step_gate.step) == (False, (0, 3), {5: 11}, 12)
    assert job.size == 2
    job.adopt(PLAN._replace(epoch=2, fence=4, step=20, members=((3, 7),)))
    assert (job.ranks, job.roster.ranks, job.step_gate.step) == ((3,), (0, 3), 12), (
        "no fence between"
    )


def test_e6_after_the_job_ends_requests_fail_but_leaving_is_awaited() -> None:
    job = job_of()
    future = job.create_future("barrier")
    job.mark_left()
    with pytest.raises(UsageError, match="over for this rank"):
        job.wait(future, 0.0)
    job._coordinator_protocol.gone = True
    late = job.create_future("gather")  # asked for in the same moment
    with pytest.raises(UsageError, match="over for this rank"):
        job.wait(late, 0.0)
    job.closed = True
    goodbye = job.create_future("goodbye")
    job.mark_left()
    assert not goodbye.done()


def test_a_process_that_is_to_leave_says_so_and_waits_some_seconds_for_a_fence() -> None:
    gate = StepGate()
    assert gate.arrive(5.0) is None
    assert gate.describe() == {"passed": (1, 5.0)}
    assert gate.report().describe() == {"loops": False, "leaves": False}
    gate.leave_soon()
    assert not gate.told
    assert gate.report().leaves
    assert gate.told
    now = gate._leaving - LEAVE_TIMEOUT
    assert not gate.must_leave(now + 0.9 * LEAVE_TIMEOUT)
    assert gate.must_leave(now + 1.1 * LEAVE_TIMEOUT)
