"""Keeps NCCL's order among a group's collectives on GPUs, although several engines run them.

- A call starts after the earlier ones whose memory it shares. So does a send or receive.
- Waiting for a call also waits for the earlier ones, and synchronizing a device for all on it.
- Only a stream waits for a call of NCCL. For any other call, the host blocks.
- The calls of a script's callbacks keep their places too (callbacks.py).
- gradsum's own threads never block here, since they complete the sums and run their callbacks.
- A wait raises the error of an earlier call, unless the script has already got an error.

Nothing here takes a lock, since a signal handler or a finalizer may synchronize the device.
"""

from __future__ import annotations

import itertools
import math
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch

from gradsum.errors import StallTimeout, UsageError
from gradsum.worker.compat import patches
from gradsum.worker.compat.autograd import call_after_backward
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.stack import is_called_for_reducer
from gradsum.worker.data_parallel.backend.async_scatters import ScatterWork
from gradsum.worker.data_parallel.backend.callbacks import CallbackThreads
from gradsum.worker.data_parallel.backend.open_calls import OpenCall, OpenCalls
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.stalls import ORDER_HINT, StallMonitor
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout
from gradsum.worker.data_parallel.backend.work import (
    NO_TIMEOUT,
    BackgroundWork,
    HandledWork,
    PythonWork,
    QueuedWork,
    TransferWork,
    WrappedWork,
    is_own_thread,
)
from gradsum.worker.interfaces import Session
from gradsum.worker.polling import poll
from gradsum.worker.tensors.accelerators import is_capturing, is_own_synchronization
from gradsum.worker.tensors.nested import list_tensors

_POLL_SECONDS: Final = 0.0005

_orders: Final[list[weakref.ref[CallOrder]]] = []


class CallOrder:
    """Makes the calls of one process group wait for each other.

    Attributes:
        is_enabled: If false, no call gets a place in the order, and so none waits.
        device: The GPU of the last call that has got one, if any.
        callbacks: Makes the futures of the group's calls, with or without the order.
    """

    def __init__(
        self,
        session: Session,
        timeout: BackendTimeout,
        calls: OpenCalls,
        monitor: StallMonitor,
        is_enabled: bool,
    ) -> None:
        self.is_enabled = is_enabled
        self.callbacks = CallbackThreads(session)
        self.device: torch.device | None = None
        self._session = session
        self._timeout = timeout
        self._calls = calls
        self._monitor = monitor
        self._numbers = itertools.count()
        self._transfers: list[tuple[torch.device, TransferWork | QueuedWork]] = []
        self._follows_synchronize = False
        if is_enabled:
            self._follow_synchronize()

    def _follow_synchronize(self) -> None:
        self._follows_synchronize = True
        _orders.append(weakref.ref(self, _orders.remove))
        patches.SYNCHRONIZE.install_each(_synchronize)

    def begin_call(self, call: OpenCall, arguments: Any, *, is_nccl: bool = False) -> None:
        """Give a call on a GPU its place, and wait for the calls whose memory it shares."""
        if not self.is_enabled:
            return
        tensors = [tensor for tensor in list_tensors(arguments) if tensor.is_cuda]
        if not tensors or is_capturing(tensors[0].device):
            return
        call.number = next(self._numbers)
        call.is_nccl = is_nccl
        call.set_tensors(tensors)
        self.device = call.device
        self._wait_for(call.select_overlapping(self.list_calls(before=call)))
        if self._calls.batch is None:
            call.is_ordered = True
        else:
            self._calls.batch.tensors += tensors

    def add_call(self, call: OpenCall, work: Any, *, is_nccl: bool = False) -> Any:
        """Track a call that has been started, and return the Work for its caller.

        ``work`` is None if NCCL has run a blocking call on the current stream.
        """
        if not call.is_ordered:
            return work
        if work is not None and not is_nccl and not _has_future(work):
            # Gloo's reduce-scatter, on shared GPUs, writes its output only in wait(), and in each.
            with self._monitor.watch_wait(call.description):
                work.wait()
            work = HandledWork()
        call.set_work(work, is_nccl=is_nccl)
        self._calls.add_ordered(call)
        if is_nccl:
            self._monitor.start()
        if work is None:
            self.wait_for_earlier(call)
            return None
        return OrderedWork(self, call, work)

    def begin_transfer(self, transfer: OpenCall, arguments: Any, *, is_nccl: bool) -> None:
        """Wait for the calls whose memory a send or receive shares, unless NCCL runs both."""
        calls = [call for call in self._calls.list_ordered() if not (is_nccl and call.is_nccl)]
        if not calls:
            return
        tensors = [tensor for tensor in list_tensors(arguments) if tensor.is_cuda]
        if not tensors or is_capturing(tensors[0].device):
            return
        transfer.set_tensors(tensors)
        transfer.release_tensors()  # only their addresses are needed
        self._wait_for(transfer.select_overlapping(calls))

    def add_transfer(self, device: torch.device, work: TransferWork | QueuedWork) -> None:
        """Track a call outside of the order, for which synchronizing its GPU must wait."""
        if not self._follows_synchronize:  # also in a group without the order, as with NCCL
            self._follow_synchronize()
        earlier = [pair for pair in self._transfers if not pair[1].has_ended()]
        self._transfers = [*earlier, (device, work)]

    def follow_in_backward(self, call: OpenCall) -> None:
        """Take a sum of DDP or FSDP2 out of the order, but end its pass after the earlier calls."""
        if call.is_ordered and self._calls.list_ordered():
            call_after_backward(partial(self.wait_for_earlier, call))
        call.is_ordered = False
        call.release_tensors()

    def list_calls(self, before: OpenCall | None = None) -> list[OpenCall]:
        """Return the unfinished calls: all, or those that a call does not follow on its own."""
        for call in self._calls.list_ordered():
            if not call.has_succeeded():
                break
            self._calls.forget_ordered(call)
        calls = self._calls.list_ordered()
        if before is not None and before.is_nccl:
            calls = [call for call in calls if not call.is_nccl]
        limit = math.inf if before is None else before.number
        return [call for call in calls if call.number < limit]

    @untraced
    def wait_for_earlier(self, call: OpenCall | None, timeout: timedelta = NO_TIMEOUT) -> None:
        """Wait for the calls before one, or for all."""
        if self.device is not None and not is_capturing(self.device):
            self._wait_for(self.list_calls(before=call), timeout)

    def finish_scatters(self, call: OpenCall) -> None:
        """Wait for the reduce-scatters and transfers before a call, which complete no future."""
        earlier = self.list_calls(before=call)
        self._wait_for([it for it in earlier if isinstance(it.work, ScatterWork | TransferWork)])

    def wait_for_device(self, index: int | None = None) -> None:
        """Wait for the calls on a GPU, or on all, that synchronizing it would not wait for.

        Raise the error of a call once, unless the script is handling that error.
        """
        transfers = self._transfers
        self._transfers = [pair for pair in transfers if index not in (None, pair[0].index)]
        for device, work in transfers:
            if index in (None, device.index):
                work.wait()
        if self.device is None or is_capturing(self.device):
            return
        calls = [it for it in self.list_calls() if index in (None, it.device.index)]
        if any(_is_being_handled(call.find_error()) for call in calls):
            self.forget_calls()
        else:
            self._wait_for([call for call in calls if not call.is_nccl])

    @raises_runtime_errors
    def wait_for_stream(self, device: torch.device, timeout: timedelta | None) -> None:
        """Block until the current stream of a GPU has run its kernels so far."""
        end = torch.cuda.current_stream(device).record_event()
        if end.query():
            return
        seconds = self._timeout.choose_limits(timeout)[0].total_seconds()
        what = f"the stream of {device} before a barrier"
        with self._monitor.watch_wait(what):
            for _ in poll(seconds, _POLL_SECONDS):
                if end.query():
                    return
                with suppress(UsageError, SystemExit):  # a rank that has left the job has barriers
                    self._session.check()
            text = f"rank {self._session.rank} has waited {seconds:g} s for {what}"
            raise StallTimeout(text, hint=ORDER_HINT)

    def close(self) -> None:
        """Wait for the remaining calls, as NCCL's shutdown does."""
        self.wait_for_device()
        self.forget_calls()

    def forget_calls(self, only: OpenCall | None = None) -> None:
        """Stop waiting for all calls so far, or for one, because the script knows of an error."""
        if only is None:
            self._transfers = []
            for call in self._calls.list_ordered():
                self._calls.forget_ordered(call)
        else:
            self._calls.forget_ordered(only)

    @hidden_from_modes
    def _wait_for(self, calls: list[OpenCall], timeout: timedelta = NO_TIMEOUT) -> None:
        try:
            for call in calls:
                if not call.would_block():
                    call.wait()
                elif not is_own_thread():
                    with self._monitor.watch_wait(f"an earlier {call.description}"):
                        call.wait(timeout)
        except RuntimeError:
            if not timeout:  # otherwise the script may wait again
                self.forget_calls()
            raise


class OrderedWork(WrappedWork, BackgroundWork):
    """The Work of a call, which completes only after the earlier calls of its group."""

    def __init__(self, order: CallOrder, call: OpenCall, work: Any) -> None:
        super().__init__(work)
        self._order = order
        self._call = call
        self._future: torch.futures.Future[Any] | None = None
        waits_itself = isinstance(work, ScatterWork | TransferWork)
        if not call.has_instant_future and not waits_itself:
            order.callbacks.serve_gpu_call(self)

    @hidden_from_modes
    def wait(self, timeout: timedelta | float = NO_TIMEOUT) -> bool:
        if isinstance(timeout, float | int):  # torch's own Work accepts seconds
            timeout = timedelta(seconds=timeout)
        try:
            self.inner.wait(timeout)
        except RuntimeError:
            # A scatter that is only late will still write its outputs, when a later call ends it.
            if not (timeout and isinstance(self.inner, ScatterWork) and self.inner.is_pending):
                self._order.forget_calls(self._call if timeout else None)
            raise
        if not is_capturing(self._call.device):
            self._call.record_end()
        self._order.wait_for_earlier(self._call, timeout)
        return True

    @untraced
    def is_completed(self) -> bool:
        if not self.inner.is_completed():
            return False
        for earlier in self._order.list_calls(before=self._call):
            if not earlier.has_succeeded() and earlier.find_error() is None:
                earlier.holds_up_others = True
                return False
        return True

    def list_devices(self) -> list[Any]:
        return [self._call.device]

    @untraced
    def follow_outputs(self) -> torch.futures.Future[Any]:
        if self._future is not None:
            return self._future
        order, call, own = self._order, self._call, self.inner.get_future()
        order.finish_scatters(call)
        if isinstance(self.inner, ScatterWork | TransferWork):  # which has waited
            call.has_instant_future = True
        if call.has_instant_future:
            # Its callbacks may launch collectives, so they must still run on this thread.
            order.wait_for_earlier(call)
        reaches_script = not is_called_for_reducer()  # which may never read its error
        start: torch.futures.Future[Any] = torch.futures.Future(devices=[call.device])

        def finish(_: object) -> Any:
            try:
                value = own.wait()
            except RuntimeError:
                if not reaches_script:
                    order.forget_calls()
                raise
            if not call.is_nccl:
                call.record_end()
            order.wait_for_earlier(call)
            return value

        self._future = start.then(finish)
        own.add_done_callback(partial(_resolve_in_order, order, call, start))
        return self._future

    def get_future_result(self) -> torch.futures.Future[Any]:
        if not self._call.is_nccl:
            return super().get_future_result()
        self._order.wait_for_earlier(self._call)
        return self.inner.get_future_result()  # type: ignore[no-any-return]


def _is_being_handled(error: Exception | None) -> bool:
    """Return whether the caller handles this error, which may have passed through torch's C++."""
    return error is not None and str(error) in str(sys.exception())


def _has_future(work: Any) -> bool:
    try:
        return isinstance(work, PythonWork) or work.get_future() is not None
    except RuntimeError:
        return False


def _resolve_in_order(
    order: CallOrder, call: OpenCall, future: torch.futures.Future[Any], _: object
) -> None:
    """Complete a future once a wait for the calls before ``call`` would not block."""
    for earlier in reversed([] if call.has_instant_future else order.list_calls(before=call)):
        work = earlier.work
        if earlier.would_block():
            earlier.holds_up_others = True
            work.get_future().add_done_callback(partial(_resolve_in_order, order, call, future))
            return
    future.set_result(None)


@untraced
def _synchronize(original: Callable[..., Any], *index: int) -> Any:
    if not is_own_thread() and not is_own_synchronization():
        for reference in _orders.copy():
            if (order := reference()) is not None:
                order.wait_for_device(index[0] if index else torch.cuda.current_device())
    return original(*index)
