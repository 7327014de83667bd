"""The answer of ``gradsum plan``, also as text of at most 100 columns for usual values."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from gradsum.deploy.commands.status import columns
from gradsum.deploy.plan.costs import Need, describe_needs
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.costs import Processors
from gradsum.scheduler.estimator.profiles import Profile
from gradsum.scheduler.estimator.run import simulate

EVERY: Final = (10, 50, 500)
"""Steps between two sums that the report shows."""

_NOTHING: Final = 1e-6  # seconds of computation


@dataclass(frozen=True, slots=True)
class Ahead:
    """Seconds of a step on average. setting: what to pass. waiting: if ranks wait for each sum.
    overlapped: if they go on meanwhile; None where they never wait."""

    setting: str
    waiting: float | None
    overlapped: float


def ahead(shape: Profile, cluster: Cluster) -> tuple[Ahead, ...]:
    """Estimates from the computation of a step, and the simulated time of one sum alone."""
    compute = shape.seconds
    alone = simulate(shape.paced(_NOTHING), cluster, barrier=True).seconds
    return (
        Ahead("slack=1", None, max(compute, alone)),
        *(
            Ahead(f"sync_every={steps}", compute + alone / steps, max(compute, alone / steps))
            for steps in EVERY
        ),
    )


def _describe_ahead(found: tuple[Ahead, ...], servers: int) -> Iterator[str]:
    """The lines of the report."""
    yield f"without a sum in each step, with {servers} CPU servers:"
    yield from columns(
        ("setting", "step ms", "with overlap ms"),
        [
            (
                row.setting,
                "-" if row.waiting is None else f"{row.waiting * 1e3:.1f}",
                f"{row.overlapped * 1e3:.1f}",
            )
            for row in found
        ],
    )


@dataclass(frozen=True, slots=True)
class Row:
    """The estimates for one number of servers.

    seconds: of a simulated step; best_seconds: lower bound; fifo_seconds: lower bound without
    scheduling. gain: all-reduce time divided by ``seconds``. link: share of time in which a
    worker's link is busy. flat_seconds: of a simulated step in which the workers of a machine are
    not summed first.
    """

    servers: int
    seconds: float
    best_seconds: float
    fifo_seconds: float
    gain: float
    link: float
    flat_seconds: float


@dataclass(frozen=True, slots=True)
class Answer:
    """All rows, and the values that they were computed from, in bytes, seconds and bytes per
    second. assumed: ``compute`` was not given. all_reduce: seconds of a step over a perfect ring of
    machines, flat_all_reduce: of all workers. knee: the recommended number of servers. adds: what
    a core adds to a sum. ahead: steps without a sum, with the recommended number of servers.
    needs: the cores that fill a link with slices of ``slice_bytes``."""

    model: str
    nbytes: int
    workers: int
    rate: float
    latency: float
    frame: float
    compute: float
    assumed: bool
    all_reduce: float
    knee: int
    rows: tuple[Row, ...]
    workers_per_machine: int
    flat_all_reduce: float
    adds: float
    ahead: tuple[Ahead, ...]
    encrypted: bool
    processors: Processors
    slice_bytes: int
    needs: tuple[Need, ...]


def describe(found: Answer) -> Iterator[str]:
    """The report as lines of text."""
    several = found.workers_per_machine > 1
    members = f"{found.workers} workers"
    ring = f"{found.all_reduce * 1e3:.1f} ms per step"
    if several:
        members = f"{found.workers} machines of {found.workers_per_machine} workers"
        ring += f" between machines, {found.flat_all_reduce * 1e3:.1f} ms over all workers"
    yield (
        f"{found.model}: {found.nbytes / 1e6:.1f} MB of gradients, {members}, links "
        f"with {found.rate / 1e6:.0f} MB/s of payload"
    )
    how = "assumed equal to communication, see --step-ms" if found.assumed else "given"
    yield f"computation: {found.compute * 1e3:.1f} ms per step ({how})"
    yield f"all-reduce over a perfect ring: {ring}"
    yield ""
    yield from _table(found, several)
    yield "all-reduce and the two lower bounds count only the links; the step counts processors too"
    yield ""
    yield from _describe_ahead(found.ahead, found.knee)
    yield ""
    yield from describe_needs(found.needs, found.rate)
    yield ""
    yield from _describe_processors(found)
    yield from _assumptions(found, several)


def _describe_processors(found: Answer) -> Iterator[str]:
    cpu = found.processors
    cores = f"--cores {cpu.cores:g}" if cpu.cores else "a core for each thread"
    yield (
        f"assumed: {'encrypted' if found.encrypted else 'not encrypted'}, --shards {cpu.shards}, "
        f"--io-threads {cpu.io_threads}, {cores}, slices of {found.slice_bytes >> 10} KiB"
    )
    yield "sending or receiving costs " + ", ".join(
        f"a {role} {cost.frame * 1e6:.0f} us + {cost.byte * 1e9:.2f} s/GB"
        for role, cost in (("worker", cpu.worker.total), ("server", cpu.server.total))
    )


def _table(found: Answer, several: bool) -> Iterator[str]:
    flat = ["local=off ms"] if several else []
    fifo = "FIFO ms" if several else "without scheduling ms"  # there is less room
    head = (
        "CPU servers",
        "step ms",
        *flat,
        "vs all-reduce",
        "best possible ms",
        fifo,
        "link busy",
        "",
    )
    return columns(
        head,
        [
            (
                str(r.servers),
                f"{r.seconds * 1e3:.1f}",
                *(f"{r.flat_seconds * 1e3:.1f}" for _ in flat),
                f"{r.gain:.2f}x",
                f"{r.best_seconds * 1e3:.1f}",
                f"{r.fifo_seconds * 1e3:.1f}",
                f"{r.link:.0%}",
                "<- enough" if r.servers == found.knee else "",
            )
            for r in found.rows
        ],
    )


def _assumptions(found: Answer, several: bool) -> Iterator[str]:
    model = f"simulated with {found.latency * 1e6:g} us between machines"
    if not several:
        yield f"step: {model}; other times are lower bounds"
        yield "more than one CPU server per worker gains nothing on the links"
        return
    yield f"step, local=off: {model}"
    yield f"step: a relay sums the workers of each machine first and adds {found.adds / 1e9:g} GB/s"
    yield "local=off: each worker pushes all of its gradients to the servers"
    yield "other times are lower bounds; more than one CPU server per machine gains nothing"
