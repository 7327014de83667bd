"""The handle of a tensor that is summed in two levels."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, StallTimeout
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.rounds import Outcome
from gradsum.worker.tensors.sinks import TensorSink

_CHECK: Final = 0.5
"""Seconds between two looks at whether the job has failed."""

_GRACE: Final = 2.0
"""Seconds to wait beyond ``stall_timeout``: errors that name the missing ranks come by then."""


class SumInFlight:
    """A tensor in flight. It has the methods of a Handle, and ``finish`` as a TensorSink."""

    def __init__(
        self,
        session: Session,
        name: str,
        whole: torch.Tensor,
        length: int,
        entry: Entry | None,
        average: bool,
        priority: int,
        exponent: int,
    ) -> None:
        """whole: flat memory; its first ``length`` elements are the tensor. entry: the name of this
        rank's part; None if nothing of it is sent. exponent: ``whole`` was divided by 2**exponent.
        """
        self.name = name
        self.whole = whole
        self.entry = entry
        self.average = average
        self.priority = priority
        self.exponent = exponent
        self.target: torch.Tensor | None = None
        """The tensor to copy the result to; None if it stays in ``whole``."""
        self.reduction: torch.distributed.Work | None = None
        """The collective that sums this rank's part inside the machine."""
        self.reduced: torch.futures.Future[Any] | None = None
        """Its future. On a GPU that is done as soon as the kernel is enqueued."""
        self.part: Sum | None = None
        """This rank's part, which the service sums."""
        self._session = session
        self._length = length
        self._result: torch.futures.Future[Any] | None = None
        self._error: GradsumError | None = None
        self._part_in = threading.Event()
        self._over = threading.Event()
        self._calls: deque[Callable[[], None]] = deque()

    def end(self, result: torch.futures.Future[Any] | GradsumError) -> None:
        """The sum is there, or will never come."""
        if self._over.is_set():
            return
        if isinstance(result, GradsumError):
            self._error = result
        else:
            self._result = result
        self._part_in.set()
        self._over.set()
        self._tell_all()

    def part_is_in(self) -> None:
        """The sum of this rank's part is there."""
        self._part_in.set()

    def wait_for_part(self) -> None:
        """Block until ``part_is_in`` or ``end`` was called. Raises what ``wait`` does."""
        self._until(self._part_in, None)

    def done(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""
        return self._over.is_set()

    def tell(self, call: Callable[[], None]) -> None:
        """Run ``call()`` as soon as ``wait`` would return at once."""
        self._calls.append(call)
        if self._over.is_set():
            self._tell_all()

    def _tell_all(self) -> None:
        """Two threads may come here; a deque gives each call to one of them."""
        while self._calls:
            try:
                call = self._calls.popleft()
            except IndexError:
                return
            call()

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the sum is there. Raises the error that has ended it, or StallTimeout."""
        self._until(self._over, timeout)
        return Outcome(True, self._session.size)

    def _until(self, event: threading.Event, timeout: float | None) -> None:
        stall_timeout = self._session.settings.stall_timeout
        limit = stall_timeout + _GRACE if timeout is None else timeout
        deadline = time.monotonic() + limit
        while not event.wait(max(0.0, min(_CHECK, deadline - time.monotonic()))):
            self._session.check()
            if time.monotonic() >= deadline:
                raise self.timeout_error(limit)
        if self._error is not None:
            raise self._error.renew()

    def is_reduced(self) -> bool:
        """Return whether the sum inside the machine has completed, also on the device."""
        return self.reduction is not None and self.reduction.is_completed()

    def timeout_error(self, seconds: float) -> StallTimeout:
        """Return an error that says at which level the sum is stalled."""
        return StallTimeout(
            f"tensor {self.name!r} is not summed after {seconds:g} s: waiting for "
            + ("other machines" if self.is_reduced() else "a worker of this machine"),
            tensor=self.name,
            hint="all ranks must sum the same tensors in the same order: look for a step "
            "that only some of them make; gradsum status shows who is missing",
        )

    def finish(self) -> torch.Tensor:
        """After ``wait``: the tensor that holds the sum."""
        if self._result is not None:
            self._result.wait()  # makes the caller's stream wait, if there is one
            if self.target is not None:  # else other streams may yet read parts of ``whole``
                self._result = None
                with torch.inference_mode():
                    self.target.copy_(self.whole[: self._length].view(self.target.shape))
        return self.whole[: self._length] if self.target is None else self.target


class Share:
    """The sink of a part: it has the sum of all machines, and wants the mean over all ranks."""

    average = False  # the service must not divide, since it counts machines

    def __init__(self, sink: TensorSink, ranks: int, exponent: int) -> None:
        """ranks: on each machine. exponent: the part was divided by 2**exponent."""
        self._sink = sink
        self._ranks = ranks
        self._exponent = exponent

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        """Write one piece of the sum of ``members`` machines."""
        self._sink.write(offset, payload, members * self._ranks, exponent + self._exponent)

    def whole(self) -> None:
        """All pieces have arrived."""
        self._sink.whole()
