"""Handles: what the training thread waits on. Settled once; later attempts change nothing."""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from gradsum.errors import GradsumError, StallTimeout
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.rounds import Op, Outcome


class Future:
    """The result of one request, handed from the I/O thread to a waiting thread."""

    __slots__ = ("_done", "awaited", "error", "value", "what")

    def __init__(self, what: str) -> None:
        self.what = what
        self.awaited = ""  # what the coordinator last said of whom it waits for
        self.value: Any = None
        self.error: GradsumError | None = None
        self._done = threading.Event()

    def resolve(self, value: Any) -> None:
        """Settle with a value, unless it is settled."""
        if self._done.is_set():
            return
        self.value = value
        self._done.set()

    def reject(self, error: GradsumError) -> None:
        """Settle with an error, unless it is settled."""
        if self._done.is_set():
            return
        self.error = error
        self._done.set()

    def done(self) -> bool:
        """Whether it is settled."""
        return self._done.is_set()

    def wait(self, timeout: float) -> Any:
        """The value. Raises the error that ended it, or StallTimeout after ``timeout`` seconds."""
        if not self._done.wait(timeout):
            raise StallTimeout(
                f"{self.what}: not done in {timeout:g} s" + (self.awaited and f"; {self.awaited}"),
                peer=self.awaited or None,
                hint="all ranks must do the same; see gradsum status",
            )
        if self.error is not None:
            raise self.error.renew()
        return self.value


class WaitTimer:
    """Seconds that training threads have waited for sums, all together."""

    __slots__ = ("clock", "seconds")

    def __init__(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        self.clock = clock
        self.seconds = 0.0


NULL_TIMER: Final = WaitTimer()


class Handle:
    """A submitted tensor on its way. A bare lock is its event: thousands are made in a step."""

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
        """waited: counts the time for which ``wait`` blocks."""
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
    def summed(self) -> int:
        """After ``wait``: a bit for each tensor of the operation that any rank has pushed."""
        return self.op.summed if isinstance(self.op, PackedOp) else int(self.op.present)

    def finish(self, error: GradsumError | None = None) -> None:
        """Settle, unless it is settled; called by the I/O thread or after its end."""
        if self._done:
            return
        self._error = error
        self._done = True
        self._wake_waiters()
        if self._callbacks:
            self._run_callbacks()

    def tell(self, call: Callable[[], None]) -> None:
        """Have ``call()`` run once it is settled: by the thread that settles it, or now. Such a
        handle is ended by the I/O thread after its timeout, since nobody waits on it here."""
        self._callbacks = deque([call])
        if self._done:
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        """Both threads may come here; a deque hands each call to one of them."""
        while self._callbacks:
            with contextlib.suppress(IndexError):
                self._callbacks.popleft()()

    def overdue(self, now: float) -> GradsumError | None:
        """The error that ends it if it is to tell somebody and its time is over."""
        late = self._callbacks is not None and now - self.op.since > self._timeout
        return self._timeout_error(self._timeout) if late else None

    def _timeout_error(self, limit: float) -> StallTimeout:
        if self.op.unseeded:
            return StallTimeout(
                f"the running value {self.op.name!r} has no start after {limit:g} s: "
                f"{describe_missing(self.op)}",
                tensor=self.op.name,
                peer=describe_missing(self.op).removeprefix("waiting for "),
                hint="the first push of its root starts it: see that this rank comes to it, or "
                "raise stall_timeout",
            )
        op = next(iter(self.op.parts), self.op) if isinstance(self.op, PackedOp) else self.op
        return StallTimeout(
            f"tensor {op.name!r} version {op.version} is not complete after "
            f"{limit:g} s: {describe_missing(op)}",
            tensor=op.name,
            hint="all ranks must push the same tensors equally often: look for a call that only "
            "some of them make, as under `if rank() == 0:`, or make with another dtype or shape; "
            "where one needs longer, raise stall_timeout, or the timeout of the process group",
        )

    def _wake_waiters(self) -> None:
        try:
            self._open.release()
        except RuntimeError:  # open already: two threads ended it at once
            return

    def done(self) -> bool:
        """Whether the result is there, or an error."""
        return self._done

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the sum is in.

        Raises what ended the round, or StallTimeout after ``timeout`` seconds (default: the
        setting stall_timeout), naming the tensor and the ranks that are missing.
        """
        limit = self._timeout if timeout is None else timeout
        if not self._done:
            waited = self._waited
            since = waited.clock()
            ended = self._open.acquire(timeout=min(limit, threading.TIMEOUT_MAX))
            waited.seconds += waited.clock() - since
            if not ended:
                raise self._timeout_error(limit)
            self._wake_waiters()
        if self._error is not None:
            raise self._error.renew()
        return self.op.outcome


def describe_missing(op: Op) -> str:
    """Who an operation waits for, as far as the servers have said."""
    if op.missing is None:
        return "no server has said yet who is missing"
    if not op.missing:
        return "no rank has pushed it yet"
    return "waiting for " + ", ".join(f"rank {rank}" for rank in op.missing)
