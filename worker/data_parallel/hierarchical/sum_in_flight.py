"""The handle of a sum in two levels, and the sink of its shard."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, StallTimeout
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.hang_notes import MACHINE_SUM
from gradsum.worker.interfaces import Handle, Session
from gradsum.worker.polling import poll
from gradsum.worker.protocol.transfers import Outcome, Ready
from gradsum.worker.tensors.sinks import TensorSink

_POLL_INTERVAL: Final = 0.5
"""The interval in seconds between checks for a job failure."""

_REDUCTION_POLL_INTERVAL: Final = 1e-4
"""The interval in seconds between queries of a kernel, for which torch has no timed wait."""

GRACE: Final = 2.0
"""Seconds to wait beyond ``stall_timeout``, so that an error naming the missing ranks wins."""


class SumInFlight:
    """A handle to a pending sum that runs within each machine first, then across machines.

    Args:
        flat: A buffer whose first elements are the tensor.
        is_padded: Whether ``flat`` splits into equal shards; see two_level_sums.py.

    Attributes:
        timeout: Replaces ``stall_timeout``.
        target: The tensor that gets the result, or None if that stays in ``flat``.
        shard_spec: That of this rank's shard, or None if it is not sent.
        entry: The registered name of a padded buffer's shard.
        start: On a device, the last event before the shard is read.
        shard: The pending sum of the shard across machines.
        sent: Its handle, also if this rank does not contribute.
        divisor: Of the shard, once it has arrived.
        is_widened: Whether 16-bit values are added in float32.
    """

    def __init__(
        self,
        session: Session,
        spec: TensorSpec,
        flat: torch.Tensor,
        average: bool,
        priority: int,
        *,
        is_padded: bool,
    ) -> None:
        self.name = spec.name
        self.spec = spec
        self.flat = flat
        self.average = average
        self.priority = priority
        self.is_padded = is_padded
        self.timeout: float | None = None
        self.target: torch.Tensor | None = None
        self.shard_spec: TensorSpec | None = None
        self.entry: Entry | None = None
        self.start: Ready | None = None
        self.shard: Sum | None = None
        self.sent: Handle | None = None
        self.divisor = 1.0
        self.is_widened = True
        self.is_launched = False
        self._session = session
        self._length = spec.elements
        self._result: torch.futures.Future[Any] | None = None
        self._error: GradsumError | None = None
        self.has_summed = False
        self._shard_summed = threading.Event()
        self._done = threading.Event()
        self._calls: deque[Callable[[], None]] = deque()

    def end(self, result: torch.futures.Future[Any] | GradsumError) -> None:
        """Complete the handle with a result or an error and run its callbacks, at most once."""
        if self._done.is_set():
            return
        if isinstance(result, GradsumError):
            self._error = result
        else:
            self._result = result
        self._shard_summed.set()
        self._done.set()
        self._run_callbacks()

    def revoke(self, error: GradsumError) -> None:
        """Make ``wait`` raise ``error``, even if the handle has completed with a result."""
        self._error = self._error or error

    def mark_launched(self) -> None:
        """Record that the sum inside the machine begins, which waits for the machine's ranks."""
        self.is_launched = True
        self._session.hangs.watch_call(MACHINE_SUM, self._awaits_machine)

    def _awaits_machine(self) -> bool:
        return not (self.has_summed or self._done.is_set())

    def mark_reduced(self, end: Ready | None) -> None:
        """Record the sum inside the machine. On a device it completes with the event ``end``."""
        self.start = end
        self.has_summed = True

    def mark_shard_summed(self) -> None:
        """Wake the thread that is blocked in ``wait_for_shard``."""
        self._shard_summed.set()

    def wait_for_shard(self) -> None:
        """Block until ``mark_shard_summed``. Raises the same errors as ``wait``."""
        self._wait_for(self._shard_summed.wait, None)

    def wait_for_reduction(self) -> None:
        """Block until the machine's ranks have summed, where no server's answer proves that.

        Otherwise a missing one would block the device until NCCL's watchdog terminates the process.
        """
        self._wait_for(self._poll_reduction, None)

    def _poll_reduction(self, seconds: float) -> bool:
        for _ in poll(seconds, _REDUCTION_POLL_INTERVAL):
            if self.is_reduced() or self._error is not None:
                return True
        return False

    def done(self) -> bool:
        """Return whether ``wait`` would return or raise without blocking."""
        return self._done.is_set()

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Register a callback to run when the reduction completes or fails."""
        self._calls.append(call)
        if self._done.is_set():
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        """Run each pending callback exactly once, even if two threads call this concurrently."""
        while self._calls:
            try:
                call = self._calls.popleft()
            except IndexError:
                return
            call()

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the reduction completes. Raise its error if it failed, or StallTimeout."""
        self._wait_for(self._done.wait, timeout)
        return Outcome(True, self._session.size)

    def _wait_for(self, wait: Callable[[float], bool], timeout: float | None) -> None:
        stall_timeout = self.timeout or self._session.settings.stall_timeout
        limit = stall_timeout + GRACE if timeout is None else timeout
        deadline = time.monotonic() + limit
        while not wait(max(0.0, min(_POLL_INTERVAL, deadline - time.monotonic()))):
            self._session.check()
            if time.monotonic() >= deadline:
                raise self.timeout_error(limit)
        if self._error is not None:
            raise self._error.renew()

    def is_reduced(self) -> bool:
        """Return whether the sum inside the machine has completed, also on the device."""
        return self.has_summed and (self.start is None or self.start.done())

    def timeout_error(self, seconds: float) -> StallTimeout:
        """Build a StallTimeout that says whether a local worker or another machine is late."""
        return StallTimeout(
            f"tensor {self.name!r} is not summed after {seconds:g} s: waiting for "
            + ("other machines" if self.is_reduced() else "a worker of this machine"),
            tensor=self.name,
            hint="all ranks must sum the same tensors in the same order: look for a step "
            "that only some of them make; gradsum status shows who is missing",
        )

    def finish(self) -> torch.Tensor:
        """Return the tensor that holds the sum. Call it after ``wait``."""
        if self._result is not None:
            self._result.wait()  # makes the caller's stream wait, if there is one
            # Without a copy, more streams may read ``flat`` later, and must wait too.
            if self.target is not None and self.target.data_ptr() != self.flat.data_ptr():
                self._result = None
                with torch.inference_mode():
                    self.target.copy_(self.flat[: self._length].view(self.target.shape))
        return self.flat[: self._length] if self.target is None else self.target


class ShardSink:
    """Corrects the divisor and scale of a sum over machines, so that its mean is over all ranks."""

    average = False  # the service must not divide, since it counts machines

    def __init__(self, sink: TensorSink, ranks: int, exponent: int) -> None:
        """Wrap ``sink`` so that it receives a shard's mean over all ranks.

        ``ranks`` is the number of ranks per machine. The shard was divided by ``2**exponent``
        before it was summed.
        """
        self._sink = sink
        self._ranks = ranks
        self._exponent = exponent

    @property
    def needs_completion(self) -> bool:
        """Whether the wrapped sink has work left when all pieces have been written."""
        return self._sink.needs_completion

    def write(
        self, offset: int, payload: memoryview, members: int, exponent: int
    ) -> Callable[[], None] | None:
        """Write one slice of a shard that has been summed over ``members`` machines."""
        return self._sink.write(offset, payload, members * self._ranks, exponent + self._exponent)

    def mark_complete(self) -> None:
        """Notify the wrapped sink that all pieces have been written."""
        self._sink.mark_complete()
