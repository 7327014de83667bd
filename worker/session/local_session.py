"""A single-rank session that needs no other process, socket or thread.

It validates names, shapes and versions like a networked session, so a script that runs alone also
runs in a job. Operations on CPU tensors complete in ``submit``. Those on device tensors complete in
``wait``, to avoid synchronizing the device early.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np

from gradsum.errors import GradsumError, MismatchError, ProtocolError, StrictError, UsageError
from gradsum.proto.codec import pack
from gradsum.proto.control import Fingerprints
from gradsum.proto.limits import MAX_GATHER
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.plan.policy import BROADCAST, STATE
from gradsum.scheduler.plan.running_values import validate_running_value
from gradsum.scheduler.plan.slicing import UnitMember
from gradsum.scheduler.plan.table import Table, TensorSpec, parse_spec, require_own_spec
from gradsum.settings.table import Settings
from gradsum.tracing.trace import Trace
from gradsum.worker.hang_notes import HangNotes
from gradsum.worker.interfaces import Handle, JobRanks, PackedHandle
from gradsum.worker.protocol.transfers import Outcome, Ready, Sink


class _LocalHandle:
    """The handle of an operation in a single-process job.

    ``write`` passes the result to its sink, after the device event ``ready`` if there is one.
    """

    def __init__(
        self, name: str, outcome: Outcome, write: Callable[[], None], ready: Ready | None
    ) -> None:
        self.name = name
        self._outcome = outcome
        self._write = write
        self._ready = ready
        if ready is None:
            write()

    def done(self) -> bool:
        return self._ready is None or self._ready.done()

    def wait(self, timeout: float | None = None) -> Outcome:
        """Wait for any pending device copy, write the result, and return the outcome."""
        ready, self._ready = self._ready, None
        if ready is not None:
            ready.wait()
            self._write()
        return self._outcome

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Finish the operation and run the callback on the calling thread."""
        self.wait()
        call()


class LocalSession:
    """The session of a process that trains alone, as rank 0 with world size 1."""

    rank = 0
    size = 1
    local_rank = 0
    local_size = 1

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.closed = False
        self.turns: dict[str, int] = {}
        self.notes: dict[str, Any] = {}
        self.hangs = HangNotes()
        self.trace: Trace | None = None
        self._table = Table()
        self._versions: dict[int, int] = {}
        self._values: dict[int, np.ndarray[Any, Any]] = {}  # running values
        self._firings: dict[str, dict[int, int]] = {}
        self._groups = 0
        self._bytes = 0
        self._since = time.monotonic()
        self._process = os.getpid()
        self._failure: StrictError | None = None

    alone = True
    has_coordinator = False
    pack_bytes = 0
    layout = None
    sharing = relayed = deterministic = False
    keeps_sparse = False
    group_obstacle = ""
    elastic = False
    ranks = (0,)
    welcome = None
    departed: frozenset[int] = frozenset()
    is_cut_off = False
    has_overslept = False
    drain = None
    routes = None

    @property
    def failure(self) -> GradsumError | None:
        return self._failure

    def read_plan(self) -> tuple[PlanMessage, Table]:
        raise UsageError("a process that trains alone has no plan", hint="use gradsum launch")

    def buffer(self, nbytes: int) -> memoryview:
        return memoryview(bytearray(nbytes))

    def transports(self) -> dict[int, str]:
        return {}

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        self.check()
        for spec in specs:
            require_own_spec(spec)
        keys = []
        for spec in specs:
            key = self._table.key(parse_spec(spec).name)
            validate_running_value(spec, None, 1)
            if key is None:
                key = self._table.append(spec)
                self._versions[key] = spec.first - 1
            elif self._table[key] != spec:
                old = self._table[key].describe()
                raise MismatchError(
                    f"tensor name {spec.name!r} is already registered as {old}, not "
                    f"{spec.describe()}",
                    tensor=spec.name,
                )
            keys.append(key)
        return keys

    def submit(
        self,
        key: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        """Return a handle for a single-rank sum, which writes ``source`` to the output ``sink``.

        For a tensor that accumulates across calls, the new total is written instead.
        """
        self.check()
        spec = self._table[key]
        if version != self._versions[key] + 1:
            raise ProtocolError(
                f"version {version} of {spec.name!r} was pushed out of order, expected version "
                f"{self._versions[key] + 1}",
                tensor=spec.name,
            )
        self._versions[key] = version
        if spec.policy.op == STATE and source is not None:
            if ready is not None:  # additions keep their order
                ready.wait()
            source, ready = self._add(key, spec.wire, source), None

        def write() -> None:
            if source is not None and sink is not None and spec.policy.kind != BROADCAST:
                sink.write(0, source, 1, 0)
                sink.mark_complete()

        self._bytes += 0 if source is None else spec.nbytes
        return _LocalHandle(spec.name, Outcome(source is not None, 1), write, ready)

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
        raise ProtocolError("a process that trains alone has no packed units")

    def _add(self, key: int, wire: str, source: memoryview) -> memoryview:
        """Add ``source`` to a total that is kept across calls, and return the new total."""
        pushed = np.frombuffer(source, wire) if source.nbytes else np.empty(0, wire)
        with np.errstate(all="ignore"):
            self._values[key] = pushed + self._values.get(key, 0)
        return self._values[key].view(np.uint8).data

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        """Return ``{0: value}``, enforcing the same size limit as a networked gather."""
        self.check()
        if len(pack(value)) > MAX_GATHER:
            raise UsageError(
                f"the value for gather {tag!r} is too large: more than {MAX_GATHER} bytes"
            )
        return {0: value}

    def gather_async(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        values = self.gather(tag, value)
        return lambda limit: values

    def barrier(self) -> None:
        self.check()

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        self._firings[group] = dict(counts)

    def report_fingerprints(self, message: Fingerprints) -> None:
        """Do nothing, since there are no replicas to compare."""

    def firings(self, group: str) -> dict[int, int] | None:
        return self._firings.get(group)

    def mark_active(self) -> None:
        """Do nothing, since nobody watches for stalls."""

    def mark_step(self, *, call: bool = False) -> None:
        """Only check that the session is open, since a local session never changes plans."""
        self.check()

    def loop(self) -> None:
        """Only check that the session is open, since no rank can join a local session."""
        self.check()

    pass_fence_point = enter = loop
    outside = False
    places = 1
    min_workers = 0
    solo: Callable[[str], None] | None = None
    node_size = 0

    def declare_node(self, size: int) -> None:
        pass

    def declare_timeout(self, seconds: float) -> None:
        pass

    def declare_newcomer(self, is_new: bool) -> None:
        pass

    def wait_for_end(self) -> None:
        pass

    @property
    def roster(self) -> JobRanks:
        return JobRanks(0, self.ranks, ())

    def begun(self, key: int) -> int:
        return 0

    @property
    def joined(self) -> bool:
        return False

    def counters(self) -> dict[str, int]:
        return {}

    def raise_counters(self, theirs: dict[str, int]) -> None:
        """Do nothing, since there are no counters."""

    def refuse_sums(self, obstacle: str) -> None:
        """Do nothing, since the only rank can always sum."""

    def reopen(self) -> bool:
        return True

    def join(self) -> int:
        self.check()
        return 0

    def find_wait(self, threads: Sequence[int]) -> None:
        """Return None, since there is no other rank to wait for."""

    def owes(self, need: tuple[Any, ...]) -> bool:
        return False

    def next_group(self, kind: str = "opt") -> str:
        self._groups += 1
        return f"{kind}{self._groups - 1}"

    def speed(self) -> tuple[int, float]:
        now = time.monotonic()
        rate = self._bytes / 1e6 / max(now - self._since, 1e-9)
        self._bytes, self._since = 0, now
        return time.time_ns() // 1_000_000, rate

    def abort(self, message: str) -> None:
        """Do nothing, since there are no other ranks to notify of a failure."""

    def abandon_sums(
        self, prefixes: tuple[str, ...], error: GradsumError, *, were_steps: bool
    ) -> None:
        """Do nothing, since the sums of a single rank wait for no other."""

    def submit_together(self) -> AbstractContextManager[None]:
        return nullcontext()

    def excuse_lost_pushes(self, key: int) -> None:
        """Do nothing, since no push is lost without a server."""

    def fail(self, error: GradsumError) -> None:
        """Keep a StrictError for the next call. A single rank cannot disagree with others."""
        if isinstance(error, StrictError):
            self._failure = error

    def close(self) -> None:
        self.closed = True

    def check(self) -> None:
        if self.closed:
            raise UsageError(
                "gradsum has been shut down: the session is closed",
                hint="call gradsum.init() again",
            )
        if self._failure is not None:
            raise self._failure.renew()
        if os.getpid() != self._process:
            raise UsageError(
                "this process was forked after gradsum.init()",
                hint="call init() in the child, or use the spawn start method",
            )
