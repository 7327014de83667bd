"""Draws the headlines, and the rows of each claim with their limit."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from matplotlib.figure import Figure

from benchmarks.harness.results import Result, compute_speedup, digest_rows, state_verdict

_OURS: Final = "#0072b2"
_PEER: Final = "#999999"
_LIMIT: Final = "#d55e00"


def draw_headlines(rows: Sequence[Result], path: Path) -> None:
    """Write a PNG file with the speedups by link and by workers, and the rate under failures."""
    *steps, failures = rows
    figure = Figure(figsize=(10, 3.2), layout="constrained")
    links, workers, kills = figure.subplots(1, 3)
    by_link = [row for row in steps if _read_spec(row).get("workers") == 4]
    bars = links.bar([_name_links(row) for row in by_link], _list_speedups(by_link), color=_OURS)
    links.bar_label(bars, fmt="%.2f", fontsize=8, label_type="center", color="white")
    links.set(title="DDP with attach, encrypted: 4 workers", ylabel="speedup over DDP on Gloo")

    slowest = _name_links(by_link[0])
    sizes = {_read_spec(r).get("workers", 2): r for r in steps if _name_links(r) == slowest}
    counts = sorted(sizes)
    speedups = _list_speedups([sizes[count] for count in counts])
    workers.plot(counts, speedups, "o-", color=_OURS, label="gradsum")
    for count, speedup in zip(counts, speedups, strict=True):
        workers.annotate(
            f"{speedup:.2f}", (count, speedup), (2, -12), textcoords="offset points", fontsize=8
        )
    every = range(counts[0], counts[-1] + 1)
    limits = [2 * (count - 1) / count for count in every]
    workers.plot(every, limits, "--", color=_LIMIT, label="limit of the links")
    workers.set(title=f"The same at {slowest}", xlabel="workers, and as many servers")
    workers.set_xticks(counts)
    workers.legend(fontsize=8, frameon=False, loc="lower right")
    for axes in links, workers:
        axes.axhline(1, color=_PEER, linewidth=1)
        axes.set_ylim(0, 2)

    jobs = {label: variants[0] for label, variants in failures["contenders"].items()}
    rates = [job["spread"]["samples_per_s"]["median"] for job in jobs.values()]
    bars = kills.barh([label.replace(", ", ",\n") for label in jobs], rates, color=_color(jobs))
    kills.invert_yaxis()
    kills.margins(x=0.2)
    kills.bar_label(bars, fmt="%.1f", fontsize=8, padding=3)
    kills.set(title="3 nodes, one killed every 15 s", xlabel="samples per second")
    figure.supxlabel("Emulated links, no GPU. All processes share one machine's cores.", fontsize=8)
    for axes in figure.axes:
        for text in axes.title, axes.xaxis.label, axes.yaxis.label:
            text.set_fontsize(9)
    _save(figure, rows, path)


def draw_claim(rows: Sequence[Result], path: Path) -> None:
    """Write a PNG file with one panel for each row."""
    claim = rows[0]["claim"] or {}
    heights = [len(row["seconds"]) + 1.3 for row in rows]
    figure = Figure(figsize=(8, 0.9 + 0.33 * sum(heights)), layout="constrained")
    figure.suptitle("The claim of {system}\n{text}".format_map(claim), fontsize=10)
    figure.supxlabel("Dashed limit: {limit}.\nEmulated: {emulated}.".format_map(claim), fontsize=8)
    panels = figure.subplots(len(rows), squeeze=False, height_ratios=heights)[:, 0]
    for axes, row in zip(panels, rows, strict=True):
        seconds = dict(row["seconds"])
        limit, names, longest = seconds.pop("limit"), list(seconds), max(seconds.values())
        unit, factor = ("s", 1) if min(seconds.values()) > 10 else ("ms", 1000)
        times = [factor * time for time in seconds.values()]
        bars = axes.barh(
            [name.replace("keys", "encrypted") for name in names], times, color=_color(names)
        )
        labels = [
            f"{time:,.0f} {unit}"
            + f", speedup {compute_speedup(seconds, name):.2f}" * name.startswith("gradsum")
            for name, time in zip(names, times, strict=True)
        ]
        axes.bar_label(bars, labels, padding=4, fontsize=8)
        axes.set_title(state_verdict(row), fontsize=9, fontweight="bold", loc="left")
        axes.axvline(factor * limit, color=_LIMIT, linestyle="--")
        axes.set_xlim(0, 1.35 * factor * longest)
        axes.set_xlabel(", ".join(filter(None, (_name_links(row), f"time in {unit}"))), fontsize=8)
        axes.invert_yaxis()
    _save(figure, rows, path)


def _save(figure: Figure, rows: Sequence[Result], path: Path) -> None:
    """Write the file with a digest of its data, by which a test finds an outdated plot."""
    for axes in figure.axes:
        axes.tick_params(labelsize=8)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=100, metadata={"Software": None, "Source": digest_rows(rows)})


def _color(labels: Any) -> list[str]:
    return [_OURS if label.startswith("gradsum") else _PEER for label in labels]


def _list_speedups(rows: Sequence[Result]) -> list[float]:
    return [compute_speedup(row["seconds"], "gradsum") for row in rows]


def _read_spec(row: Result) -> dict[str, Any]:
    return row["contenders"][next(iter(row["seconds"]))][0]["spec"]


def _name_links(row: Result) -> str:
    if not (mbit := _read_spec(row).get("mbit")):
        return ""
    return f"{mbit:g} Mbit/s" if mbit < 1000 else f"{mbit / 1000:g} Gbit/s"
