"""A random job of one seed: tensors, who pushes what when, and what changes at the fences."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec

CODED = "topk:0.01/4096"
WIRES = ("float32", "float32", "float64", "int32", "int64")
FAULTS = ("all",) * 8 + ("late", "epochs") * 2 + ("hangs", "mangles", "full", "pauses")
"""Recovery from one fault also repairs what a bug has dropped. So half of the jobs have only one
type of fault, and in those with "late" or "epochs" no connection breaks."""


@dataclass(slots=True)
class Job:
    """Everything that follows from a seed; printed when a run fails."""

    seed: int
    workers: int
    servers: int
    window: int  # bytes
    skew: int | None  # bytes
    park: int  # bytes
    deterministic: bool
    slice_bytes: int
    weights: tuple[float, ...]
    ahead: int  # windows that may be submitted before the oldest is done
    chaos: float  # scale of the times of losses, in seconds; faults last four times as long
    last: tuple[int, ...]  # rank -> its last window; then it joins
    early: list[TensorSpec] = field(default_factory=list)
    late: list[tuple[int, TensorSpec]] = field(default_factory=list)  # appended in this window
    absent: set[tuple[str, int, int]] = field(default_factory=set)  # (name, rank, version)
    fences: tuple[int, ...] = ()  # before these windows
    halves: bool = False
    coded: bool = False
    placed: bool = False  # payloads stay in their sender's memory
    losses: tuple[tuple[float, int], ...] = ()  # (seconds after the start, rank): killed
    failures: tuple[tuple[float, int], ...] = ()  # the same of servers
    drains: tuple[int, ...] = ()  # servers that leave, one at each fence, while another stays
    arrivals: tuple[float, ...] = ()  # when further servers come
    newcomers: tuple[int, ...] = ()  # ranks that come at a fence
    machines: tuple[tuple[int, ...], ...] = ()  # ranks that have a relay
    relay_losses: tuple[tuple[float, int], ...] = ()  # (seconds after the start, machine)
    relay_follows: bool = False  # soon after a server is lost, a relay is, too
    inherits: float = 0.0  # how often another shard takes over from a lost one (L8)
    stands_by: bool = False  # at most fences, the relays leave the plan or return (L6)
    additions: int = 0  # that a rank makes at most to each running value
    faults: str = "all"  # or the only type: see FAULTS
    aimed: bool = False  # members are lost in the middle of a round
    in_turn: bool = False  # after a worker a server is lost, once others can do without both
    strangers: bool = False  # the job has keys, and an eavesdropper interferes with handshakes
    level: bool = False  # all priorities are equal
    pivot: str = ""  # a tensor whose sum each rank awaits before it submits the rest
    scale: int = 1  # of the sizes that plans choose; see condensed.py
    levels: tuple[int, ...] = ()  # of condensing, from which each process draws its own

    @property
    def windows(self) -> int:
        """Windows of the rank with the most data."""
        return max(self.last)

    def pushes(self, spec: TensorSpec, rank: int, version: int) -> bool:
        """Whether the rank pushes, rather than being ABSENT, joined or a reader."""
        if spec.policy.kind != "sum":
            return rank == spec.policy.root
        if not spec.policy.concerns(rank):
            return False
        return version <= self.last[rank] and (spec.name, rank, version) not in self.absent


def draw(
    seed: int,
    *,
    halves: bool = False,
    domains: bool = True,
    losses: bool = False,
    coded: bool = False,
) -> Job:
    """The job of a seed. domains: some tensors may be of some ranks only. losses: some ranks are
    and servers are killed, and the job goes on."""
    rng = random.Random(seed)
    workers, servers = rng.choice((1, 2, 2, 3, 3, 4, 5)), rng.choice((1, 2, 2, 3, 4))
    windows = rng.randint(2, 5)
    uneven = rng.random() < 0.5
    job = Job(
        seed=seed,
        workers=workers,
        servers=servers,
        window=rng.choice((1, 300, 600, 2_000, 100_000)),
        skew=rng.choice((0, 300, 2_000, 100_000)),
        park=rng.choice((0, 64, 700, 100_000)),
        deterministic=rng.random() < 0.5,
        slice_bytes=rng.choice((8, 16, 24, 64)),
        weights=tuple(rng.choice((1.0, 1.0, 0.3, 2.5)) for _ in range(servers)),
        ahead=rng.choice((1, 1, 2, 3)),
        chaos=rng.uniform(1.0, 12.0),
        last=tuple(rng.randint(1, windows) if uneven else windows for _ in range(workers)),
        halves=halves,
        coded=coded,
        faults=random.Random(seed ^ 0xFA17).choice(FAULTS),
        placed=random.Random(~seed).random() < 0.5,
    )
    _tensors(job, rng)
    if domains:
        _domains(job, random.Random(seed ^ 0x5EED))
    _absences(job, rng)
    count = rng.choice((0, 1, 1, 2))
    job.fences = tuple(sorted(rng.sample(range(1, job.windows + 1), min(count, job.windows))))
    if losses:
        _losses(job, random.Random(seed ^ 0xDEAD))
    if job.fences and domains:
        _newcomers(job, random.Random(seed ^ 0xC0DE))
    return job


def _newcomers(job: Job, rng: random.Random) -> None:
    """In some jobs ranks come late. Of each tensor's domain somebody is there from the beginning to
    the last fence: versions are numbers of windows here, so clocks must not stand still."""
    policies = [spec.policy for spec in (*job.early, *(spec for _, spec in job.late))]
    free = sorted(set(range(job.workers)) - {policy.root for policy in policies})
    if rng.random() < 0.5 or len(free) < 2:
        return
    chosen = rng.sample(free, rng.randint(1, len(free) - 1))
    first = set(range(job.workers)) - set(chosen)
    survivors = first - {rank for _, rank in job.losses}
    stay = {rank for rank in survivors if job.last[rank] >= job.fences[-1]}
    if stay and all(policy.domain(stay) for policy in policies):
        job.newcomers = tuple(chosen)


def _losses(job: Job, rng: random.Random) -> None:
    """Of workers, of servers, or of both. One worker stays, and one server or another comes."""
    spans = (0.6, 2.0, 2 * job.chaos)

    def some(count: int) -> tuple[tuple[float, int], ...]:
        killed = rng.sample(range(count), rng.randint(1, max(1, count - 1))) if count > 1 else []
        return tuple((rng.choice(spans) * rng.random(), victim) for victim in killed)

    kinds = rng.choice(("workers", "servers", "servers", "both"))
    job.losses = some(job.workers) if kinds != "servers" else ()
    job.failures = some(job.servers) if kinds != "workers" else ()
    if rng.random() < 0.4:
        job.arrivals = tuple(job.chaos * rng.random() for _ in range(rng.randint(1, 2)))
        job.failures = tuple((rng.choice(spans) * rng.random(), i) for i in range(job.servers))
    job.aimed = rng.random() < 0.6


def _tensors(job: Job, rng: random.Random) -> None:
    wires = (*WIRES, "float16") if job.halves else WIRES
    for number in range(rng.randint(2, 7)):
        kind = rng.random()
        policy = Policy()
        if kind < 0.2:
            policy = Policy("broadcast", rng.randrange(job.workers))
        elif kind < 0.8:
            policy = Policy(pack="opt0")
        elements = rng.choice((0, 1, 2, 3, 5, 9, 17, 30))
        wire = rng.choice(wires)
        first = 1 if rng.random() < 0.8 else rng.randint(1, job.windows)
        spec = TensorSpec(f"t{number}", wire, wire, (elements,), policy, first)
        if job.coded and policy.kind == "sum" and elements:
            spec = spec._replace(dtype="float32", wire=CODED)
        if rng.random() < 0.8:
            job.early.append(spec)
        else:
            job.late.append((rng.randint(1, first), spec))
    if not job.early:
        job.early.append(TensorSpec("t", "float32", "float32", (6,), Policy(), 1))


def _domains(job: Job, rng: random.Random) -> None:
    """In most jobs, some tensors are of some ranks only: of one, of a few, of all."""
    if rng.random() < 0.4:
        return

    def narrowed(spec: TensorSpec) -> TensorSpec:
        if rng.random() < 0.5:
            return spec
        ranks = set(rng.sample(range(job.workers), rng.randint(1, job.workers)))
        if spec.policy.kind != "sum":
            ranks.add(spec.policy.root)
        return spec._replace(policy=spec.policy._replace(ranks=tuple(sorted(ranks))))

    job.early = [narrowed(spec) for spec in job.early]
    job.late = [(window, narrowed(spec)) for window, spec in job.late]


def _absences(job: Job, rng: random.Random) -> None:
    """Some ranks in some rounds, and some rounds without anybody (V5)."""
    specs = job.early + [spec for _, spec in job.late]
    for spec in specs:
        rate = rng.choice((0.0, 0.1, 0.5))
        for version in range(1, job.windows + 1):
            nobody = rng.random() < rate / 4
            for rank in range(job.workers):
                if nobody or rng.random() < rate:
                    job.absent.add((spec.name, rank, version))
