"""N ranks in one process: sessions that sum by the simplest possible code, in rank order.

Ranks run as threads. A round's sum is made by the thread that brings the last contribution, cut in
small pieces, and handed to the sinks at once, or as late as possible: in the waiter (``late``).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch

from gradsum.config import load
from gradsum.errors import GradsumError, MismatchError, PeerLost, StallTimeout, UsageError
from gradsum.proto.dtypes import HALVES, size_of
from gradsum.scheduler.plan.policy import BROADCAST
from gradsum.scheduler.plan.slicing import Layout
from gradsum.scheduler.plan.table import Table, TensorSpec, parse_spec
from gradsum.settings.table import Settings
from gradsum.worker.calls.client import Client
from gradsum.worker.exchange.exchange import Exchange
from gradsum.worker.hang_notes import HangNotes
from gradsum.worker.interfaces import JobRanks
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.transfers import Outcome, Ready, Sink

LIMIT = 280.0  # seconds; some ranks run torch.compile, also on a busy machine
PIECE = 64


class NaiveHandle:
    def __init__(self, cluster: NaiveCluster, name: str) -> None:
        self.name = name
        self.cluster = cluster
        self.outcome: Outcome | None = None
        self.pending: Callable[[], None] | None = None
        self.calls: list[Callable[[], None]] = []

    def add_done_callback(self, call: Callable[[], None]) -> None:
        with self.cluster.changed:
            if self.outcome is None:
                self.calls.append(call)
                return
        self.wait()
        call()

    def done(self) -> bool:
        return self.outcome is not None and self.pending is None

    def wait(self, timeout: float | None = None) -> Outcome:
        limit = LIMIT if timeout is None else timeout
        self.cluster.await_(lambda: self.outcome is not None, f"sum of {self.name!r}", limit)
        with self.cluster.changed:
            late, self.pending = self.pending, None
            if late is not None:
                late()
        assert self.outcome is not None
        return self.outcome


class NaivePackedHandle:
    def __init__(self, op, handles):
        self.name, self.op, self.handles = op.name, op, handles

    def done(self):
        return all(handle.done() for handle in self.handles.values())

    def wait(self, timeout=None):
        for part in self.op.parts[:]:
            part.present, part.members = self.handles[part].wait(timeout)
            if part.merge_outcome() and self.op.present:
                self.op.sink.mark_complete()
        self.summed = self.op.summed
        return self.op.outcome


class _Part:
    def __init__(self, source: memoryview | None, sink: Sink | None, handle: NaiveHandle) -> None:
        self.source, self.sink, self.handle = source, sink, handle


class NaiveCluster:
    def __init__(self, size: int, *, late: bool = False, **settings: Any) -> None:
        self.size = size
        self.late = late
        self.settings: Settings = load(settings, {})
        self.changed = threading.Condition(threading.RLock())
        self.table = Table()
        self.failure: BaseException | None = None
        self.rounds: dict[tuple[int, int], dict[int, _Part]] = {}
        self.complete: set[tuple[int, int]] = set()
        self.pushes: dict[str, int] = {}
        self.handed: list[tuple[int, str, int, int]] = []  # (rank, name, version, priority)
        self.meetings: dict[Any, dict[int, Any]] = {}
        self.reports: dict[str, dict[int, dict[int, int]]] = {}
        self.joined: list[int] = []
        self.last_version: dict[int, int] = {}

    def run[T](self, work: Callable[[Client], T]) -> list[T]:
        """``work(client)`` on every rank; the results, or the first error."""
        results: dict[int, T] = {}

        def rank_main(client: Client) -> None:
            try:
                results[client.session.rank] = work(client)
            except BaseException as error:
                with self.changed:
                    self.failure = self.failure or error
                    self.changed.notify_all()
            if exchange := client.features.find(Exchange):
                exchange.close()

        threads = [
            threading.Thread(target=rank_main, args=(Client(NaiveSession(self, rank)),))
            for rank in range(self.size)
        ]
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + LIMIT + 5
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            assert not thread.is_alive(), "a rank hangs"
        if self.failure is not None:
            raise self.failure
        return [results[rank] for rank in range(self.size)]

    def await_(self, ready: Callable[[], bool], what: str, limit: float = LIMIT) -> None:
        with self.changed:
            if not self.changed.wait_for(lambda: ready() or self.failure is not None, limit):
                raise StallTimeout(f"{what}: nothing for {limit} s")
            if not ready():
                raise PeerLost(f"another rank failed: {self.failure!r}")

    def meet(self, tag: Any, rank: int, value: Any) -> dict[int, Any]:
        """Every rank's value."""
        return self.ask(tag, rank, value)(LIMIT)

    def ask(self, tag: Any, rank: int, value: Any) -> Callable[[float], dict[int, Any]]:
        """Every rank's value, for who waits so long."""
        with self.changed:
            found = self.meetings.setdefault(tag, {})
            found[rank] = value
            self.changed.notify_all()

        def answer(limit: float) -> dict[int, Any]:
            self.await_(lambda: len(found) == self.size, f"meeting {tag}", limit)
            return found

        return answer

    def settle(self, key: int, version: int) -> None:
        """Sum the round if all have contributed (the caller holds the lock)."""
        spec = self.table[key]
        parts = self.rounds[key, version]
        gone = {r: _Part(None, None, NaiveHandle(self, spec.name)) for r in self.joined}
        everybody = parts if spec.policy.kind == BROADCAST else gone | parts
        size = len(spec.policy.ranks) or self.size
        if len(everybody) < size or (key, version) in self.complete:
            return
        self.complete.add((key, version))
        given = [bytes(p.source) for _, p in sorted(everybody.items()) if p.source is not None]
        mean = all(part.sink is None or part.sink.average for part in parts.values())
        with torch.device("cpu"):  # servers do not know the caller's default device
            total, exponent, divisor = _sum(spec, given, size, mean)
        for part in parts.values():
            self._deliver(part, total, exponent, divisor, bool(given))
        self.changed.notify_all()

    def _deliver(
        self, part: _Part, total: bytes, exponent: int, divisor: int, present: bool
    ) -> None:
        def write() -> None:
            if part.sink is not None and present:
                for start in range(0, max(len(total), 1), PIECE):
                    piece = memoryview(total)[start : start + PIECE]
                    part.sink.write(start, piece, divisor, exponent)
                part.sink.mark_complete()

        part.handle.outcome = Outcome(present, self.size)
        if self.late:
            part.handle.pending = write
        else:
            write()
        for call in part.handle.calls:
            part.handle.wait()
            call()


class NaiveSession:
    has_coordinator = False
    welcome = None
    departed: frozenset[int] = frozenset()
    failure = None
    is_cut_off = False
    has_overslept = False
    drain = None
    routes = None

    def __init__(self, cluster: NaiveCluster, rank: int) -> None:
        self.cluster = cluster
        self.rank = rank
        self.size = cluster.size
        self.ranks = tuple(range(cluster.size))
        self.elastic = False
        self.alone = False
        self.local_rank, self.local_size = rank, cluster.size
        self.settings = cluster.settings
        self.closed = self.joined = False
        self.handles: list[NaiveHandle] = []
        self.steps = 0
        self.pack_bytes = cluster.settings.pack_bytes
        self.sharing = self.relayed = self.deterministic = False
        self.group_obstacle = ""
        self.notes: dict[str, Any] = {}
        self.hangs = HangNotes()
        self.trace: Any = None
        self.layout: Layout | None = None
        self.packed_ops = 0
        self.taken: list[memoryview] = []
        self._versions: dict[int, int] = {}
        self.turns: dict[str, int] = {}
        self._groups = 0

    def buffer(self, nbytes: int) -> memoryview:
        self.taken.append(memoryview(bytearray(nbytes)))
        return self.taken[-1]

    def transports(self) -> dict[int, str]:
        return {}

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        cluster = self.cluster
        for spec in specs:
            parse_spec(spec)
        if group:
            seen = cluster.meet(("set", group), self.rank, sorted(s.name for s in specs))
            if any(names != seen[0] for names in seen.values()):
                raise MismatchError(f"sets differ: {seen}")
        keys = []
        with cluster.changed:
            for spec in specs:
                key = cluster.table.key(spec.name)
                if key is None:
                    key = cluster.table.append(spec)
                if cluster.table[key] != spec:
                    sides = f"{cluster.table[key].describe()} and {spec.describe()}"
                    raise MismatchError(f"{spec.name!r}: {sides}", tensor=spec.name)
                self._versions.setdefault(key, spec.first - 1)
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
    ) -> NaiveHandle:
        cluster, spec = self.cluster, self.cluster.table[key]
        assert version == self._versions[key] + 1, f"{spec.name}: {version} is out of order"
        self._versions[key] = version
        handle = NaiveHandle(cluster, spec.name)
        self.handles.append(handle)
        if ready is not None:
            ready.wait()
        with cluster.changed:
            if source is not None:
                assert source.format == "B" and source.nbytes == spec.nbytes, spec.name
                cluster.pushes[spec.name] = cluster.pushes.get(spec.name, 0) + 1
            cluster.handed.append((self.rank, spec.name, version, priority))
            parts = cluster.rounds.setdefault((key, version), {})
            parts[self.rank] = _Part(source, sink, handle)
            cluster.settle(key, version)
        return handle

    def pack(self, pack_bytes):
        """Pack all registered tensors from now on, as a fence does."""
        with self.cluster.changed:
            table = self.cluster.table
            self.layout = Layout(
                table,
                slice_bytes=PIECE,
                weights=(1.0,),
                pack_bytes=pack_bytes,
                packing=tuple(reversed(range(len(table)))),
                packed=len(table),
            )

    def submit_packed(self, tensors, pushed, version, source, sink, priority=0, ready=None):
        table = self.cluster.table
        op = PackedOp(tensors, pushed, table[tensors[0].key].name, version, source, sink, priority)
        self.packed_ops += 1
        if ready is not None:
            ready.wait()
        for index, (_, offset, length) in enumerate(tensors):
            assert pushed >> index & 1 or not source or not any(source[offset : offset + length])
        parts = op.split(table)
        return NaivePackedHandle(
            op, {p: self.submit(p.key, version, p.source, p.sink, priority) for p in parts}
        )

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        return self.gather_async(tag, value)(LIMIT)

    def gather_async(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        turn = self.turns[tag] = self.turns.get(tag, 0) + 1
        return self.cluster.ask((tag, turn), self.rank, value)

    def barrier(self) -> None:
        self.gather("barrier", None)

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        self.cluster.reports.setdefault(group, {})[self.rank] = dict(counts)

    def read_plan(self):
        raise UsageError("a naive cluster has no plan")

    def mark_active(self) -> None:
        pass

    def firings(self, group: str) -> dict[int, int] | None:
        reports = self.cluster.reports.get(group, {})
        if len(reports) < self.size:
            return None
        keys = {key for counts in reports.values() for key in counts}
        return {key: max(c.get(key, 0) for c in reports.values()) for key in keys}

    def mark_step(self, *, call: bool = False) -> None:
        self.steps += not call

    pass_fence_point = mark_step
    outside = False
    node_size = min_workers = 0
    solo = None

    @property
    def places(self):
        return self.size

    def declare_node(self, size):
        pass

    def declare_timeout(self, seconds):
        pass

    def declare_newcomer(self, is_new):
        pass

    def loop(self) -> None:
        """Nobody comes to these jobs."""

    enter = loop

    @property
    def roster(self) -> JobRanks:
        return JobRanks(0, self.ranks, ())

    def begun(self, key: int) -> int:
        return 0

    def join(self) -> int:
        cluster, self.joined = self.cluster, True
        with cluster.changed:
            cluster.joined.append(self.rank)
            for key, version in list(cluster.rounds):
                cluster.settle(key, version)
            cluster.changed.notify_all()
        cluster.await_(lambda: len(cluster.joined) == cluster.size, "join")
        return cluster.joined[-1]

    def counters(self):
        return {}

    def raise_counters(self, theirs):
        pass

    def refuse_sums(self, obstacle):
        pass

    def reopen(self):
        return False  # this cluster has no sums after join(); the scenarios test those

    def find_wait(self, threads):
        return None

    def owes(self, need):
        return False

    def next_group(self, kind: str = "opt") -> str:
        self._groups += 1
        return f"{kind}{self._groups - 1}"

    def speed(self) -> tuple[int, float]:
        return 0, 0.0

    def abort(self, message: str) -> None:
        raise NotImplementedError

    def submit_together(self):
        return nullcontext()

    def excuse_lost_pushes(self, key: int) -> None: ...

    def fail(self, error: GradsumError) -> None:
        with self.cluster.changed:
            self.cluster.failure = self.cluster.failure or error
            self.cluster.changed.notify_all()

    def close(self) -> None:
        self.closed = True

    def check(self) -> None:
        if self.closed:
            raise AssertionError("closed")


def _sum(spec: TensorSpec, given: list[bytes], size: int, mean: bool) -> tuple[bytes, int, int]:
    """The sum in rank order, its exponent, and by what it is still to be divided; half types are
    scaled lest they overflow, integers are divided here lest they wrap around."""
    if not given:
        return b"", 0, size
    if spec.policy.kind == BROADCAST or len(given) == 1 and spec.wire not in HALVES:
        return given[0], 0, size
    if mean and "int" in spec.wire:
        numbers = [np.frombuffer(row, dtype=spec.wire).astype(object) for row in given]
        return (sum(numbers) // size).astype(spec.wire).tobytes(), 0, 1
    if spec.wire not in HALVES:
        rows = [np.frombuffer(row, dtype=spec.wire) for row in given]
        total = rows[0].copy()
        for row in rows[1:]:
            total = total + row
        return total.tobytes(), 0, size
    dtype = getattr(torch, spec.wire)
    wide = torch.zeros(len(given[0]) // size_of(spec.wire))
    for data in given:
        if data:
            wide += torch.frombuffer(bytearray(data), dtype=dtype).float()
    exponent = (size - 1).bit_length()
    half = (wide / 2**exponent).to(dtype)
    return half.view(torch.uint8).numpy().tobytes(), exponent, size


def settled(client: Client) -> bool:
    """Whether no round of this rank is open."""
    session = client.session
    assert isinstance(session, NaiveSession)
    return all(handle.done() for handle in session.handles)
