"""The Work objects that the backend returns."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from datetime import timedelta
from operator import attrgetter
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.errors import StallTimeout, UsageError
from gradsum.worker.calls.allreduce import future_of_all
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.c10d import WORK_QUERIES
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.overrides import SOURCE_RANK, overrides
from gradsum.worker.compat.stack import is_called_for_reducer
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum
from gradsum.worker.data_parallel.sharded.meter import Meter
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.wire_bytes import is_zero_copy, wire_bytes

NO_TIMEOUT: Final = timedelta(0)
_SUCCESS, _COMM_ERROR = 0, 2  # of torch's WorkResult


def is_own_thread() -> bool:
    """Return whether the caller is one of gradsum's threads, which never wait for a call."""
    return threading.current_thread().name.startswith("gradsum-")


class PythonWork(dist.Work):
    """A base class that implements Work in terms of ``wait`` and ``is_completed``."""

    wait_timeout: timedelta | None = None

    if "timeout" in WORK_QUERIES:

        @property
        @raises_runtime_errors
        def timeout(self) -> timedelta:
            if self.wait_timeout is None:
                hint = "use the timeout that you have given to the process group"
                raise UsageError("this Work does not know its timeout", hint=hint)
            return self.wait_timeout

    def is_success(self) -> bool:
        """Return whether the call has completed without an error."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> Exception | None:
        """Wait for the call, and return its error, if any."""
        try:
            self.wait()
        except Exception as error:
            return error
        return None

    def call_when_received(self, callback: Callable[[], object]) -> bool:
        """Have ``callback`` read the outputs, on the first stream that gets them.

        Return False, and do not call it, if the caller could be using them already.
        """
        return False

    def synchronize(self) -> None:
        self.wait()

    def block_current_stream(self) -> None:
        self.wait()

    def follow_outputs(self) -> torch.futures.Future[Any]:
        """Like ``get_future``, for a caller whose callbacks neither block nor start collectives."""
        return self.get_future()

    def get_future_result(self) -> torch.futures.Future[Any]:
        """Return a future that resolves to the value of a ``WorkResult``, as NCCL's does."""
        result: torch.futures.Future[Any] = torch.futures.Future()

        def succeed(copies: list[Ready]) -> None:
            outcome = _COMM_ERROR
            try:
                for copy in copies:  # this future makes no stream wait for them
                    copy.wait()
                outcome = _SUCCESS
            finally:
                result.set_result(outcome)

        def resolve(done: torch.futures.Future[Any]) -> None:
            try:
                outputs = done.wait()
            except RuntimeError:
                result.set_result(_COMM_ERROR)
                return
            used = filter(None, {devices.lanes_of(tensor.device) for tensor in outputs or ()})
            copies = [lanes.record_event() for lanes in used]
            threading.Thread(target=succeed, args=(copies,), name="gradsum-result").start()

        self.follow_outputs().add_done_callback(resolve)
        return result

    @raises_runtime_errors
    def source_rank(self) -> int:
        try:
            return int(getattr(self, SOURCE_RANK)())
        except RuntimeError:
            text = "only the Work of a receive has a source rank"
            raise UsageError(text, hint="ask the Work of irecv()") from None


class WrappedWork(PythonWork):
    """A base class for a Work that adds to another one, and passes on what it does not define."""

    def __init__(self, inner: Any) -> None:
        super().__init__()
        self.inner = inner


for _name in WORK_QUERIES:
    setattr(WrappedWork, _name, property(attrgetter(f"inner.{_name}")))


class BackgroundWork(PythonWork):
    """A base class for a call that one of gradsum's threads completes.

    Attributes:
        create_script_future: If set, makes the future to which a script may add any callback.
    """

    create_script_future: Callable[[BackgroundWork], torch.futures.Future[Any]] | None = None
    _script_future: torch.futures.Future[Any] | None = None

    @untraced
    def get_future(self) -> torch.futures.Future[Any]:
        """Return a device-aware future that resolves to the outputs or to the first error."""
        if self.create_script_future is None or is_called_for_reducer():
            return self.follow_outputs()
        if self._script_future is None:
            self._script_future = self.create_script_future(self)
        return self._script_future

    def list_devices(self) -> list[Any]:
        """Return the accelerators that have the call's outputs."""
        return list({tensor.device for tensor in self.result() if not tensor.is_cpu})


class SumWork(BackgroundWork):
    """The Work handle of an all-reduce that runs on gradsum's servers."""

    def __init__(
        self, sums: list[Sum], timeout: timedelta, on_finish: Callable[[], object] = lambda: None
    ) -> None:
        """Create a Work handle for the pending all-reduces ``sums``.

        ``on_finish`` is called once their outputs have been written.
        """
        super().__init__()
        self._sums = sums
        self.wait_timeout: timedelta = timeout
        self.limit = 0.0  # seconds after which its future fails
        self.first = 0  # the number of its first sum in the group
        self.since = time.monotonic()
        self.is_awaited = False
        self._outputs = _Outputs(sums, on_finish)
        self._future: torch.futures.Future[Any] | None = None

    def list_open(self) -> list[tuple[int, Sum]]:
        """Return the sums that have not arrived, with their numbers in the group."""
        return [
            (n, each) for n, each in enumerate(self._sums, self.first) if not each.handle.done()
        ]

    @raises_runtime_errors
    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Block until the sums have arrived. The current stream waits for copies to a device."""
        self.is_awaited = True
        try:
            for started in self._sums:
                started.handle.wait((timeout or self.wait_timeout).total_seconds())
        except BaseException:
            self.limit = 0.0  # the caller needs no warning
            for tensor in filter(is_zero_copy, self.result()):
                wire_bytes(tensor)  # forbids freeing its memory, where a late sum may still arrive
            raise
        finally:
            self.is_awaited = False
        self._outputs.finish()
        return True

    def is_completed(self) -> bool:
        """Return whether the all-reduce has failed, or its outputs are readable on all streams."""
        if not all(started.handle.done() for started in self._sums):
            return False
        return self.exception() is not None or self._outputs.are_written()

    def call_when_received(self, callback: Callable[[], object]) -> bool:
        return self._outputs.add_reader(callback)

    def get_last_copy(self) -> Any:
        """Return the event after which the outputs are on their device. Call it after ``wait``."""
        return self._outputs.copies[-1][1]

    def result(self) -> list[torch.Tensor]:
        return [started.tensor for started in self._sums]

    def follow_outputs(self) -> torch.futures.Future[Any]:
        if self._future is None:  # a handle takes only one callback
            self._future = future_of_all(
                [started.handle for started in self._sums],
                self._outputs.finish,
                [started.tensor.device for started in self._sums],
            )
        return self._future


class _Outputs:
    """Writes an all-reduce's output tensors once, however many threads and streams wait."""

    def __init__(self, sums: list[Sum], on_finish: Callable[[], object]) -> None:
        self._on_finish = on_finish
        self._tensors = [started.tensor for started in sums]
        self._pending = sums
        self.copies: list[tuple[devices.Lanes, Ready, torch.Tensor]] = []
        self._reader: Callable[[], object] | None = None
        self._lock = threading.RLock()  # a signal handler may synchronize the device

    def add_reader(self, reader: Callable[[], object]) -> bool:
        """Have the first ``finish`` call ``reader``, or return False if that has happened."""
        with self._lock:
            if self._pending:
                self._reader = reader
            return bool(self._pending)

    @hidden_from_modes
    def finish(self) -> list[torch.Tensor]:
        """Return the outputs for use on the current stream. All sums must have arrived."""
        with self._lock:
            for started in self._pending:
                lanes = devices.lanes_of(started.tensor.device)
                if lanes is None:
                    started.finish()
                    continue
                with lanes.inbound_stream():
                    started.finish()
                    self.copies.append((lanes, lanes.record_event(), started.tensor))
            self._pending = []
            if self._reader is not None:
                self._run_reader(self._reader)
        self._on_finish()
        self._wait_for_copies()
        return self._tensors

    def _wait_for_copies(self) -> None:
        for lanes, end, tensor in self.copies:
            lanes.wait_event(end, tensor)

    def _run_reader(self, reader: Callable[[], object]) -> None:
        """Run it on the current stream. Other streams then wait for it, since they may write."""
        self._reader = None
        self._wait_for_copies()
        reader()
        if self.copies and not is_capturing(self._tensors[0].device):
            self.copies += [(lanes, lanes.record_event(), it) for lanes, _, it in self.copies]

    def are_written(self) -> bool:
        """Return whether the device copies started by ``finish`` have completed."""
        return all(end.done() for _, end, _ in self.copies)


class HandledWork(PythonWork):
    """The Work of an all-reduce for which the backend itself waits in time.

    Attributes:
        late_sum: What adds the result to FSDP2's gradients, if the output will not have it.
    """

    def __init__(self, late_sum: LateSum | None = None) -> None:
        super().__init__()
        self.late_sum = late_sum

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def result(self) -> list[torch.Tensor]:
        return []

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result([])
        return future


class ChainedWork(PythonWork):
    """A collective of Gloo, followed by a function that writes and returns the outputs."""

    def __init__(self, work: dist.Work, finish: Callable[[], list[torch.Tensor]]) -> None:
        super().__init__()

        def complete(done: torch.futures.Future[Any]) -> list[torch.Tensor]:
            done.wait()  # raises the error of the collective
            return finish()

        self._work = work
        self._future: torch.futures.Future[Any] = work.get_future().then(complete)

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        self._work.wait(timeout)
        self._future.wait()
        return True

    def is_completed(self) -> bool:
        if not self._future.done():
            return False
        self.exception()  # makes the current stream wait
        return True

    def result(self) -> list[torch.Tensor]:
        return list(self._future.wait())

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future


class CarriedWork(BackgroundWork):
    """The Work of a collective on the exchange, which has its own deadline."""

    def __init__(self, what: str, outputs: list[torch.Tensor], meter: Meter | None = None) -> None:
        super().__init__()
        self._meter = meter
        self._what, self._outputs = what, outputs
        self._ended: Future[BaseException | None] = Future()
        self._reader: Callable[[], object] | None = None
        self._is_ending = False
        self._lock = threading.Lock()

    def call_when_received(self, callback: Callable[[], object]) -> bool:
        with self._lock:
            if not self._is_ending:
                self._reader = callback
            return not self._is_ending

    def complete(self, failure: BaseException | None) -> None:
        """Record the end of the call, and run the callbacks of its futures."""
        with self._lock:
            self._is_ending = True
        reader = self._reader
        self._reader = None
        try:
            if reader is not None and failure is None:
                reader()
        except Exception as error:  # the caller would otherwise wait forever
            failure = error
        self._ended.set_result(failure)

    @raises_runtime_errors
    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        seconds = timeout.total_seconds()
        try:
            with nullcontext() if self._meter is None else self._meter.measure("script"):
                failure = self._ended.result(seconds if seconds > 0 else None)
        except TimeoutError:
            text = f"{self._what} has not ended within the {seconds:g} s given to wait()"
            raise StallTimeout(text, hint="wait again: a warning names any late rank") from None
        if failure is not None:
            raise failure
        return True

    def is_completed(self) -> bool:
        return self._ended.done()

    def result(self) -> list[torch.Tensor]:
        return self._outputs

    def follow_outputs(self) -> torch.futures.Future[Any]:
        outputs = self._outputs
        accelerators: list[Any] = [] if outputs[0].is_cpu else [outputs[0].device]
        raw: torch.futures.Future[Any] = torch.futures.Future(devices=accelerators)

        def resolve(ended: Future[BaseException | None]) -> None:
            if (failure := ended.result()) is None:
                raw.set_result(outputs)
            else:
                raw.set_exception(RuntimeError(f"{type(failure).__name__}: {failure}"))

        self._ended.add_done_callback(resolve)
        return raw.then(lambda done: done.value())  # C++ sees only an error that a callback raises


class EndedWork(BackgroundWork):
    """The Work of a call on CPU tensors that has already run on the caller's thread."""

    def __init__(self, outputs: list[torch.Tensor]) -> None:
        super().__init__()
        self._outputs = outputs

    def wait(self, timeout: timedelta = NO_TIMEOUT) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def result(self) -> list[torch.Tensor]:
        return self._outputs

    def follow_outputs(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(self._outputs)
        return future


class QueuedWork(CarriedWork):
    """The Work of a call that a thread runs, also on a GPU. Only the host waits for it."""

    def has_ended(self) -> bool:
        """Return whether ``wait`` would return at once, and without an error."""
        return self.is_completed() and self.exception() is None


class TransferWork(PythonWork):
    """A base class for sends and receives on the exchange, for which the host waits."""

    def has_ended(self) -> bool:
        """Return whether ``wait`` would return without blocking the host."""
        raise NotImplementedError

    def get_future(self) -> torch.futures.Future[Any]:
        """Wait, since a script may rely on the future of NCCL being complete at once."""
        self.wait()
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(self.result())
        return future


class BatchWork(TransferWork):
    """The one Work of a batch that has calls on the general path. Streams wait for ``others``."""

    def __init__(self, transfers: list[TransferWork], others: list[Any]) -> None:
        super().__init__()
        self._transfers = transfers
        self._works: list[Any] = [*transfers, *others]

    def has_ended(self) -> bool:
        return all(work.has_ended() for work in self._transfers)

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        return all(work.wait(timeout) for work in self._works)

    def is_completed(self) -> bool:
        return all(work.is_completed() for work in self._works)

    def result(self) -> list[torch.Tensor]:
        return [tensor for work in self._transfers for tensor in work.result()]


class HostWork(PythonWork):
    """A call of Gloo on host copies. ``outputs`` pairs each device tensor with its copy."""

    def __init__(self, work: Any, outputs: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
        super().__init__()
        self._work = work
        self._outputs = outputs
        self._written = False

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        if not self._written:  # Gloo would wait for another message
            self._work.wait(*([timeout] if timeout else []))
            with torch.inference_mode():  # in this mode every tensor can be written
                for tensor, copy in self._outputs:
                    tensor.copy_(copy)  # blocks, so that all streams can read the result
            self._written = True
        return True

    def is_completed(self) -> bool:
        if not self._written and not self._work.is_completed():
            return False
        self.exception()  # writes the outputs
        return True

    @overrides(SOURCE_RANK)
    def _find_sender(self) -> int:
        return int(getattr(self._work, SOURCE_RANK)())

    def result(self) -> list[torch.Tensor]:
        return [tensor for tensor, _ in self._outputs]

    def get_future(self) -> torch.futures.Future[Any]:
        self.wait()
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(self.result())
        return future
