"""Completions: finishes sums whose last step calls torch or numpy, on a thread of its own.

Such calls release the GIL, and beside a thread that runs Python it takes 5 ms to get it back. The
I/O thread therefore hands over conversions, copies to devices and the callbacks of handles. They
run in the order in which the sums arrived. A sum that needs none of them is done at once.

Failures do not wait in the queue: the thread that learns of one fails the handles, including those
that are queued here, and runs their callbacks.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue

from gradsum.errors import GradsumError, ProtocolError, StallTimeout
from gradsum.worker.interfaces import COMPLETION_THREAD
from gradsum.worker.network.job_state import JobState
from gradsum.worker.protocol.transfers import Op

log = logging.getLogger("gradsum.worker")


class Completions:
    """Completes the operations whose sums have arrived.

    Args:
        job: Tracks the pending handles.
        fail: Fails the job with an error. It is called on the completion thread.
    """

    def __init__(self, job: JobState, fail: Callable[[GradsumError], None]) -> None:
        self._job = job
        self._fail = fail
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._submitted = 0
        self._submitting = threading.Lock()  # sums in one hop end on a thread of their own
        self._finished = 0
        self._moved = (-1, 0.0)  # the value of ``_finished`` at its last change, and the time
        self._is_stalled = False
        self._progress = threading.Condition()
        self._thread = threading.Thread(target=self._serve, name=COMPLETION_THREAD, daemon=True)

    # -- for the I/O thread -------------------------------------------------------------------

    def start(self) -> None:
        """Start the completion thread."""
        self._thread.start()

    def complete(self, op: Op) -> None:
        """Finish an operation's result and then its handle, on the completion thread if needed."""
        if op.sink is not None and op.present and op.sink.needs_completion:
            self.submit(partial(self._finish_queued, op))
        else:
            self._finish(op, self.submit)

    def check_stall(self, limit: float, now: float) -> None:
        """Raise StallTimeout if the thread has been in one piece of work for ``limit`` seconds."""
        if self._finished != self._moved[0] or self._finished == self._submitted:
            self._moved = self._finished, now
        elif now - self._moved[1] > limit:
            self._is_stalled = True
            raise _stall_error(limit)

    def stop(self) -> None:
        """Ask the completion thread to exit after the queued work, without waiting for it.

        If it has stalled, do that work here: a callback may be waiting for one that is behind it.
        """
        with contextlib.suppress(Empty):
            while self._is_stalled and (work := self._queue.get_nowait()) is not None:
                self._run(work)
        self._queue.put(None)

    def submit(self, work: Callable[[], None]) -> None:
        """Queue work for the completion thread."""
        with self._submitting:
            self._submitted += 1
            self._queue.put(work)

    def _finish(self, op: Op, defer: Callable[[Callable[[], None]], None] | None) -> None:
        handle = op.handle
        if op.sink is not None and op.present:
            op.sink.mark_complete()
        op.release_references()
        self._job.handles.discard(handle)
        handle.finish(None, defer)

    # -- for other threads --------------------------------------------------------------------

    def drain(self, limit: float) -> None:
        """Wait for the work that is queued so far. Raise StallTimeout after ``limit`` seconds."""
        if threading.current_thread() is self._thread:
            return
        submitted = self._submitted
        with self._progress:
            if not self._progress.wait_for(lambda: self._finished >= submitted, limit):
                raise _stall_error(limit)

    def join(self, limit: float) -> None:
        """Wait up to ``limit`` seconds for the thread to exit, after ``stop``.

        A daemon thread that is killed inside torch at interpreter exit aborts the process.
        """
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(limit)

    # -- the completion thread ----------------------------------------------------------------

    def _serve(self) -> None:
        while (work := self._queue.get()) is not None:
            self._run(work)
            del work  # an idle thread must not keep tensors alive
            with self._progress:
                self._finished += 1
                self._progress.notify_all()

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except GradsumError as error:
            self._fail(error)
        except BaseException as error:  # other threads wait for this one, so they must be told
            log.exception("the completion thread has failed")
            self._fail(ProtocolError(f"gradsum's completion thread has failed: {error!r}"))

    def _finish_queued(self, op: Op) -> None:
        if op.handle.done():  # it has failed, and its tensor may be in use again
            op.release_references()
        else:
            self._finish(op, None)


def _stall_error(limit: float) -> StallTimeout:
    return StallTimeout(
        f"sums that have arrived are not complete after {limit:g} s",
        hint="check whether a callback of a sum's future blocks, or a device hangs",
    )
