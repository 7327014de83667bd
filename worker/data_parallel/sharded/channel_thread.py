"""Advances a channel in the background, while the script's threads launch further kernels."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue

import torch

from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.waits import fail_job_on_error


class ChannelThread:
    """Runs tasks in their order. An error in one fails the job, and so all later ones.

    Attributes:
        last: The future of the newest task, if any.
    """

    def __init__(self, job: ShardedJob, channel: Channel, name: str) -> None:
        self.last: Future[None] | None = None
        self._job = job
        self._channel = channel
        self._tasks: SimpleQueue[tuple[Callable[[], None], Future[None]] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread, unless it has been started."""
        if self._thread.ident is None:
            self._thread.start()

    def submit_task(self, run: Callable[[], None]) -> Future[None]:
        """Queue a task, which must have its own deadline, and return its future."""
        self.start()
        ended: Future[None] = Future()
        self._tasks.put((run, ended))
        self.last = ended
        return ended

    def wait_for_tasks(self) -> None:
        """Block until the tasks so far have ended or failed."""
        if self.last is not None:
            self.last.exception()

    def close(self, timeout: float) -> None:
        """End the thread after the queued tasks, and give it ``timeout`` seconds for that."""
        self._tasks.put(None)
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(timeout)

    def _serve(self) -> None:
        while (task := self._tasks.get()) is not None:
            run, ended = task
            try:
                with fail_job_on_error(self._job, self._channel), torch.inference_mode():
                    run()
            except BaseException as error:  # also the SystemExit of a job that was stopped
                ended.set_exception(error)
            else:
                del task, run  # they would keep a call's output alive
                ended.set_result(None)
