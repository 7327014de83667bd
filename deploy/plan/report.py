"""The estimates of ``gradsum plan`` and their text report, normally at most 100 columns wide."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from gradsum.deploy.commands.status import columns
from gradsum.deploy.plan.costs import CoreRequirement, describe_needs
from gradsum.deploy.plan.machine import describe_machine
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.costs import Processors
from gradsum.scheduler.estimator.link_bytes import PLAIN, PRECISIONS, Encoding
from gradsum.scheduler.estimator.machine import Sustained
from gradsum.scheduler.estimator.profiles import Profile
from gradsum.scheduler.estimator.run import simulate

SYNC_INTERVALS: Final = (10, 50, 500)
"""The local SGD ``sync_every`` values that the report shows."""

_NEGLIGIBLE_COMPUTE: Final = 1e-6  # seconds of computation


@dataclass(frozen=True, slots=True)
class AsyncEstimate:
    """The estimated mean step time of asynchronous or local SGD training, in seconds.

    Attributes:
        setting: the argument that selects the mode.
        waiting: if ranks block on each sum; None if they never do.
        overlapped: if communication overlaps with computation.
    """

    setting: str
    waiting: float | None
    overlapped: float


def ahead(shape: Profile, cluster: Cluster) -> tuple[AsyncEstimate, ...]:
    """Estimate asynchronous and local SGD step times from the compute time and one simulated
    sum."""
    compute = shape.seconds
    alone = simulate(shape.paced(_NEGLIGIBLE_COMPUTE), cluster, barrier=True).seconds
    return (
        AsyncEstimate("slack=1", None, max(compute, alone)),
        *(
            AsyncEstimate(
                f"sync_every={steps}", compute + alone / steps, max(compute, alone / steps)
            )
            for steps in SYNC_INTERVALS
        ),
    )


def _describe_ahead(found: tuple[AsyncEstimate, ...], servers: int) -> Iterator[str]:
    """Yield the table of asynchronous and local SGD step times."""
    yield f"asynchronous training and local SGD, with {servers} CPU servers:"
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
class StepEstimate:
    """The estimates for one number of servers.

    Attributes:
        seconds: the simulated step time.
        best_seconds: its lower bound.
        fifo_seconds: the lower bound without scheduling.
        gain: the all-reduce step time divided by ``seconds``.
        link: the utilization of a worker's link.
        flat_seconds: the simulated step time without summing within each machine first.
    """

    servers: int
    seconds: float
    best_seconds: float
    fifo_seconds: float
    gain: float
    link: float
    flat_seconds: float


@dataclass(frozen=True, slots=True)
class PlanReport:
    """The results and inputs of ``gradsum plan``, in bytes, seconds and bytes per second.

    Attributes:
        assumed: whether ``compute`` is a default rather than given.
        all_reduce: the step time with an ideal ring of machines.
        flat_all_reduce: the same with a ring of all workers.
        knee: the recommended number of servers.
        adds: the summation throughput of one core.
        ahead: asynchronous and local SGD estimates for ``knee`` servers.
        needs: the cores needed to saturate a link with slices of ``slice_bytes``.
        push_bytes: what one worker's or relay's push of all gradients would occupy on a link.
        sum_bytes: the same for their sum.
        machine: what one machine of several GPUs sustains, for each way to sum within it.
    """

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
    rows: tuple[StepEstimate, ...]
    workers_per_machine: int
    flat_all_reduce: float
    adds: float
    ahead: tuple[AsyncEstimate, ...]
    encrypted: bool
    processors: Processors
    slice_bytes: int
    needs: tuple[CoreRequirement, ...]
    encoding: Encoding
    push_bytes: float
    sum_bytes: float
    machine: tuple[Sustained, ...] = ()


def describe(found: PlanReport) -> Iterator[str]:
    """Yield the report as lines of text."""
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
    yield from _describe_encoding(found)
    how = "assumed equal to plain communication, see --step-ms" if found.assumed else "given"
    yield f"computation: {found.compute * 1e3:.1f} ms per step ({how})"
    yield f"all-reduce over a perfect ring: {ring}"
    yield ""
    yield from _table(found, several)
    yield "all-reduce and the two lower bounds count only the links; the step includes CPU time"
    if found.sum_bytes > found.push_bytes and any(
        more.fifo_seconds > fewer.fifo_seconds * 1.001 for fewer, more in pairwise(found.rows)
    ):
        yield "more CPU servers can be slower here: they send sums, which shrink less than pushes"
    yield ""
    yield from _describe_ahead(found.ahead, found.knee)
    yield ""
    yield from describe_needs(found.needs, found.rate)
    yield ""
    yield from _describe_processors(found)
    yield from _assumptions(found, several)
    if found.machine:
        yield ""
        yield from describe_machine(found.machine)


def _describe_encoding(found: PlanReport) -> Iterator[str]:
    encoding = found.encoding
    forms = [PRECISIONS[encoding.precision]]
    if encoding.compression != "none":
        forms.append(f"compressed to {encoding.compression}")
    if not encoding.condense:
        forms.append("not condensed")
    push, sum_ = (
        f"{nbytes / 1e6:.1f} MB ({nbytes / found.nbytes:.0%})"
        for nbytes in (found.push_bytes, found.sum_bytes)
    )
    yield f"gradients: {', '.join(forms)}"
    yield f"on the link: {push} for a push, {sum_} for a sum"
    if encoding == Encoding(divide_last=encoding.divide_last):
        yield "if you train under autocast, pass --precision amp: such gradients shrink much more"
    ranks = found.workers * found.workers_per_machine
    if encoding.compute_ratios(ranks).sum > encoding.compute_ratios(1 << ranks.bit_length()).sum:
        yield f"sums shrink little: DDP first divides by the ranks, and {ranks} is no power of two"
        yield "--divide-last avoids that, here and in the job"


def _describe_processors(found: PlanReport) -> Iterator[str]:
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
    if cpu.condensing and found.encoding.compute_ratios(found.workers) != PLAIN:
        yield f"condensing costs each end {cpu.condensing * 1e9:.2f} s per GB of gradients"
    if found.encoding.compression != "none":
        yield "the CPU time of compression is not included"


def _table(found: PlanReport, several: bool) -> Iterator[str]:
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


def _assumptions(found: PlanReport, several: bool) -> Iterator[str]:
    model = f"simulated with {found.latency * 1e6:g} us between machines"
    if not several:
        yield f"step: {model}; other times are lower bounds"
        yield "more than one CPU server per worker gains nothing on the links"
        return
    yield f"step, local=off: {model}"
    yield f"step: a relay sums the workers of each machine first and adds {found.adds / 1e9:g} GB/s"
    yield "local=off: each worker pushes all of its gradients to the servers"
    yield "other times are lower bounds; more than one CPU server per machine gains nothing"
