"""Formats the rows of a result file as text."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, Final

from benchmarks.harness.results import JobResult, Result, compute_speedup

NAME_WIDTH: Final = 21
TITLE_WIDTH: Final = 76
_FORMATS: Final = {"kept": "thread keeps {:.2f}", "p99_ms": "p99 {:.1f} ms"}


def format_row(row: Result) -> Iterator[str]:
    """Yield a line with the row's figure and target, then a line for each time."""
    title = f"{row['name']:{NAME_WIDTH}}{row['title']:{TITLE_WIDTH}}"
    if "seconds" not in row:
        yield title + (f"skipped: {row['skipped']}" if "skipped" in row else "FAILED")
        return
    verdict = ""
    if row["target"] is not None:
        verdict = f"  {row['relation']} {row['target']:g}  {'ok' if row['reached'] else 'MISSED'}"
    yield f"{title}{math.nan if row['figure'] is None else row['figure']:5.2f}{verdict}"
    if "calls" in row:
        lines = list(_format_calls(row["calls"]))
    else:
        lines = [(label, _format_time(row, label)) for label in row["seconds"]]
    values = list(row["values"].items())
    for first in range(0, len(values), 2):
        (label, value), *rest = values[first : first + 2]
        lines.append((label, f"{value:9.3f}" + "".join(f", {k} {v:.3f}" for k, v in rest)))
    if "figures" in row:
        lines.append(("runs", "".join(f"{figure:9.3f}" for figure in row["figures"])))
    lines += [(label, "not installed") for label in row["missing"]]
    width = max(10, *(len(label) + 1 for label, _ in lines))
    for label, text in sorted(lines, key=lambda line: {"before": 1, "peer": 2}.get(line[0], 0)):
        yield f"{'':{NAME_WIDTH}}{label:{width}}{text}"


def _format_calls(calls: Mapping[str, Mapping[str, float]]) -> Iterator[tuple[str, str]]:
    """Yield each call's name with its speedup and times, and then the name of the worst."""
    speedups = {}
    for name, seconds in calls.items():
        speedups[name] = compute_speedup(seconds, next(iter(seconds)))
        times = (f"  {label} {1e3 * each:9.3f} ms" for label, each in seconds.items())
        yield name, f"{speedups[name]:6.2f}{''.join(times)}"
    if len(calls) > 1:
        worst = min(speedups, key=speedups.__getitem__)
        yield "worst", f"{speedups[worst]:6.2f}  {worst}"


def _format_time(row: Result, label: str) -> str:
    (ours, own_seconds), seconds = next(iter(row["seconds"].items())), row["seconds"][label]
    text = f"{seconds * 1e3:9.3f} ms"
    if label in row["contenders"]:
        text += "  ".join(_format_job(row["contenders"][label][0]))
    has_several = len(row["contenders"].keys() - {"before"}) > 2
    if label == "before" or (has_several and label != ours):
        text += f", {seconds / own_seconds:.2f} times as long"
    return text


def _format_job(job: JobResult) -> Iterator[str]:
    cpu, sent = job["cpu_seconds"], job["wire_gb"]
    yield f" {cpu / sent:7.2f} s/GB" if sent else f" {cpu:7.3f} CPU s/round"
    if job["slice_bytes"]:
        yield f"slices of {job['slice_bytes'] >> 10} KiB"
    for name, spread in job["spread"].items():
        if name != "seconds" and not name.endswith(("_cpu", "_io")):
            yield _FORMATS.get(name, name + " {:.4g}").format(spread["median"])
    for name, value in job["summary"].items():
        numbers: list[Any] = value if isinstance(value, list) else [value]
        if all(isinstance(number, int | float) for number in numbers):
            yield " ".join([name, *(f"{number:.4g}" for number in numbers)])
