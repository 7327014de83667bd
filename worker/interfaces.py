"""The interfaces of a session and its handles, as protocol classes without code.

The networked session, the session of a process that trains alone, and the tests' in-process cluster
implement them. Code above the session does not distinguish between these.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from gradsum.errors import GradsumError
from gradsum.scheduler.plan.slicing import Layout, UnitMember
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.settings.table import Settings
from gradsum.tracing.trace import Trace
from gradsum.worker.protocol.rounds import Outcome, Ready, Sink

if TYPE_CHECKING:
    import torch

IO_THREAD: Final = "gradsum-io"
"""The name of the thread that owns the worker's sockets. It runs sinks and looks at devices."""


class Era(NamedTuple):
    """The time since the last fence: the fence's number, the ranks of the job at that point, and
    those of them that joined there."""

    fence: int
    ranks: tuple[int, ...]
    joined: tuple[int, ...]


class Handle(Protocol):
    """One rank's part in one round."""

    @property
    def name(self) -> str:
        """The tensor's name."""

    def done(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the round has ended. Raises the error that ended it, or StallTimeout after
        ``timeout`` seconds."""

    def tell(self, call: Callable[[], None]) -> None:
        """Run ``call()`` as soon as ``wait`` would return at once: on the I/O thread, or now.

        It must not raise, and must not block: the I/O thread serves all tensors. The round ends
        after the setting ``stall_timeout`` at the latest.
        """


class PackedHandle(Handle, Protocol):
    """One rank's part in one round of several tensors."""

    @property
    def summed(self) -> int:
        """After ``wait``: bit i is set if any rank has pushed tensor i (V5)."""


class Result(Protocol):
    """Where a sum arrives."""

    def finish(self) -> torch.Tensor:
        """The tensor that holds the sum or mean. Call it after the handle is done."""


class Session(Protocol):
    """This process's membership of a job. Methods can be called from any thread of the process
    that opened it."""

    alone: bool
    """Whether no other process will ever take part: the sum of a tensor is the tensor itself."""
    local_rank: int
    local_size: int
    settings: Settings
    turns: dict[str, int]
    """How often each gather was called. It matches the calls of different ranks."""
    trace: Trace | None
    """Where spans are recorded; None unless the setting ``trace`` is on."""
    notes: dict[str, Any]
    """What ``gradsum status`` shows of this rank's choices, by subject."""

    @property
    def rank(self) -> int:
        """This process's rank, assigned by the coordinator."""

    @property
    def closed(self) -> bool:
        """Whether this process has left, or is leaving."""

    @property
    def size(self) -> int:
        """Number of workers in the job."""

    @property
    def elastic(self) -> bool:
        """Whether the job can continue after it has lost workers."""

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks in the job, ascending. Ranks that were lost or have left are missing."""

    @property
    def pack_bytes(self) -> int:
        """Tensors smaller than this number of bytes may share a buffer; the same on all ranks."""

    @property
    def sharing(self) -> bool:
        """Whether servers on this host read this process's memory."""

    @property
    def relayed(self) -> bool:
        """Whether the ranks of this machine push to a relay."""

    def buffer(self, nbytes: int) -> memoryview:
        """Writable memory for tensors to push, shared with servers on this host if possible."""

    def transports(self) -> dict[int, str]:
        """The transport to each server: "shm" or "tcp"."""

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        """Register tensors and return their keys (I1). The names of a non-empty group are compared
        between ranks. pool: the name of their pool, if any, and the bytes to reserve for it."""

    def submit(
        self,
        key: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        """Start one round of a tensor.

        source: the bytes to push, valid until the handle is done; None is ABSENT, or the reader of
        a broadcast. sink: receives the sum. It may write to the memory of ``source``, since a piece
        of the sum arrives only after the same piece was counted. priority: smaller is more urgent.
        ready: tells when the bytes are valid, if they are still being copied from a device.
        """

    @property
    def layout(self) -> Layout | None:
        """The units of the plan in force, if there is one. A new packing is a new object."""

    def submit_packed(
        self,
        tensors: tuple[UnitMember, ...],
        pushed: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> PackedHandle:
        """Like ``submit``, for several tensors in one buffer; fastest for a unit of ``layout``.

        tensors: their places in ``source`` and in the sink. pushed: bit i is set unless tensor i is
        ABSENT, in which case its bytes must be zero.
        """

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        """Collect a value from every rank: msgpack types, at most 64 KiB."""

    def gather_async(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        """``gather`` without waiting. Returns a function that waits for the given number of
        seconds; after a StallTimeout it can be called again."""

    def barrier(self) -> None:
        """Wait until all ranks have called it."""

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        """Report window 1: hook firings per key, and the keys ordered by last firing (V4, E8)."""

    def firings(self, group: str) -> dict[int, int] | None:
        """Hook firings per key, merged over all ranks; None until every rank has reported."""

    def mark_step(self, *, call: bool = False) -> None:
        """A fence point (E1), unless the training loop has its own. call: a blocking call of all
        ranks, which counts in programs without steps."""

    def loop(self) -> None:
        """From now on only ``pass_point`` is a fence point. Ranks can join there."""

    def pass_point(self) -> None:
        """The fence point of a training loop that has called ``loop``."""

    @property
    def era(self) -> Era:
        """The ranks since the last fence."""

    @property
    def outside(self) -> bool:
        """Whether this rank waits for admission to a running job."""

    def enter(self) -> None:
        """Join the running job at its next fence; blocks until then."""

    def begun(self, key: int) -> int:
        """Versions of a tensor that had ended when this rank joined a running job."""

    def join(self) -> int:
        """Stop contributing to sums (E7). Returns the last rank that has called it."""

    def next_group(self, kind: str = "opt") -> str:
        """A name for the next optimizer or model of this kind, in creation order."""

    def speed(self) -> tuple[int, float]:
        """Time in ms since the epoch, and the push rate in MB/s since the last call."""

    def abort(self, message: str) -> None:
        """Report to the job that this rank has failed."""

    def fail(self, error: GradsumError) -> None:
        """End the job with this error, also for threads that are waiting."""

    def close(self) -> None:
        """Leave the job in order (E6)."""

    def check(self) -> None:
        """Raise the error that has ended the session; UsageError if it was closed or forked."""
