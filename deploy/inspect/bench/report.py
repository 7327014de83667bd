"""The report of ``gradsum bench``, as JSON and as a table.

- Goodput: the bytes of one rank's tensors, divided by the median time.
- Share of the link: the rate at which one rank's link carries data in its busier direction, divided
  by the probed rate. That is the rate of a memory copy if all links are shared memory, else of a
  TCP stream. gradsum's bytes are counted; a ring carries each byte 2 (n - 1) / n times.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from gradsum.deploy.plan.estimator.link_bytes import PRECISIONS

TITLES: Final = {"gloo": "Gloo", "ddp": "DDP's buckets over Gloo"}
_HEAD: Final = ("", "median", "p99", "goodput", "of link", "idle CPU", "own CPU", "faults")
_PROBES: Final = {
    "stream_gb_per_second": "TCP stream",
    "copy_gb_per_second": "memory copy",
    "add_gb_per_second": "memory add",
}


class BenchConfig(NamedTuple):
    """The configuration of a benchmark run, as shown in its report.

    Attributes:
        servers: 0 if unknown.
    """

    workers: int
    servers: int
    total_bytes: int  # of one rank's tensors
    tensors: int
    form: str
    wire: str
    transport: str  # the setting
    warmup: int
    rounds: int  # without the warm-up
    precision: str = "fp32"


class TimingStats(NamedTuple):
    """The timings of one benchmarked all-reduce, in seconds, and its goodput in GB/s.

    Attributes:
        rounds: the time of each timed round.
    """

    median: float
    p50: float
    p99: float
    goodput: float
    rounds: tuple[float, ...]


def figures(seconds: Sequence[float], total_bytes: int) -> TimingStats:
    """Compute the median, nearest-rank percentiles and goodput from the round times."""
    ordered = sorted(seconds)
    median = statistics.median(ordered)
    p50, p99 = (ordered[math.ceil(part * len(ordered)) - 1] for part in (0.5, 0.99))
    return TimingStats(median, p50, p99, total_bytes / median / 1e9, tuple(seconds))


def link_bytes(name: str, job: BenchConfig) -> float:
    """Return the bytes that one rank sends, and also receives, in a round without condensing."""
    if name in TITLES:
        return 2 * (job.workers - 1) / job.workers * job.total_bytes
    return job.total_bytes * (1.0 if job.wire == "fp32" or job.precision == "bf16" else 0.5)


def report(
    job: BenchConfig, measured: Mapping[str, Any], probe: Mapping[str, float] | None = None
) -> dict[str, Any]:
    """Build the benchmark report that ``gradsum bench --json`` prints.

    Args:
        measured: the file that rank 0 writes with ``--result``.
    """
    contenders, links, usage = measured["contenders"], measured["links"], measured["usage"]
    found: dict[str, Any] = {
        "workers": job.workers,
        "servers": job.servers or len(links),
        "bytes": job.total_bytes,
        "tensors": job.tensors,
        "form": job.form,
        "wire": job.wire,
        "precision": job.precision,
        "transport": job.transport,
        "links": links,
        "warmup": job.warmup,
        "rounds": job.rounds,
        "wrong_elements": {name: each["wrong"] for name, each in contenders.items()},
    }
    if probe is not None:
        found["probe"] = dict(probe)
    carried_bytes = {name: link_bytes(name, job) for name in contenders}
    if traffic := measured.get("traffic"):
        found["traffic"] = dict(traffic)
        carried_bytes["gradsum"] = max(traffic["pushed"], traffic["pulled"])
    for name, each in contenders.items():
        timed = figures(each["seconds"][job.warmup :], job.total_bytes)
        carried = carried_bytes[name] / timed.median / 1e9
        found[name] = {
            "median_seconds": timed.median,
            "p50_seconds": timed.p50,
            "p99_seconds": timed.p99,
            "goodput_gb_per_second": timed.goodput,
            "link_gb_per_second": carried,
            **{what: values[name] for what, values in usage.items()},
            "round_seconds": timed.rounds,
        }
        if probe is not None:
            found[name]["link_share"] = carried / probe[_probed(name, links)]
        if name in TITLES:
            found[f"rate_against_{name}"] = timed.median / found["gradsum"]["median_seconds"]
    return found


def _probed(name: str, links: Mapping[str, str]) -> str:
    shared = name not in TITLES and set(links.values()) == {"shm"}
    return "copy_gb_per_second" if shared else "stream_gb_per_second"


def table(found: Mapping[str, Any]) -> str:
    """Format the benchmark report as a table."""
    used = Counter(found["links"].values())
    over = ", ".join(f"{kind} x {n}" for kind, n in sorted(used.items())) or found["transport"]
    rows = [_HEAD, *(_row(name, found[name]) for name in found["wrong_elements"])]
    size = _format_size(found["bytes"])
    machines = [_pluralize(found["workers"], "worker")]
    machines += [_pluralize(found["servers"], "server")] if found["servers"] else []
    lines = [
        f"push-pull: {', '.join(machines)}, {size} of {PRECISIONS[found['precision']]} in "
        + _pluralize(found["tensors"], "tensor"),
        f"form {found['form']}, wire {found['wire']}, transport {over}; "
        f"{found['rounds']} rounds after {found['warmup']} of warm-up",
        *(f"{row[0]:8}" + "".join(f"{cell:>12}" for cell in row[1:]) for row in rows),
    ]
    if "traffic" in found:
        lines.append(_describe_traffic(found["traffic"], found["bytes"]))
    if "probe" in found:
        probes = [f"{name} {rate(found['probe'][key])}" for key, name in _PROBES.items()]
        lines.append("probed: " + ", ".join(probes))
    lines += [
        f"gradsum is {found[f'rate_against_{name}']:.2f} times as fast as {title}"
        for name, title in TITLES.items()
        if f"rate_against_{name}" in found
    ]
    if not any(found["wrong_elements"].values()):
        lines.append("every element of every round is correct")
    return "\n".join(lines)


def _describe_traffic(traffic: Mapping[str, float], total_bytes: int) -> str:
    pushed, pulled = (
        f"{_format_size(traffic[name], '.2f')} {name} ({traffic[name] / total_bytes:.0%})"
        for name in ("pushed", "pulled")
    )
    text = f"link: {pushed} and {pulled} for {_format_size(total_bytes)} of gradients"
    if shared := traffic["pushed_shared"] + traffic["pulled_shared"]:
        part = shared / (traffic["pushed"] + traffic["pulled"])
        text += f"\n{part:.0%} of that went through shared memory, where nothing is condensed"
    return text


def _format_size(nbytes: float, digits: str = "g") -> str:
    return f"{nbytes / 1e6:{digits}} MB" if nbytes >= 1e5 else f"{nbytes:.0f} bytes"


def _row(name: str, row: Mapping[str, Any]) -> tuple[str, ...]:
    share = f"{row['link_share']:.0%}" if "link_share" in row else "-"
    return (
        name,
        duration(row["median_seconds"]),
        duration(row["p99_seconds"]),
        rate(row["goodput_gb_per_second"]),
        share,
        f"{row['idle'][0]:.0%}",
        duration(max(row["cpu_seconds"])),
        f"{max(row['minor_faults']):.0f}",
    )


def _pluralize(number: int, what: str) -> str:
    return f"{number} {what}" + ("" if number == 1 else "s")


def duration(seconds: float) -> str:
    """Format a duration, such as ``412.3 us``, ``12.34 ms`` or ``1.234 s``."""
    if seconds < 1e-3:
        return f"{seconds * 1e6:.1f} us"
    return f"{seconds * 1e3:.2f} ms" if seconds < 1 else f"{seconds:.3f} s"


def rate(gigabytes: float) -> str:
    """Format a throughput, such as ``1.234 GB/s`` or ``12.34 MB/s``."""
    return f"{gigabytes:.3f} GB/s" if gigabytes >= 0.1 else f"{gigabytes * 1e3:.2f} MB/s"
