"""Jobs with running values: what ranks add to them, and what every answer must hold (R1 to R3).

A rank's push v of a running value is the number 2**(v - 1), in a field of bits of its own. So in an
answer the field of each rank shows which of its pushes are in it, in every element: an unbroken row
of ones from the lowest bit on, or something was lost or counted twice.
"""

from __future__ import annotations

import dataclasses
import random
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsum.errors import PeerLost
from gradsum.scheduler.plan.policy import STATE, Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol.transfers import Op
from tests.sim.oracle import Box, Violation
from tests.sim.program import Program, Rank
from tests.sim.workload import Job, draw

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

BITS = {"float32": 24, "int32": 31, "float64": 53, "int64": 53}
"""Whole numbers that a type holds exactly, and a Box, which has float64."""

Counts = tuple[int, ...]
"""How many pushes of each rank are in a value."""


def running(seed: int, *, losses: bool = False) -> Job:
    """The job of a seed with some running values. A job that has one makes no planned changes."""
    rng = random.Random(seed ^ 0xADD)
    job = draw(seed, losses=losses)
    most = rng.randint(1, min(10, BITS["float64"] // job.workers - 1))
    fitting = [wire for wire, bits in BITS.items() if (most + 1) * job.workers <= bits]
    values = []
    for number in range(rng.randint(1, 3)):
        wire, root = rng.choice(fitting), rng.randrange(job.workers)
        ranks: tuple[int, ...] = ()
        if rng.random() < 0.3:
            some = rng.sample(range(job.workers), rng.randint(1, job.workers))
            ranks = tuple(sorted({root, *some}))
        policy = Policy(op=STATE, root=root, ranks=ranks)
        elements = rng.choice((0, 1, 3, 9, 30))
        values.append(TensorSpec(f"value{number}", wire, wire, (elements,), policy))
    in_turn = losses and job.workers > 1 and job.servers > 1 and rng.random() < 0.4
    if in_turn:
        job.failures = job.arrivals = ()
        job.losses = ((2 * rng.random(), rng.randrange(job.workers)),)
    return dataclasses.replace(
        job,
        early=[*job.early, *values],
        fences=(),
        newcomers=(),
        deterministic=False,
        additions=most,
        in_turn=in_turn,
    )


def field(job: Job) -> int:
    """Bits of each rank: one more than its pushes, for what is counted twice."""
    return job.additions + 1


def decode(job: Job, value: float, where: str) -> Counts:
    """How many pushes of each rank a value holds."""
    if not value >= 0 or value != int(value):
        raise Violation(f"{where}: {value} is no sum of pushes")
    rest, counts = int(value), []
    for _ in range(job.workers):
        rest, row = divmod(rest, 1 << field(job))
        if row & row + 1:
            raise Violation(f"{where}: pushes {row:b} of rank {len(counts)}, not an unbroken row")
        counts.append(row.bit_length())
    return tuple(counts)


def ordered(found: set[Counts]) -> bool:
    """Whether of any two one contains the other."""
    rows = sorted(found, key=sum)
    return all(
        all(a <= b for a, b in zip(one, other, strict=True))
        for one, other in zip(rows, rows[1:], strict=False)
    )


class Answers:
    """All that the ranks of a job have been answered, by tensor, element and rank."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.count = 0
        self._seen: dict[tuple[int, int], dict[int, set[Counts]]] = {}

    def judge(self, rank: int, op: Op, spec: TensorSpec) -> None:
        """A push is answered: by what the root began, with all that this rank has pushed."""
        where = f"rank {rank}, {spec.name!r}, push {op.version}"
        box = op.sink
        if not isinstance(box, Box) or (box.writes != 1).any() or op.members != 1:
            raise Violation(f"{where}: not written once")
        self.count += 1
        followed = range(0, spec.elements, self._job.scale)  # all places, unless the job is large
        for place in sorted({*followed, *np.unique(box.values, return_index=True)[1].tolist()}):
            counts = decode(self._job, float(box.values[place]), f"{where} [{place}]")
            if counts[rank] != op.version or not counts[spec.policy.root]:
                raise Violation(f"{where}: [{place}] holds {counts}")
            self._seen.setdefault((op.key, place), {}).setdefault(rank, set()).add(counts)

    def check(self, cluster: Cluster) -> None:
        """All answers are of one history, which the servers' values end. If a server and the only
        rank that has read a push are lost at the same time, nobody who is left has seen it."""
        killed = cluster.oracle.killed
        for rank in [rank for rank in cluster.ranks if rank.rank not in killed]:
            if rank.port.core._backups._wanted:
                raise Violation(f"rank {rank.rank} waits for values that it is to keep")
        for (key, place), by_rank in self._seen.items():
            sure = {rank for rank in by_rank if not self._job.failures or rank not in killed}
            found = {counts for rank in sure for counts in by_rank[rank]}
            if not found:
                continue
            ranks = set(cluster.coordinator.table[key].policy.ranks)
            # All ranks of this value are dead and none can join (R4), so it has no backup.
            if self._job.in_turn and ranks and ranks <= killed:
                if not ordered(found):
                    raise Violation(f"{key} [{place}]: {sorted(found, key=sum)}")
                continue
            last = decode(self._job, _final(cluster, key, place), f"the end of {key} [{place}]")
            if not ordered(found | {last}) or any(sum(counts) > sum(last) for counts in found):
                raise Violation(f"{key} [{place}]: {sorted(found, key=sum)}, at the end {last}")
            for rank in [rank for rank in cluster.ranks if rank.rank not in killed]:
                pushed = rank.pushed.get(key, 0) if isinstance(rank, AddingRank) else 0
                if last[rank.rank] != pushed:
                    raise Violation(f"{key} [{place}]: {last} at the end, {rank.rank}: {pushed}")


def _final(cluster: Cluster, key: int, place: int) -> float:
    """An element of a running value, from the server that has it."""
    spec = cluster.coordinator.table[key]
    at = place * np.dtype(spec.wire).itemsize
    owners = [port for port in cluster.servers if not port.killed]
    unit = next(found for port in owners if (found := port.engine.state.unit(key)) is not None)
    for slice_ in unit.slices:
        if slice_.offset <= at < slice_.offset + slice_.length:
            slot: Any = cluster.servers[slice_.server].engine.state.slots[key, slice_.number]
            if slot._value is None:
                raise Violation(f"{spec.name!r}, slice {slice_.number}: the value is lost")
            numbers = np.frombuffer(slot._value, spec.wire)
            return float(numbers[(at - slice_.offset) // numbers.itemsize])
    raise AssertionError(f"{key} has no element {place}")


class AddingRank(Rank):
    """A training thread that also adds to running values, as often as it likes."""

    answers: Answers

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.pushed: dict[int, int] = {}
        self._never: set[int] = set()  # values that the root did not live to begin

    def _keys(self, window: int) -> list[int]:
        table = self.coordinator.table
        return [key for key in super()._keys(window) if table[key].policy.op != STATE]

    def _submit(self, window: int, keys: list[int]) -> Program:
        """In each window some pushes of each value; of those that it seeds one at least."""
        table, rng = self.coordinator.table, self.rng
        for key in range(len(table)):
            policy = table[key].policy
            if policy.op != STATE or not policy.concerns(self.rank) or key in self._never:
                continue
            least = int(policy.root == self.rank and not self.pushed.get(key))
            for _ in range(max(least, rng.choice((0, 1, 1, 2, 5)))):
                if self.pushed.get(key, 0) < self.job.additions:
                    self._add(key, window)
                    if rng.random() < 0.3:
                        yield rng.random() * 0.5
        yield from super()._submit(window, keys)

    def _add(self, key: int, window: int) -> None:
        spec = self.coordinator.table[key]
        version = self.pushed[key] = self.pushed.get(key, 0) + 1
        number = 1 << (version - 1 + self.rank * field(self.job))
        source = memoryview(bytearray(np.full(spec.elements, number, spec.wire).tobytes()))
        self._open[window] = self._open.get(window, 0) + 1
        op = Op(key, spec.name, version, source, Box(spec), key + self.rng.randint(0, 3), window)
        self.port.step(working.Submit(op))

    def _done(self, op: Op, error: Exception | None) -> None:
        spec = self.coordinator.table[op.key]
        if spec.policy.op != STATE:
            super()._done(op, error)
            return
        lost = spec.policy.root in self.coordinator.gone and isinstance(error, PeerLost)
        if error is not None and not lost:
            raise Violation(f"rank {self.rank}: {op.name} push {op.version} failed: {error}")
        if error is None:
            self.answers.judge(self.rank, op, spec)
        else:
            self._never.add(op.key)
        self._over(op)
