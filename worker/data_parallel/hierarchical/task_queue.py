"""Runs tasks in their order, on a thread that ends when it has been idle for a moment."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from gradsum.worker.tensors.lanes import GATHER_THREAD

_IDLE_SECONDS: Final = 0.2


class TaskQueue:
    """A queue of tasks, which must have their own deadlines and report their own errors."""

    def __init__(self) -> None:
        self._tasks: deque[Callable[[], None]] = deque()
        self._changed = threading.Condition()
        self._is_served = False

    def submit(self, task: Callable[[], None]) -> None:
        """Queue a task."""
        with self._changed:
            self._tasks.append(task)
            self._changed.notify()
            if self._is_served:
                return
            self._is_served = True
        try:
            threading.Thread(target=self._serve, name=GATHER_THREAD, daemon=True).start()
        except RuntimeError:  # no thread starts during finalization
            self._serve(0.0)

    def _serve(self, idle_seconds: float = _IDLE_SECONDS) -> None:
        while True:
            with self._changed:
                if not self._changed.wait_for(self._tasks.__len__, idle_seconds):
                    self._is_served = False
                    return
            with suppress(SystemExit):  # the job was stopped, which its waiters notice too
                self._tasks.popleft()()
