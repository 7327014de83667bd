"""The completion thread: order, failures and shutdown."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest

from gradsum.errors import GradsumError, PeerLost, ProtocolError, StallTimeout
from gradsum.worker.interfaces import COMPLETION_THREAD
from gradsum.worker.network.completions import Completions
from gradsum.worker.network.job_state import JobState
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.protocol.transfers import Op

LIMIT = 30.0


class CallingSink:
    def __init__(self, work: Callable[[], object], needs_completion: bool) -> None:
        self.mark_complete, self.needs_completion = work, needs_completion


class Worker:
    """A job whose I/O thread is the test's own."""

    def __init__(self) -> None:
        self.job = JobState(Mock())
        self.completions = Completions(self.job, self.job.fail)
        self.release = threading.Event()

    def complete(
        self,
        work: Callable[[], object] = lambda: None,
        callback: Callable[[], None] | None = None,
        *,
        slow: bool = True,
    ) -> Handle:
        op = Op(0, "x", 1, None, CallingSink(work, slow), 0)
        handle = op.handle = Handle(op, LIMIT)
        op.present = True
        self.job.handles.add(handle)
        if callback is not None:
            handle.add_done_callback(callback)
        self.completions.complete(op)
        return handle

    def block(self) -> Handle:
        return self.complete(lambda: self.release.wait(LIMIT))


@pytest.fixture
def worker(no_leaks: None) -> Iterator[Worker]:
    made = Worker()
    made.completions.start()
    yield made
    made.release.set()
    made.completions.stop()
    made.completions.join(LIMIT)


def test_work_and_callbacks_keep_their_order_and_plain_sums_do_not_wait(worker: Worker) -> None:
    seen = []

    def note(what: str) -> Callable[[], None]:
        return lambda: seen.append((what, threading.current_thread().name))

    worker.block()
    first = worker.complete(note("first"), note("first callback"))
    plain = worker.complete(callback=note("plain callback"), slow=False)
    last = worker.complete(note("last"))
    assert (first.done(), plain.done(), last.done(), seen) == (False, True, False, [])
    with pytest.raises(StallTimeout, match="have arrived are not complete"):
        worker.completions.drain(0.0)
    worker.release.set()
    worker.completions.drain(LIMIT)
    order = ["first", "first callback", "plain callback", "last"]
    assert seen == [(what, COMPLETION_THREAD) for what in order]
    assert last.done() and not worker.job.handles


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (PeerLost("planted"), PeerLost),
        (MemoryError("planted"), ProtocolError),
        (SystemExit("planted"), ProtocolError),
    ],
)
def test_an_error_fails_the_job(
    worker: Worker, error: BaseException, raised: type[GradsumError]
) -> None:
    with pytest.raises(raised, match="planted"):
        worker.complete(Mock(side_effect=error)).wait()
    worker.completions.drain(LIMIT)
    assert type(worker.job.failure) is raised


def test_a_failed_job_fails_queued_sums_at_once_and_does_not_write_them(worker: Worker) -> None:
    work, callback = Mock(), Mock()
    worker.block()
    queued = worker.complete(work, callback)
    worker.job.fail(PeerLost("planted"))
    with pytest.raises(PeerLost):
        queued.wait(0.0)
    worker.release.set()
    worker.completions.drain(LIMIT)
    assert (work.call_count, callback.call_count) == (0, 1)


def test_the_thread_finishes_its_queue_before_it_exits(worker: Worker) -> None:
    handles = [worker.block(), worker.complete()]
    worker.completions.stop()
    worker.release.set()
    worker.completions.join(LIMIT)
    assert [handle.wait(0.0).present for handle in handles] == [True, True]


def test_a_callback_that_waits_for_the_thread_does_not_deadlock(worker: Worker) -> None:
    worker.complete(callback=lambda: (worker.completions.drain(0), worker.completions.join(0)))
    worker.completions.drain(LIMIT)
    assert worker.job.failure is None


def test_an_idle_thread_keeps_no_sink_alive(worker: Worker) -> None:
    handle = worker.block()
    sink = weakref.ref(handle.op.sink)
    worker.release.set()
    worker.completions.drain(LIMIT)
    assert sink() is None


def test_a_callback_that_waits_for_a_later_one_fails_the_job_and_is_released(
    worker: Worker,
) -> None:
    is_blocked, completions = threading.Event(), worker.completions
    completions.check_stall(5.0, 0.0)
    worker.complete(callback=lambda: (is_blocked.set(), worker.release.wait(LIMIT)), slow=False)
    worker.complete(callback=worker.release.set, slow=False)
    assert is_blocked.wait(LIMIT)
    completions.check_stall(5.0, 4.0)
    with pytest.raises(StallTimeout, match="not complete after 5 s"):
        completions.check_stall(5.0, 6.0)
    completions.stop()
    assert worker.release.is_set()
