"""Futures and handles on which training threads wait. Each completes at most once."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from gradsum.errors import GradsumError, StallTimeout
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.transfers import Op, Outcome


class Future:
    """The result of one request, handed from the I/O thread to a waiting thread."""

    __slots__ = ("_done", "awaited", "error", "value", "what")

    def __init__(self, what: str) -> None:
        self.what = what
        self.awaited = ""  # the members that the coordinator last reported as missing
        self.value: Any = None
        self.error: GradsumError | None = None
        self._done = threading.Event()

    def resolve(self, value: Any) -> None:
        """Set the result and wake waiting threads, unless the future is already done."""
        if self._done.is_set():
            return
        self.value = value
        self._done.set()

    def reject(self, error: GradsumError) -> None:
        """Set the error and wake waiting threads, unless the future is already done."""
        if self._done.is_set():
            return
        self.error = error
        self._done.set()

    def done(self) -> bool:
        """Return whether a result or an error has been set."""
        return self._done.is_set()

    def wait(self, timeout: float) -> Any:
        """Wait for the result and return it.

        Raise the request's error if it failed, or StallTimeout after ``timeout`` seconds.
        """
        if not self._done.wait(timeout):
            raise StallTimeout(
                f"{self.what}: not done in {timeout:g} s" + (self.awaited and f"; {self.awaited}"),
                peer=self.awaited or None,
                hint="all ranks must make the same call; see gradsum status",
            )
        if self.error is not None:
            raise self.error.renew()
        return self.value


class WaitTimer:
    """Accumulates the seconds that training threads spend waiting for sums.

    ``deferred`` is the seconds in which sums were pending as futures. PyTorch waits for those, so
    the waiting itself cannot be timed.
    """

    __slots__ = ("_deferred_until", "blocked", "clock", "deferred", "seconds")

    def __init__(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        self.clock = clock
        self.seconds = 0.0
        self.blocked: dict[int, Op | None] = {}  # what each thread is waiting for
        self.deferred = 0.0
        self._deferred_until = 0.0

    def add_deferred(self, since: float) -> None:
        """Count a future that was pending from ``since`` until now. Overlaps count once."""
        now = self.clock()
        self.deferred += max(now - max(since, self._deferred_until), 0.0)
        self._deferred_until = now


NULL_TIMER: Final = WaitTimer()
_FIRST_CALLBACK: Final = threading.RLock()  # most handles never need a queue of callbacks


class Handle:
    """A handle to a pending tensor operation.

    It waits on a plain lock, which is cheaper than an Event, because a step creates thousands of
    handles.
    """

    __slots__ = (
        "__weakref__",
        "_done",
        "_error",
        "_open",
        "_callbacks",
        "_timeout",
        "_waited",
        "op",
    )

    def __init__(self, op: Op, timeout: float, waited: WaitTimer = NULL_TIMER) -> None:
        """Create a pending operation's handle. Seconds blocked on it are added to ``waited``."""
        self.op = op
        self._waited = waited
        self._timeout = timeout
        self._error: GradsumError | None = None
        self._done = False
        self._callbacks: deque[Callable[[], None]] | None = None
        self._open = threading.Lock()
        self._open.acquire()

    @property
    def name(self) -> str:
        """The tensor's name."""
        return self.op.name

    @property
    def timer(self) -> WaitTimer:
        """The timer that counts the waits for this operation."""
        return self._waited

    @property
    def summed(self) -> int:
        """A bitmask, valid after ``wait``: bit i is set if any rank pushed tensor i."""
        if isinstance(self.op, PackedOp):
            return self.op.summed
        return 1 if self.op.present else 0

    def finish(
        self,
        error: GradsumError | None = None,
        defer: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        """Complete the handle, or fail it with ``error``, unless it is already done.

        Its callbacks run on the calling thread, unless ``defer`` hands them to another one.
        """
        if self._done:
            return
        self._error = error
        self._done = True
        self._wake_waiters()
        if self._callbacks and defer is not None:
            defer(self._run_callbacks)
        elif self._callbacks:
            self._run_callbacks()

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Register a completion callback, or run it now if the handle is done.

        The I/O thread then enforces the timeout, since no thread may be waiting.
        """
        with _FIRST_CALLBACK:
            if self._callbacks is None:
                self._callbacks = deque()
        self._callbacks.append(call)
        if self._done:
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        """Run each callback exactly once, even if two threads call this concurrently."""
        while self._callbacks:
            try:
                call = self._callbacks.popleft()
            except IndexError:  # the other thread has taken the last one
                return
            try:
                call()
            except BaseException:
                self._run_callbacks()  # the others may have futures to complete
                raise

    def set_timeout(self, seconds: float) -> None:
        """Replace ``stall_timeout`` for this operation."""
        self._timeout = seconds

    @property
    def deadline(self) -> float:
        """When this operation's timeout ends, counted from its start, in monotonic seconds."""
        return self.op.since + self._timeout

    def overdue(self, now: float) -> GradsumError | None:
        """Return a StallTimeout if this handle has a callback and has timed out, otherwise None."""
        late = self._callbacks is not None and now - self.op.since > self._timeout
        return self._timeout_error(self._timeout) if late else None

    def _timeout_error(self, limit: float) -> StallTimeout:
        if self.op.unseeded:
            return StallTimeout(
                f"the running value {self.op.name!r} is not initialized after {limit:g} s: "
                f"{describe_missing(self.op)}",
                tensor=self.op.name,
                peer=describe_missing(self.op).removeprefix("waiting for "),
                hint="its root rank's first push initializes it: check that the root pushes it, or "
                "raise stall_timeout",
            )
        op = next(iter(self.op.parts), self.op) if isinstance(self.op, PackedOp) else self.op
        return StallTimeout(
            f"tensor {op.name!r} version {op.version} is not complete after "
            f"{limit:g} s: {describe_missing(op)}",
            tensor=op.name,
            hint="all ranks must push the same tensors equally often: look for a call that only "
            "some of them make, as under `if rank() == 0:`, or make with another dtype or shape; "
            "if a rank is just slow, raise stall_timeout or the timeout of the process group",
        )

    def _wake_waiters(self) -> None:
        try:
            self._open.release()
        except RuntimeError:  # another thread released it concurrently
            return

    def done(self) -> bool:
        """Return whether the operation has completed or failed."""
        return self._done

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the sum has arrived.

        Raises the operation's error, or StallTimeout after ``timeout`` seconds (default: the
        setting ``stall_timeout``), naming the tensor and the missing ranks.
        """
        limit = self._timeout if timeout is None else timeout
        if not self._done:
            waited = self._waited
            since, thread = waited.clock(), threading.get_ident()
            waited.blocked[thread] = self.op
            try:
                ended = self._open.acquire(timeout=min(limit, threading.TIMEOUT_MAX))
            finally:
                waited.blocked[thread] = None
            waited.seconds += waited.clock() - since
            if not ended:
                raise self._timeout_error(limit)
            self._wake_waiters()
        if self._error is not None:
            raise self._error.renew()
        return self.op.outcome


def describe_missing(op: Op) -> str:
    """Describe which ranks an operation is waiting for, as last reported by the servers."""
    if op.missing is None:
        return "no server has reported the missing ranks yet"
    if not op.missing:
        return "no rank has pushed it yet"
    return "waiting for " + ", ".join(f"rank {rank}" for rank in op.missing)
