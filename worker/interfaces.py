"""The interfaces of a session and its handles, as protocol classes without code.

The networked session, the session of a process that trains alone, and the tests' in-process cluster
implement them. Code above the session does not distinguish between these.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from gradsum.errors import GradsumError
from gradsum.proto.control import Fingerprints, Welcome
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.plan.slicing import Layout, UnitMember
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.settings.table import Settings
from gradsum.tracing.trace import Trace
from gradsum.worker.hang_notes import HangNotes
from gradsum.worker.protocol.transfers import Outcome, Ready, Sink

if TYPE_CHECKING:
    import torch

IO_THREAD: Final = "gradsum-io"
"""Name of the thread that owns the worker's sockets, writes sums and polls device events."""

COMPLETION_THREAD: Final = "gradsum-completion"
"""Name of the thread that decodes sums, starts their copies to devices and runs callbacks."""


class JobRanks(NamedTuple):
    """The job's membership: the last fence's number, all ranks, and those that joined at it."""

    fence: int
    ranks: tuple[int, ...]
    joined: tuple[int, ...]


class Drain(Protocol):
    """How a preemption ends the training loop.

    Attributes:
        is_last: Whether all ranks have stopped at the last fence point. They can still save.
        saves: Whether the loop saves in that case.
        is_accumulating: Whether a checkpoint at this fence point would lack some gradients.
    """

    is_last: bool
    saves: bool
    is_accumulating: bool

    @property
    def is_short(self) -> bool:
        """Whether the job had fewer workers than its minimum at the last fence."""

    def stop_saving(self) -> None:
        """Clear ``saves``, and run the script's SIGTERM handler if it has waited for a save."""

    def end_loop(self, *, is_complete: bool = False) -> None:
        """Note that the loop is over, and whether it has run all its steps, and stop saving."""

    def exit(self) -> None:
        """Raise SystemExit with code 0, or PeerLost if only the coordinator was preempted."""


class Routes(Protocol):
    """Requests for whether a job's relays stand by."""

    def request_direct(self) -> None:
        """Ask for a plan without relays, and wait a few seconds for it."""

    def require_relays(self) -> None:
        """Bring back relays that stand by, and keep them until the job ends."""


class Wait(NamedTuple):
    """A blocked call: its name in errors, the ranks it depends on, and what it needs from them."""

    what: str
    ranks: tuple[int, ...]
    need: tuple[Any, ...]


class Handle(Protocol):
    """A handle to an asynchronous sum or broadcast of one tensor."""

    @property
    def name(self) -> str:
        """The tensor's name."""

    def done(self) -> bool:
        """Return whether the operation has completed or failed."""

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the operation completes.

        Raise its error if it failed, or StallTimeout after ``timeout`` seconds.
        """

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Register a callback to run on a background thread when the operation completes or fails.

        If it already has, the callback runs immediately. It must not raise or block, since that
        thread serves all tensors. The operation fails after ``stall_timeout`` seconds.
        """


class PackedHandle(Handle, Protocol):
    """A handle to an asynchronous sum of several tensors that share a buffer."""

    @property
    def summed(self) -> int:
        """A bitmask, valid after ``wait``: bit i is set if any rank pushed tensor i (V5)."""


class Result(Protocol):
    """The destination of a sum, which provides the output tensor."""

    def finish(self) -> torch.Tensor:
        """Return the tensor that holds the sum or mean. Call it after the handle is done."""


class Session(Protocol):
    """This process's membership of a job.

    Methods can be called from any thread of the process that opened it.
    """

    alone: bool
    """Whether this is a single-process job, in which the sum of a tensor is the tensor itself."""
    has_coordinator: bool
    """Whether a coordinator follows this rank's steps and compares its replicas."""
    local_rank: int
    local_size: int
    settings: Settings
    turns: dict[str, int]
    """The number of gather calls per tag, used to match calls across ranks."""
    trace: Trace | None
    """Where spans are recorded; None unless the setting ``trace`` is on."""
    solo: Callable[[str], None] | None
    """Checks each collective while a new rank runs code that the others have already passed."""
    keeps_sparse: bool
    """Whether some gradients of this job are summed as rows, with ``sparse_gradients``."""
    notes: dict[str, Any]
    """Information that this rank reports to ``gradsum status``, by topic."""
    hangs: HangNotes
    """Takes the waits that only this rank sees, and says where the awaited ranks are."""

    @property
    def rank(self) -> int:
        """This process's rank, assigned by the coordinator."""

    @property
    def closed(self) -> bool:
        """Whether this process has left the job or is leaving it."""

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
        """The size in bytes below which tensors may share a buffer. It is equal on all ranks."""

    @property
    def sharing(self) -> bool:
        """Whether servers on this host read this process's memory."""

    @property
    def relayed(self) -> bool:
        """Whether this machine's ranks send to a relay, a local process that sums them first."""

    @property
    def deterministic(self) -> bool:
        """Whether the job adds in a fixed order."""

    @property
    def group_obstacle(self) -> str:
        """What the user must do before this job accepts ``GRADSUM_LOCAL=group``, or ""."""

    @property
    def welcome(self) -> Welcome | None:
        """The terms on which the coordinator has accepted this rank, or None without one."""

    @property
    def departed(self) -> frozenset[int]:
        """The ranks that have left the job gracefully."""

    @property
    def failure(self) -> GradsumError | None:
        """The error that has ended the job for this rank, or None. ``check`` raises it."""

    @property
    def is_cut_off(self) -> bool:
        """Whether calls to the coordinator now time out."""

    @property
    def has_overslept(self) -> bool:
        """Whether this process has just woken from a pause in which it may have been evicted."""

    @property
    def drain(self) -> Drain | None:
        """How a preemption ends the training loop, or None without a coordinator."""

    @property
    def routes(self) -> Routes | None:
        """The requests for whether the job's relays stand by, or None without a coordinator."""

    def read_plan(self) -> tuple[PlanMessage, Table]:
        """Return the current plan, with the job's servers also behind a relay, and its tensors.

        Raise UsageError if this rank trains alone, or has not been admitted yet.
        """

    def buffer(self, nbytes: int) -> memoryview:
        """Allocate memory for tensors to push, shared with servers on this host if possible."""

    def transports(self) -> dict[int, str]:
        """Return the transport to each server: "shm", "tcp", or "pending" before a handshake."""

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        """Register tensors with the coordinator and return their integer keys (I1).

        Args:
            specs: The name, shape, dtype and policy of each tensor.
            group: If not empty, all ranks must register the same names in this group.
            pool: The name of the tensors' memory pool, if any, and the bytes to reserve for it.
        """

    def submit(
        self,
        key: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        """Start an asynchronous sum or broadcast of a tensor and return its handle.

        Args:
            key: The tensor's key from ``register``.
            version: The sequence number of this operation on the tensor.
            source: The bytes to push, which must stay valid until the handle is done. None if this
                rank contributes nothing (ABSENT) or receives a broadcast.
            sink: Receives the sum. It may overwrite ``source``, since each slice of the sum arrives
                only after the server has added that slice.
            priority: Lower values are sent first.
            ready: The event to wait for if ``source`` is still being copied from a device.
        """

    @property
    def layout(self) -> Layout | None:
        """How the current plan packs and slices tensors, or None.

        Repacking creates a new object.
        """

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
        """Submit several tensors that share a buffer.

        This is fastest if ``layout`` packs them the same way.

        ``tensors`` gives their offsets in ``source`` and in the sink. Bit i of ``pushed`` is set if
        this rank contributes tensor i; otherwise its bytes must be zero. See ``submit``.
        """

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        """Collect a value from every rank: msgpack types, at most 64 KiB."""

    def gather_async(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        """Start a ``gather`` and return a function that takes a timeout and waits for the result.

        The function can be called again after a StallTimeout.
        """

    def barrier(self) -> None:
        """Block until all ranks have reached the barrier."""

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        """Report how often each gradient hook fired in an optimizer's first step (V4, E8).

        ``order`` has the tensor keys in the order of their last firing.
        """

    def report_fingerprints(self, message: Fingerprints) -> None:
        """Send fingerprints to the coordinator. This neither waits nor raises."""

    def firings(self, group: str) -> dict[int, int] | None:
        """Return all ranks' merged hook calls per step by key, or None until all have reported."""

    def mark_active(self) -> None:
        """Keep this rank from being shown as stalled, after a call that needs no server."""

    def mark_step(self, *, call: bool = False) -> None:
        """Mark the end of a step as a point where the job may switch plans (E1).

        With ``call``, mark a blocking collective instead, for programs without optimizer steps.
        After ``loop``, only ``pass_fence_point`` marks such points.
        """

    def loop(self) -> None:
        """Restrict plan changes and the admission of new ranks to calls of ``pass_fence_point``."""

    def pass_fence_point(self) -> None:
        """Mark a point in the training loop where the plan may change, and block while it does."""

    @property
    def roster(self) -> JobRanks:
        """The job's membership as of the last scheduled plan change."""

    @property
    def outside(self) -> bool:
        """Whether this rank waits for admission to a running job."""

    @property
    def min_workers(self) -> int:
        """The fewest workers with which an elastic job continues; 0 in any other job."""

    @property
    def places(self) -> int:
        """The largest number of workers that the job can have."""

    @property
    def node_size(self) -> int:
        """The ranks of each node of the running job that this rank has come to, or 0 (E11)."""

    def declare_node(self, size: int) -> None:
        """Tell the coordinator that this rank shares the fate of a block of ``size`` ranks."""

    def declare_timeout(self, seconds: float) -> None:
        """Tell the coordinator a timeout of the script. The longest one counts."""

    def declare_newcomer(self, is_new: bool) -> None:
        """Tell the coordinator whether this rank is in its first step after joining."""

    def wait_for_end(self) -> GradsumError | None:
        """Block a background thread until this rank's job ends, and return its error, if any."""

    def enter(self) -> None:
        """Block until this rank is admitted to the running job, between two of its steps."""

    def begun(self, key: int) -> int:
        """Return how many times a tensor had been summed or broadcast when this rank joined."""

    @property
    def joined(self) -> bool:
        """Whether this rank has called ``join`` and contributes to no sums."""

    def counters(self) -> dict[str, int]:
        """Return the counts of steps and gathers, by which ranks match their calls."""

    def raise_counters(self, theirs: dict[str, int]) -> None:
        """Raise each of ``counters`` to another rank's value, if that is higher."""

    def refuse_sums(self, obstacle: str) -> None:
        """Record the feature because of which this rank cannot sum after ``join``."""

    def reopen(self) -> bool:
        """Resume sums after ``join``, together with all ranks. Return False if that is refused."""

    def join(self) -> int:
        """Mark this rank's data as exhausted, wait for all ranks, and return the last one (E7)."""

    def find_wait(self, threads: Sequence[int]) -> Wait | None:
        """Return the sum, broadcast, gather or join in which one of these threads is blocked."""

    def owes(self, need: tuple[Any, ...]) -> bool:
        """Return whether this rank has yet to make the call that another rank's Wait needs."""

    def next_group(self, kind: str = "opt") -> str:
        """Return a name for the next optimizer or model of this kind, in creation order."""

    def speed(self) -> tuple[int, float]:
        """Return the Unix time in ms and the push rate in MB/s since the previous call."""

    def abort(self, message: str) -> None:
        """Report to the job that this rank has failed."""

    def abandon_sums(
        self, prefixes: tuple[str, ...], error: GradsumError, *, were_steps: bool
    ) -> None:
        """Fail the pending and later sums whose names have one of these prefixes.

        The job goes on. Once this returns, nothing more is pushed or written for those sums.
        If they ``were_steps``, ranks may have passed different numbers of fence points.
        """

    def submit_together(self) -> AbstractContextManager[None]:
        """Return a context whose sums share their messages. It must not wait for any of them."""

    def excuse_lost_pushes(self, key: int) -> None:
        """Do not report that a running value has lost the last pushes of a departed rank (R6)."""

    def fail(self, error: GradsumError) -> None:
        """Fail the job with ``error``, which is also raised in waiting threads."""

    def close(self) -> None:
        """Leave the job gracefully (E6)."""

    def check(self) -> None:
        """Raise the error that has ended the session; UsageError if it was closed or forked."""
