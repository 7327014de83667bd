"""Runs a process group's calls on CPU tensors in order, on a thread of their own, as Gloo does.

Ranks may therefore start asynchronous calls on several groups in different orders.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from gradsum.worker.data_parallel.backend.work import CarriedWork

_THREAD: Final = "gradsum-shards"


class CallQueue:
    """A queue of calls, and the thread that runs them."""

    def __init__(self) -> None:
        self._calls: deque[tuple[Callable[[], None], CarriedWork]] = deque()
        self._submitted = self._completed = 0
        self._is_closed = False
        self._changed = threading.Condition()
        self._running = threading.Lock()
        self._thread = threading.Thread(target=self._serve, name=_THREAD, daemon=True)
        self._thread.start()

    def submit_call(self, run: Callable[[], None], work: CarriedWork) -> None:
        """Queue a call, whose end completes ``work``."""
        with self._changed:
            self._calls.append((run, work))
            self._submitted += 1
            self._changed.notify_all()
        self._drain_in_callback()

    def wait_for_calls(self, timeout: float | None = None) -> None:
        """Block until the calls so far have ended, each of which has its own deadline."""
        self._drain_in_callback()
        with self._changed:
            submitted = self._submitted
            self._changed.wait_for(lambda: self._completed >= submitted, timeout)

    def close(self, timeout: float) -> None:
        """End the thread after the queued calls, and wait up to ``timeout`` seconds for that."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        if threading.current_thread() is not self._thread:
            self._thread.join(timeout)

    def _drain_in_callback(self) -> None:
        """Run the queued calls now if a future's callback, which may wait for them, is running."""
        if threading.current_thread().name == _THREAD:
            while self._run_next():
                pass

    def _serve(self) -> None:
        while self._run_next() or not self._is_closed or self._calls:
            with self._changed:
                self._changed.wait_for(lambda: self._calls or self._is_closed)

    def _run_next(self) -> bool:
        """Run the oldest call, and return False if there is none."""
        failure = None
        with self._running:
            if not self._calls:
                return False
            run, work = self._calls.popleft()
            try:
                run()
            except BaseException as error:  # also the SystemExit of a job that was stopped
                failure = error
        del run  # the caller may expect its inputs to be freed
        with self._changed:
            self._completed += 1
            self._changed.notify_all()
        work.complete(failure)
        return True
