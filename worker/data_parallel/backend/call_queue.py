"""Runs a process group's asynchronous calls in order, on a thread of their own, as Gloo does.

Ranks may therefore start asynchronous calls on several groups in different orders. The callbacks of
futures run on that thread too, and may wait for other calls.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from gradsum.worker.data_parallel.backend.work import CarriedWork
from gradsum.worker.exchange.peers import CHECK_INTERVAL

_THREAD: Final = "gradsum-shards"


class CallQueue:
    """A queue of calls, the thread that runs them, and one that takes over if a callback blocks.

    Attributes:
        failure: The error of the first call that has failed.
    """

    def __init__(self, thread_name: str = _THREAD) -> None:
        self._thread_name = thread_name
        self.failure: BaseException | None = None
        self._calls: deque[tuple[Callable[[], None], CarriedWork]] = deque()
        self._unfinished: set[CarriedWork] = set()
        self._changed = threading.Condition()
        self._closed = threading.Event()
        self._running = threading.RLock()  # a signal handler may interrupt ``run_call``
        self._threads = [
            threading.Thread(target=target, name=thread_name, daemon=True)
            for target in (self._serve, self._stand_by)
        ]
        for thread in self._threads:
            thread.start()

    def submit_call(self, run: Callable[[], None], work: CarriedWork) -> None:
        """Queue a call, whose end completes ``work``. Within a callback, run it at once."""
        with self._changed:
            self._unfinished.add(work)
            self._calls.append((run, work))
            self._changed.notify()
        if threading.current_thread().name == self._thread_name or self._closed.is_set():
            self._drain()

    def run_call(self, run: Callable[[], None]) -> None:
        """Run a call on this thread, after the queued ones."""
        if self._calls:
            if threading.current_thread().name == self._thread_name:
                self._drain()
            else:
                self.wait_for_calls()
        with self._running:
            run()

    def wait_for_calls(self) -> None:
        """Block until the calls so far have ended, each of which has its own deadline."""
        for work in self._unfinished.copy():
            work.exception()

    def close(self, timeout: float) -> None:
        """End the threads after the queued calls, and give each ``timeout`` seconds for that."""
        with self._changed:
            self._closed.set()
            self._changed.notify()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(timeout)

    def _serve(self) -> None:
        while self._calls or not self._closed.is_set():
            with self._changed:
                self._changed.wait_for(lambda: self._calls or self._closed.is_set())
            self._drain()

    def _stand_by(self) -> None:
        in_callback: set[int] = set()
        while not self._closed.wait(CHECK_INTERVAL):
            earlier = in_callback
            in_callback = {id(work) for work in self._unfinished.copy() if work.is_completed()}
            if in_callback & earlier:
                self._drain()

    def _drain(self) -> None:
        """Run the queued calls, and the callbacks of each."""
        while True:
            failure = None
            with self._running:
                if not self._calls:
                    return
                run, work = self._calls.popleft()
                try:
                    run()
                except BaseException as error:  # also the SystemExit of a job that was stopped
                    failure = error
                    self.failure = self.failure or error
            del run  # the caller may expect its inputs to be freed
            work.complete(failure)
            self._unfinished.discard(work)
