"""Lets asynchronous reduce-scatters of a backward pass return at once.

Such a call has launched its NCCL calls when it returns, on a stream of its own. Only the network
and the upload of the sums remain. A thread of the script launches that upload: when it waits for
the call or for a later one of the group, when a later scatter needs room, or when the pass ends.
"""

from __future__ import annotations

import concurrent.futures
import logging
import weakref
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch

from gradsum.errors import StallTimeout
from gradsum.worker.compat.autograd import call_after_backward, get_running_node, is_in_backward
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.work import NO_TIMEOUT, PythonWork, is_own_thread
from gradsum.worker.data_parallel.sharded.calls import Call
from gradsum.worker.data_parallel.sharded.meter import Meter
from gradsum.worker.data_parallel.sharded.scatter_queue import AsyncScatter, Scatter
from gradsum.worker.data_parallel.slow_paths import NESTED_PASS
from gradsum.worker.polling import poll
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import Lanes

log = logging.getLogger(__name__)

_FREEING_SECONDS: Final = 0.05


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

    def add_work(self, work: ScatterWork) -> weakref.ref[Any]:
        """Have the running backward pass end a call that has just been started.

        Return a reference that dies with the pass, also if that fails and so ends no call.
        """
        self._unfinished[work] = None
        end_pass = partial(self._end_pass)
        call_after_backward(end_pass)
        return weakref.ref(end_pass)

    def record_end(self, work: ScatterWork, upload: Ready) -> None:
        """Note that the upload of a call's last sums has been launched."""
        self._unfinished.pop(work, None)
        self._uploads.append((work.lanes, upload))

    def wait_for_all(self) -> None:
        """End all calls, and make the current stream wait for their outputs."""
        for work in list(self._unfinished):
            work.join()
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


class ScatterWork(PythonWork):
    """The Work of an asynchronous reduce-scatter. Until ``start``, there is nothing to wait for.

    Attributes:
        end: Once the call has ended, the event after which all streams may use its outputs.
    """

    def __init__(self, owner: AsyncScatters, call: Call, lanes: Lanes) -> None:
        super().__init__()
        self.lanes = lanes
        self.end: Ready | None = None
        self._owner = owner
        self._what = call.describe_pair(0)
        self._outputs = call.outputs
        self._versions = self._read_versions()
        self._scatters: list[AsyncScatter] = []
        self._reader: Callable[[], object] | None = None
        self._is_awaited = False  # by the script itself
        self._is_dropped = False

    def start(self, scatters: list[AsyncScatter]) -> None:
        """Follow the scatters of the call's tensors."""
        self._scatters = scatters
        self._pass = self._owner.add_work(self)
        for scatter in scatters:
            scatter.is_wanted = self._is_wanted

    @property
    def is_pending(self) -> bool:
        """Whether some of the sums have yet to be uploaded."""
        return bool(self._scatters)

    def would_block(self) -> bool:
        """Return whether ``wait`` would block. gradsum's own threads must not launch the upload."""
        scatters = self._scatters
        return bool(scatters) and (is_own_thread() or not scatters[-1].exchanged.done())

    def call_when_received(self, callback: Callable[[], object]) -> bool:
        if self._scatters:
            self._reader = callback
        return bool(self._scatters)

    def wait(self, timeout: timedelta = NO_TIMEOUT) -> bool:
        """Block until the sums have arrived. The current stream waits for their upload."""
        self._is_awaited = True
        self.join(timeout)
        return True

    @hidden_from_modes
    @raises_runtime_errors
    def join(self, timeout: timedelta = NO_TIMEOUT) -> None:
        """Like ``wait``, for a caller that does not ask for this call's outputs."""
        if scatters := self._scatters:
            if timeout:
                self._wait_for_exchange(scatters[-1], timeout.total_seconds())
            for scatter in scatters:
                self._owner.finish(scatter)
                scatter.is_wanted = None
            self._record_end()
            self._scatters = []
        if self.end is not None:
            self.lanes.wait_event(self.end)

    def _record_end(self) -> None:
        reader = self._reader
        self._reader = None
        # On the caller's stream, the reader could be behind kernels that wait for other ranks.
        with self.lanes.upload_stream():
            if reader is not None and not self._is_dropped:
                reader()
            self.end = self.lanes.record_event()
        self._owner.record_end(self, self.end)

    def _is_wanted(self) -> bool:
        """Return whether the next sums are to be written to the outputs.

        After a pass has failed, a script usually clears its gradients and tries again. NCCL would
        mostly have written its sums before that, but these would now replace the new gradients.
        """
        if self._is_dropped:
            return False
        if self._is_awaited:
            return True
        if is_in_backward():
            self._is_dropped = self._pass() is None
        elif self._read_versions() != self._versions:
            # Autograd's thread may free a pass a moment after its error has reached the script.
            self._is_dropped = any(self._pass() is None for _ in poll(_FREEING_SECONDS))
        if self._is_dropped:
            log.warning(
                "the result of a %s was not written, since its backward pass has failed and its "
                "output may be in use again; to get it, call wait() on its Work first",
                self._what,
            )
        return not self._is_dropped

    def _read_versions(self) -> list[int]:
        return [0 if it.is_inference() else get_version(it) for it in self._outputs]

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
        return self.end is None or self.end.done()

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
