"""A job with ``autosave`` saves before a stop ends it (E20)."""

from __future__ import annotations

import pytest

from gradsum.proto.codec import pack
from gradsum.proto.control import (
    Failed,
    Gather,
    Heartbeat,
    MemberReport,
    StatusReply,
    StopJob,
    Stopped,
    Waiting,
)
from gradsum.proto.plans import Fence
from gradsum.scheduler.coordinator.members.events import JobOver, Stop
from gradsum.scheduler.coordinator.members.stop_notes import (
    AT_ONCE,
    FOLLOW,
    SAVE_STATUS,
    STOP_ORDER,
    STOPPED,
    SaveStatus,
    StopOrder,
    decode_order,
)
from gradsum.scheduler.plan.running_values import NOTICE

from .driver import CoreDriver, spec

TRAINING = SaveStatus("training", "/ckpt", 4, True)
SAVED = SaveStatus("saved", "/ckpt", 9, True)
WORKERS = (b"w0", b"w1")


class Job(CoreDriver):
    """Two workers in a loop, which repeat the order of a stop unless they are ``deaf``."""

    def __init__(self, status: SaveStatus | None = TRAINING, **config) -> None:
        super().__init__(2, 1, **config)
        self.statuses = dict.fromkeys(WORKERS, status)
        self.deaf = set()
        self.start("launcher")
        self.register(b"w0", 1, spec("a", 1000))
        self.run(1)

    def beat(self, peer, step=0, epoch=1):
        if peer not in WORKERS:
            return super().beat(peer)
        info = {} if self.statuses[peer] is None else {SAVE_STATUS: tuple(self.statuses[peer])}
        orders = [each.text for each in self.got(peer, Waiting) if decode_order(each.text)]
        if orders and peer not in self.deaf:
            info[STOP_ORDER] = orders[-1]
        report = MemberReport(loops=True)
        return self.send(peer, Heartbeat(self.tokens[peer], 5, 1, 0, b"", 0.0, info, report))

    def run(self, seconds):
        self.wait(seconds, (*WORKERS, b"s0"))

    def notify(self, peer, status):
        self.statuses[peer] = status
        self.send(peer, Gather(0, SAVE_STATUS, NOTICE, pack(tuple(status))))

    @property
    def report(self):
        return self.last(b"admin", StatusReply).status["stop"]


@pytest.mark.parametrize("config", [{}, {"min_workers": 1}])
def test_e20_the_job_ends_only_when_all_ranks_have_saved(config):
    job = Job(**config)
    job.deaf.add(b"w1")
    job.send(b"admin", StopJob(FOLLOW, "job"))
    job.run(3)
    assert not job.got(b"w0", Fence), "rank 1 would pass it without saving"
    job.deaf.clear()
    job.run(100)  # a slow step
    assert job.report["awaited"] == "a step boundary"
    order = decode_order(job.last(b"w0", Waiting).text)
    assert job.pass_fence(5).fence > order.fence
    job.notify(b"w0", SAVED._replace(is_here=False))
    job.notify(b"w1", TRAINING._replace(phase="saving"))
    job.run(100)  # a slow save
    assert job.report["awaited"] == "its save" and not job.got(b"w0", Failed)
    job.notify(b"w1", SAVED)
    assert job.last(b"w0", Failed).message.endswith(STOPPED)
    job.run(10)
    host = job.report["places"][0][0]
    assert (job.report["is_saved"], job.report["step"]) == (True, 9)
    assert job.report["places"] == [(host, "/ckpt")]
    assert [each.outcome.state for each in job.actions if isinstance(each, JobOver)] == ["stopped"]


@pytest.mark.parametrize(
    ("status", "kind"), [(SaveStatus(), "GradsumError"), (SAVED, "GradsumError"), (None, "Refused")]
)
def test_a_job_with_nothing_to_save_or_of_an_older_release_ends_at_once(status, kind):
    job = Job(status)
    job.send(b"admin", StopJob(FOLLOW, "job"))
    assert job.last(b"w0", Failed).kind == kind
    assert not job.report["awaited"]


def test_an_older_command_is_answered_at_once_and_the_job_still_saves():
    job = Job()
    job.send(b"admin", StopJob(1, "job"))
    job.run(2)
    assert job.got(b"admin", Stopped) and job.got(b"w0", Fence) and not job.got(b"w0", Failed)


def test_now_ends_a_job_at_once_and_waits_for_a_survivors_save():
    job = Job()
    job.send(b"admin", StopJob(AT_ONCE, "job"))
    assert job.got(b"w0", Failed)
    job.notify(b"w0", TRAINING._replace(phase="saving"))
    job.wait(100, (b"w0", b"s0"))  # as it answers liveness probes
    assert job.report["awaited"]
    job.notify(b"w0", SAVED._replace(directory="/own"))
    job.close(b"w0")
    job.wait(1, (b"s0",))
    assert (job.report["awaited"], job.report["is_saved"], job.report["step"]) == ("", True, 9)


def test_a_job_without_progress_ends_after_stall_timeout_and_counts_as_unsaved():
    job = Job(stall_timeout=50.0)
    job.send(b"admin", StopJob(FOLLOW, "job"))
    job.run(49)
    assert not job.got(b"w0", Failed)
    job.run(10)
    assert (job.report["awaited"], job.report["is_saved"], job.report["step"]) == ("", False, 4)
    assert "stall_timeout" in job.report["obstacle"]


def test_a_loss_during_the_stop_is_no_reason_to_restart():
    job = Job()
    job.send(b"admin", StopJob(FOLLOW, "job"))
    job.close(b"w1")
    job.wait(4, (b"w0", b"s0"))
    assert job.last(b"w0", Failed).message.endswith(STOPPED)


def test_a_coordinator_that_must_exit_lets_the_job_save_first():
    job = Job()
    job.step(Stop("SIGINT", saves_first=True))
    job.run(2)
    assert job.core.is_saving_for_stop and job.got(b"w0", Fence)
    for peer in WORKERS:
        job.notify(peer, SAVED)
    assert not job.core.is_saving_for_stop
    assert job.last(b"w0", Failed).message == "the coordinator was stopped by SIGINT"


def test_a_restarted_coordinator_learns_of_a_stop_from_the_workers():
    job = Job()
    job.inbox[b"w0"] = [Waiting(StopOrder(0, "").encode())]
    job.run(2)
    assert job.core.members.stopped and job.got(b"w1", Fence)
