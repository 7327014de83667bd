"""The rows on real GPUs. Neighbors with the same jobs share their processes."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from statistics import median
from typing import Any, Final

from benchmarks.harness.spec import Network, Spec, Tcp
from benchmarks.harness.turns import Timing
from benchmarks.measures import reduce_samples
from benchmarks.row import Comparison, Figure, Measure, Row
from gradsum.deploy.plan.estimator.rates import GOODPUT

TURNS: Final = 3
GOAL: Final = 2.0  # the speedup of a step on a link of limited rate

_RATES: Final = {25: ("25g", "25 Gbit/s"), 10: ("10g", "10 Gbit/s"), math.inf: ("max", "no limit")}
_NBYTES: Final = 500_000_000
_TUNED: Final = (
    ("NCCL_SOCKET_NTHREADS", "2"),
    ("NCCL_NSOCKS_PERTHREAD", "2"),
    ("NCCL_BUFFSIZE", str(32 << 20)),
)
_JOB: Final = Spec(keys=True, servers=0, launched=True, gpu=True, tcp=Tcp("cubic", 20, False))
_STEP: Final = "gpu_steps.GpuSteps"
_ALONE: Final = "limit"  # the contender that computes without communicating
_TINY_MODEL: Final = {"width": 128, "blocks": 2, "batch": 2, "length": 8}


def _call(call: str, nbytes: int = _NBYTES, **options: Any) -> Spec:
    job = replace(_JOB, nbytes=nbytes, workload="gpu_calls.GpuCalls")
    return job.with_options(call=call, **options)


def _step(kind: str, *, lora: bool = False) -> Spec:
    return replace(_JOB, workload=_STEP).with_options(kind=kind, lora=lora)


_STEPS: Final = {
    "ddp": ("DDP under autocast", _step("ddp")),
    "fsdp": ("FSDP2", _step("fsdp")),
    "ddp-lora": ("DDP with LoRA", _step("ddp", lora=True)),
    "fsdp-lora": ("FSDP2 with LoRA", _step("fsdp", lora=True)),
}
_CALLS: Final = {
    "sum": ("sums of autocast's gradients", _call("sum", dtype="float32", calls=20)),
    "sum-bf16": ("sums in bfloat16", _call("sum", calls=20)),
    "gather": ("all-gathers", _call("gather")),
    "scatter": ("reduce-scatters", _call("scatter")),
    "to-all": ("all-to-alls", _call("to-all")),
    "small": ("20 sums of 8 bytes", _call("small", 160, dtype="float32", calls=20)),
}
_HOST_WORK: Final = {
    **{name: _CALLS[name] for name in ("sum", "gather", "scatter")},
    "regather": ("repeated all-gathers", _call("regather")),
}


def _count_busy_cores(job: Timing) -> float:
    """Return the cores that all processes of a job keep busy, for each training machine."""
    return job.cpu_seconds / job.seconds / job.spec.machines


def _compare_with_nccl(jobs: Comparison) -> Figure:
    """Return the speedup over the better NCCL, and that over an ideal one beside it.

    An ideal NCCL fills the link and overlaps all computation. A real one falls short of that also
    because ranks share a GPU, which is no merit of gradsum.
    """
    ours, peer = jobs.ours, jobs.peer
    sent = peer.compute_median("link_bytes")
    values = {
        "mb": ours.compute_median("link_bytes") / 1e6,
        "peer_mb": sent / 1e6,
        "cores": _count_busy_cores(ours),
        "peer_cores": _count_busy_cores(peer),
    }
    if math.isfinite(peer.spec.mbit):
        on_link = sent / (peer.spec.mbit * 1e6 / 8 * GOODPUT)
        computation = jobs.timings[_ALONE].seconds if _ALONE in jobs.timings else 0.0
        values["peer_link_ms"] = 1e3 * on_link
        values["over_ideal"] = max(on_link, computation) / ours.seconds
    return Figure(peer.seconds / ours.seconds, values=values)


def _compare_with_first(jobs: Comparison) -> Figure:
    """Return the largest gain over the first job, each one's, and the first's CPU time for a GB."""
    first = jobs.ours
    _, *others = jobs.timings.items()
    gains = {label.removeprefix("gradsum, "): first.seconds / it.seconds for label, it in others}
    cost = first.cpu_seconds / first.spec.machines / (first.nbytes / 1e9)
    return Figure(max(gains.values()), values=gains | {"s_per_gb": cost})


_OVER_NCCL: Final = Measure(_compare_with_nccl, ">=")
_OVER_FIRST: Final = Measure(_compare_with_first, ">=")


def _connect(job: Spec, gbit: float) -> Spec:
    """Return a job on links whose token buckets hold a millisecond of traffic."""
    burst = int(gbit * 1e6 / 8) if math.isfinite(gbit) else 0
    return replace(job, mbit=1e3 * gbit, network=Network(burst=burst, switch_burst=burst))


def _compare(
    name: str, title: str, jobs: Mapping[str, Spec], gbit: float, goal: float | None = None
) -> Row:
    """Return the row that compares gradsum's jobs with NCCL's default and tuned sockets."""
    ours = {label: _connect(job, gbit) for label, job in jobs.items()}
    nccl = ours["gradsum"].with_nccl()
    contenders = ours | {"NCCL": nccl, "NCCL, tuned": replace(nccl, variables=_TUNED)}
    if nccl.workload == _STEP:
        contenders[_ALONE] = nccl.with_options(kind="alone")
    suffix, rate = _RATES[gbit]
    title = f"{title}, {rate}: speedup"
    return Row(f"gpu-{name}-{suffix}", title, contenders, _OVER_NCCL, goal, TURNS)


def list_fast_rows() -> Iterator[Row]:
    """Yield the rows that compare two machines with the real NCCL."""
    for gbit in _RATES:
        goal = GOAL if math.isfinite(gbit) else None
        for name, (title, job) in _STEPS.items():
            yield _compare(name, title, {"gradsum": job}, gbit, goal)
        for name, (title, job) in _CALLS.items():
            yield _compare(name, title, {"gradsum": job}, gbit)


def _vary(name: str, title: str, job: Spec, setting: str, counts: tuple[int, ...]) -> Row:
    """Return the row that runs a job with each count of a setting, on links without a limit."""
    jobs = {}
    for count in counts:
        varied = job.with_settings(**{setting.upper(): str(count)})
        jobs[f"gradsum, {setting}={count}"] = _connect(varied, math.inf)
    return Row(f"gpu-{name}", f"{title}: speedup", jobs, _OVER_FIRST, turns=TURNS)


def list_rate_rows() -> Iterator[Row]:
    """Yield the rows that measure what the planner and the scale model assume."""
    copies = replace(_connect(_JOB.with_nccl(), math.inf), workload="gpu_calls.BusCopies")
    copies = replace(copies, nbytes=256 << 20, workers=1, process_group=False)
    rates = reduce_samples(median, "both_gb_s", "down_gb_s", "up_gb_s")._replace(relation=">=")
    yield Row("gpu-bus", "copies in both directions: GB per s", {"copies": copies}, rates)
    for name, (title, job) in _HOST_WORK.items():
        title = f"{title} with payload threads"
        yield _vary(f"threads-{name}", title, job, "payload_threads", (0, 1, 2, 4, 8))
    title, job = _CALLS["sum"]
    yield _vary("connections", f"{title} with connections", job, "connections", (1, 2, 4, 8))
    for gbit in 25, 10:
        for name, (title, job) in {"sum": _CALLS["sum"], "ddp": _STEPS["ddp"]}.items():
            job = replace(job, workers=3)
            served = replace(job, servers=2, colocated=True)
            jobs = {"gradsum": served, "gradsum, no CPU machines": job}
            yield _compare(f"3+2-{name}", f"{title}, 3 + 2 machines", jobs, gbit)


def shrink_row(row: Row) -> Row:
    """Return a row with little data and one turn, which only shows that it runs."""
    jobs = {}
    for label, (job,) in row.list_jobs().items():
        options = _TINY_MODEL if job.workload == _STEP else {}
        jobs[label] = replace(job, nbytes=min(job.nbytes, 6_000_000)).with_options(**options)
    return replace(row, contenders=jobs, turns=1, target=None)
