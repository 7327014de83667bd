"""The coding thread: encodes tensors and updates residuals while the backward pass continues.

Tasks run in the order of their submission. For a tensor on a device, the thread only launches
kernels on the outbound copy stream, after the work that the submitting thread had started.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Final

import torch

from gradsum.errors import GradsumError, StallTimeout
from gradsum.system.allocator import raise_dynamic_thresholds
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import CODING_THREAD, Lanes

TIMEOUT: Final = 600.0
"""Seconds to wait for the thread, which never waits for another rank."""


class Task:
    """An encoding job for one tensor. It can be polled like an event, and re-raises any error."""

    def __init__(
        self, name: str, lanes: Lanes | None, run: Callable[[], Ready | None], previous: Task | None
    ) -> None:
        """Create a task that calls ``run`` if the task ``previous`` succeeded.

        ``run`` returns the completion event of its kernels, or None on the host.
        """
        self.stream: object = lanes or CODING_THREAD  # tasks of one stream complete in order
        self._name = name
        self._lanes = lanes
        self._run = run
        self._previous = previous
        self._launched = threading.Event()
        self._end: Ready | None = None
        self._error: BaseException | None = None

    def run(self) -> None:
        """Run the task, record any exception, and drop the references to its tensors."""
        try:
            self._error = None if self._previous is None else self._previous._error
            if self._error is None:
                self._end = self._run()
        except BaseException as error:
            self._error = error
        self._run, self._previous = lambda: None, None
        self._launched.set()

    def done(self) -> bool:
        """Return whether the task and its device kernels have finished, without blocking."""
        if not self._launched.is_set():
            return False
        end = self._join()
        return end is None or end.done()

    def wait(self) -> None:
        """Block until the task and its device kernels have finished."""
        if (end := self._join()) is not None:
            end.wait()

    def hand_over(self, tensors: Sequence[torch.Tensor]) -> None:
        """Make the caller's stream wait for this task before it uses ``tensors``.

        This blocks on the coding thread, but not on the device.
        """
        end = self._join()
        if end is not None and self._lanes is not None:
            for tensor in tensors:
                self._lanes.wait_event(end, tensor)

    def _join(self) -> Ready | None:
        # wait() takes a lock, for which the polling I/O thread might release the GIL.
        if not (self._launched.is_set() or self._launched.wait(TIMEOUT)):
            raise StallTimeout(
                f"compressing {self._name!r} has not finished after {TIMEOUT:g} s",
                tensor=self._name,
                hint="check whether a kernel hangs on this rank's device",
            )
        if self._error is not None:
            raise GradsumError(
                f"compressing {self._name!r} has failed: {self._error!r}",
                tensor=self._name,
                hint="if memory has run out, reduce the batch size or use compression='bf16'",
            ) from self._error
        return self._end


class _CodingThread:
    """A lazily started background thread. At interpreter exit, tasks run on the caller instead."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        atexit.register(self._stop)

    def _reset(self) -> None:
        self._tasks: SimpleQueue[Task | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._stopped = False

    def submit(self, task: Task) -> None:
        with self._lock:
            if self._thread is None and not self._stopped:
                self._start()
            if self._stopped:
                task.run()
            else:
                self._tasks.put(task)

    def _start(self) -> None:
        thread = threading.Thread(target=self._serve, name=CODING_THREAD, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # no thread starts during finalization
            self._stopped = True
        else:
            self._thread = thread

    def _serve(self) -> None:
        raise_dynamic_thresholds()  # else the temporary arrays of each chunk cause page faults
        for task in iter(self._tasks.get, None):
            task.run()

    def _stop(self) -> None:
        """Finish all tasks: a daemon thread that is killed inside torch aborts the process."""
        with self._lock:
            self._stopped = True
            if self._thread is not None:
                self._tasks.put(None)
                self._thread.join(TIMEOUT)


submit_task: Final = _CodingThread().submit
