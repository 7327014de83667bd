"""The rows of the scale model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from benchmarks.harness.spec import Spec, Tcp
from benchmarks.measures import SECONDS, SPEEDUP
from benchmarks.row import Row
from benchmarks.scale import split, vgg
from benchmarks.scale.costs import KINDS, STAGING_BYTES, scale_link
from benchmarks.scale.machines import MACHINES, Machine

# The rows of a group share processes. After about nine models, torch would give FSDP2 streams that
# gradsum uses already.
_GROUPS: Final[dict[str, dict[str, float | None]]] = {
    "several GPUs": {
        "4x40-fsdp": 1.22,
        "4x40-lora": 0.97,
        "4x40-fsdp1": 0.87,
        "8x25pcie-fsdp": 2.35,
        "8x100pcie-fsdp": 0.88,
        "8x25-fsdp": 2.48,
        "8x100-fsdp": 0.91,
        "azure-fsdp": 4.15,
        "azure-fsdp1": 3.57,
    },
    "one GPU": {"1x10-fsdp": 1.15, "1x2.5-fsdp": None},
    "replicas": dict.fromkeys(("4x40-ddp", "8x25-ddp", "4x40-hsdp", "8x25-hsdp")),
    "DeepSpeed": dict.fromkeys(("4x40-zero2", "8x25-zero2", "4x40-zero3", "8x25-zero3")),
    "other links, DDP": dict.fromkeys(("1x10-ddp", "8x100-ddp")),
    "other links, ZeRO": dict.fromkeys(("1x10-zero2", "8x100-zero2", "1x10-zero3", "8x100-zero3")),
}
# These machines and kinds are also measured without any gain from payload threads.
_TYPICAL_MACHINES: Final = ("1x10", "4x40", "8x25", "8x100")
_TYPICAL_KINDS: Final = ("ddp", "fsdp", "zero2", "zero3")
_MIXTURE_TARGETS: Final = {"1x10": None, "4x40": 1.05, "8x25": 1.4, "8x100": 1.05}
_VGG_TARGETS: Final = {
    "vgg-4+4": 1.4,
    "vgg-4+4-sums": 1.4,
    "vgg-4+4-cross": 1.55,
    "vggc-4+4-cross": 1.78,
    "vgg-4+4-relay": 1.25,
}

# Slices and shares are fixed, since they would adapt to the fast link of the warm-up.
_JOB: Final = Spec(
    workload="scaled_steps.ScaledSteps",
    keys=True,
    slice_bytes=32 << 10,
    servers=0,
    launched=True,
    fake_cuda=True,
    mbit=1000,
    tcp=Tcp(small_buffers=False),
).with_settings(COLLECTIVES="all", STAGING_BYTES=str(STAGING_BYTES), PROBE_LINKS="0")


def create_row(name: str, machine: Machine, kind: str) -> Row:
    """Return the row that trains on two such machines, with gradsum and with NCCL."""
    ours = replace(_JOB, timed_mbit=scale_link(machine)).with_options(machine=machine, kind=kind)
    if kind.startswith("zero"):
        ours = replace(ours, workload="scaled_steps.ScaledZeroSteps", needs=("deepspeed",))
    jobs = {"gradsum": ours, "NCCL": ours.with_nccl()}
    title = f"{KINDS[kind]}, {name}: speedup"
    return Row(f"scale-{name}-{kind}", title, jobs, SPEEDUP, turns=3)


def create_comparison(name: str, kind: str, setting: str = "COMPARE_ALL") -> Row:
    """Return the row in which a comparison chooses. Its summary has the verdict."""
    row = create_row(name, MACHINES[name], kind)
    (ours,) = row.list_jobs()["gradsum"]
    workload = "ComparedZeroSteps" if kind.startswith("zero") else "ComparedSteps"
    job = replace(ours, workload=f"scaled_steps.{workload}").with_settings(**{setting: "1"})
    title = f"{row.case}: seconds of a step after the comparison"
    return Row(f"compare-{name}-{kind}", title, {"gradsum": job}, SECONDS, turns=1)


def _list_serial_rows() -> Iterator[Row]:
    """Yield the typical rows again, on machines whose threads gain nothing."""
    for name in _TYPICAL_MACHINES:
        machine = replace(MACHINES[name], threaded=0.0)
        for kind in _TYPICAL_KINDS:
            row = create_row(name, machine, kind)
            title = f"{row.case}, no gain from threads: speedup"
            yield replace(row, name=f"serial-{name}-{kind}", title=title, group=f"serial-{name}")
    for name in _TYPICAL_MACHINES:
        row = _create_zero2_row("nccl", name, replace(MACHINES[name], threaded=0.0))
        title = f"{row.case}, no gain from threads: speedup"
        yield replace(row, name=f"serial-nccl-{name}", title=title, group="serial-nccl")


def _list_zero2_rows() -> Iterator[Row]:
    """Yield the rows of ZeRO-2 whose sums do not take the relay."""
    cases = [("nccl", name, target) for name, target in _MIXTURE_TARGETS.items()]
    for sums, name, target in (*cases, ("group", "4x40", None), ("group", "8x25", None)):
        yield replace(_create_zero2_row(sums, name, MACHINES[name]), target=target)


def _create_zero2_row(sums: str, name: str, machine: Machine) -> Row:
    (ours,) = create_row(name, machine, "zero2").list_jobs()["gradsum"]
    ours = ours.with_options(sums=sums)
    flag = "--local group"
    if sums == "nccl":
        flag = "--compare"
        ours = ours.with_settings(COMPARE="1")
    jobs = {"gradsum": ours, "NCCL": ours.with_nccl()}
    title = f"ZeRO-2, {name}, {flag}: speedup"
    return Row(f"zero2-{sums}-{name}", title, jobs, SPEEDUP, turns=3, group=f"zero2-{sums}")


def _list_split_rows() -> Iterator[Row]:
    """Yield the rows that compare split models with and without encryption."""
    job = replace(_JOB, workload="scaled_split.SplitSteps", process_group=False)
    for kind, case in split.KINDS.items():
        for name in _TYPICAL_MACHINES:
            ours = replace(job, timed_mbit=scale_link(MACHINES[name]))
            ours = ours.with_options(machine=MACHINES[name], kind=kind)
            jobs = {"gradsum": ours, "--no-encrypt": ours.with_settings(ENCRYPT="0")}
            title = f"{case}, {name}: speed with encryption"
            yield Row(f"split-{name}-{kind}", title, jobs, SPEEDUP, turns=3, group=f"split-{kind}")


def _list_vgg_rows() -> Iterator[Row]:
    """Yield the rows of VGG-16, first without condensing and then with it."""
    group = replace(
        _JOB,
        workload="vgg_steps.VggSteps",
        workers=vgg.MACHINE_COUNT,
        slice_bytes=vgg.SLICE_BYTES,
        timed_mbit=vgg.UNSTRETCHED_MBIT / vgg.STRETCH,
        settings=(("PROBE_LINKS", "0"), ("PACK_BYTES", str(vgg.PACK_BYTES))),
    )
    relay = replace(group, front_end="cross_barrier")
    crossing = replace(group, process_group=False).with_settings(NONBLOCKING="1")
    cases = (
        ("4+0", "4 + 0, group", group),
        ("4+4", "4 + 4, group", replace(group, servers=4)),
        ("4+0-cross", "4 + 0, group with cross_barrier", crossing),
        ("4+4-cross", "4 + 4, group with cross_barrier", replace(crossing, servers=4)),
        ("4+0-relay", "4 + 0, relay with cross_barrier", relay),
        ("4+4-relay", "4 + 4, relay with cross_barrier", replace(relay, servers=4)),
    )
    for name, title, job in cases:
        yield _create_vgg_row(f"vgg-{name}", title, job.with_settings(CONDENSE="0"))
    sums = replace(group, servers=4).with_settings(CONDENSE="0").with_options(computes=False)
    yield _create_vgg_row("vgg-4+4-sums", "4 + 4, group, without computation", sums)
    for name, title, job in cases:
        yield _create_vgg_row(f"vggc-{name}", f"{title}, condensed", job)


def _create_vgg_row(name: str, title: str, ours: Spec) -> Row:
    jobs = {"gradsum": ours, "NCCL": ours.with_nccl()}
    group = "scale-" + name.partition("-")[0]  # results are saved after each group
    row = Row(f"scale-{name}", f"VGG-16, {title}: speedup", jobs, SPEEDUP, turns=3, group=group)
    return replace(row, target=_VGG_TARGETS.get(name))


def list_scale_rows() -> Iterator[Row]:
    """Yield the published rows."""
    for group, targets in _GROUPS.items():
        for case, target in targets.items():
            name, kind = case.split("-")
            yield replace(create_row(name, MACHINES[name], kind), target=target, group=group)
    yield from _list_zero2_rows()
    yield from _list_serial_rows()
    yield from _list_split_rows()
    yield from _list_vgg_rows()
