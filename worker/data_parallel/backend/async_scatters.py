"""The setting ``nonblocking``: asynchronous reduce-scatters of a backward pass return at once.

Such a call has launched its NCCL calls when it returns, on a stream of its own. Only the network
and the upload of the sums remain. A thread of the script launches that upload: when it waits for
the call or for a later one of the group, when a later scatter needs room, or when the pass ends.
"""

from __future__ import annotations

import concurrent.futures
import weakref
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch

from gradsum.errors import StallTimeout
from gradsum.worker.compat.autograd import call_after_backward, get_running_node
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.work import NO_TIMEOUT, PythonWork, is_own_thread
from gradsum.worker.data_parallel.sharded.calls import Call
from gradsum.worker.data_parallel.sharded.meter import Meter
from gradsum.worker.data_parallel.sharded.scatter_queue import AsyncScatter, Scatter
from gradsum.worker.data_parallel.slow_paths import NESTED_PASS
from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors.lanes import Lanes


class AsyncScatters:
    """The unfinished asynchronous reduce-scatters of one process group.

    Args:
        finish: Waits for the sums of a scatter, and launches their upload.
        explain: Is called with the reason if a call cannot overlap with the pass after all.
    """

    def __init__(
        self, meter: Meter, finish: Callable[[Scatter], None], explain: Callable[[str], None]
    ) -> None:
        self.meter = meter
        self.finish = finish
        self.explain = explain
        self._unfinished: dict[ScatterWork, None] = {}  # oldest first
        self._uploads: list[tuple[Lanes, Ready]] = []  # of the other calls of the pass

    def add_work(self, work: ScatterWork) -> None:
        """Have the running backward pass end a call that has just been started."""
        self._unfinished[work] = None
        end_pass = partial(self._end_pass)
        # A pass that fails frees its callbacks. The sums must not be left for the next pass to
        # upload, since the script will by then have reused their outputs for new gradients.
        weakref.finalize(end_pass, self._end_failed_pass, weakref.ref(work)).atexit = False
        call_after_backward(end_pass)

    def record_end(self, work: ScatterWork, upload: Ready) -> None:
        """Note that the upload of a call's last sums has been launched."""
        self._unfinished.pop(work, None)
        self._uploads.append((work.lanes, upload))

    def wait_for_all(self) -> None:
        """End all calls, and make the current stream wait for their outputs."""
        for work in list(self._unfinished):
            work.wait()
        while self._uploads:
            lanes, upload = self._uploads.pop()
            lanes.wait_event(upload)

    def forget_all(self) -> None:
        """Let no pass wait for the calls so far, since their group is ending."""
        self._unfinished.clear()

    @untraced
    def _end_pass(self) -> None:
        if self._unfinished and get_running_node() is not None:
            self.explain(NESTED_PASS)
        self.wait_for_all()

    def _end_failed_pass(self, reference: weakref.ref[ScatterWork]) -> None:
        work = reference()
        if work is not None and work in self._unfinished:
            with suppress(RuntimeError, SystemExit):  # the job has failed, so later calls raise
                work.wait()


class ScatterWork(PythonWork):
    """The Work of an asynchronous reduce-scatter. Until ``start``, there is nothing to wait for."""

    def __init__(self, owner: AsyncScatters, call: Call, lanes: Lanes) -> None:
        super().__init__()
        self._owner = owner
        self._what = call.describe_pair(0)
        self._outputs = call.outputs
        self.lanes = lanes
        self._scatters: list[AsyncScatter] = []
        self._end: Ready | None = None
        self._reader: Callable[[], object] | None = None

    def start(self, scatters: list[AsyncScatter]) -> None:
        """Follow the scatters of the call's tensors."""
        self._scatters = scatters
        self._owner.add_work(self)

    def would_block(self) -> bool:
        """Return whether ``wait`` would block. gradsum's own threads must not launch the upload."""
        scatters = self._scatters
        return bool(scatters) and (is_own_thread() or not scatters[-1].exchanged.done())

    def call_when_received(self, callback: Callable[[], object]) -> bool:
        if self._scatters:
            self._reader = callback
        return bool(self._scatters)

    @raises_runtime_errors
    def wait(self, timeout: timedelta = NO_TIMEOUT) -> bool:
        """Block until the sums have arrived. The current stream waits for their upload."""
        if scatters := self._scatters:
            if timeout:
                self._wait_for_exchange(scatters[-1], timeout.total_seconds())
            for scatter in scatters:
                self._owner.finish(scatter)
            self._end = scatters[-1].uploaded
            self._scatters = []
            self._owner.record_end(self, self._end)
        if self._end is not None:
            self.lanes.wait_event(self._end)
        if (reader := self._reader) is not None:
            self._reader = None
            reader()
            self._end = self.lanes.record_event()  # another stream may overwrite what it reads
        return True

    def _wait_for_exchange(self, scatter: AsyncScatter, seconds: float) -> None:
        with self._owner.meter.measure("script"):
            concurrent.futures.wait([scatter.exchanged], seconds)
        if not scatter.exchanged.done():
            text = f"{self._what} has not ended within the {seconds:g} s given to wait()"
            raise StallTimeout(text, hint="wait again: a warning names any late rank")

    def is_completed(self) -> bool:
        """Return whether the call has failed, or its outputs are readable on all streams."""
        if self.would_block():
            return False
        if self._scatters and self.exception() is not None:
            return True
        return self._end is None or self._end.done()

    def result(self) -> list[torch.Tensor]:
        return self._outputs

    def get_future(self) -> torch.futures.Future[Any]:
        """Wait for the call, and return a completed future.

        NCCL's future is complete at once, so its callbacks run on the caller's thread. They may
        launch collectives, whose order must not depend on when the sums arrive.
        """
        if self.would_block():
            reason = "the script asks for the future of a reduce-scatter; call wait() on its Work"
            self._owner.explain(reason)
        self.wait()
        future: torch.futures.Future[Any] = torch.futures.Future(devices=[self.lanes.device])
        future.set_result(self._outputs)
        return future
