"""Draws the speedups over NCCL and Gloo, and the rows of each claim with their limit."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from matplotlib.figure import Figure

from benchmarks.harness.results import Result, compute_speedup, digest_rows, state_verdict

_OURS: Final = "#0072b2"
_OURS_LIGHT: Final = "#4f9fd1"
_PEER: Final = "#999999"
_LIMIT: Final = "#d55e00"


def draw_plot(rows: Sequence[Result], path: Path) -> None:
    """Write the PNG file of this name, whose rows ``manual.list_plots`` gives."""
    others = {"nccl.png": draw_ratios, "headlines.png": draw_headlines}
    others.get(path.name, draw_claim)(rows, path)


def draw_ratios(rows: Sequence[Result], path: Path) -> None:
    """Write a PNG file with the speedup over NCCL, by the ratio of transfer time to computation."""
    figure = Figure(figsize=(8, 2.9), layout="constrained")
    axes = figure.subplots()
    for kind, label, offset, color in (
        ("ddp", "DDP", -0.27, _OURS),
        ("fsdp", "FSDP2", 0.0, "#009e73"),
        ("lora", "FSDP2 that trains only biases", 0.27, "#e69f00"),
    ):
        own = [row for row in rows if _read_spec(row)["options"]["kind"] == kind]
        places = [index + offset for index in range(len(own))]
        bars = axes.bar(places, _list_speedups(own), 0.25, color=color, label=label)
        axes.bar_label(bars, fmt="%.2f", fontsize=8, padding=2)
    axes.set_xticks(range(len(own)), [f"{_read_spec(row)['options']['ratio']:g}" for row in own])
    axes.axhline(1, color=_PEER, linewidth=1, zorder=0)
    axes.margins(y=0.1)
    axes.legend(fontsize=9, frameon=False, loc="upper left")
    axes.set_xlabel("ratio: NCCL's transfer time / time of the computation", fontsize=9)
    axes.set_ylabel("speedup over NCCL", fontsize=9)
    axes.set_title("Emulated GPUs and slow links, against a model of NCCL", fontsize=9)
    _save(figure, rows, path)


def draw_headlines(rows: Sequence[Result], path: Path) -> None:
    """Write a PNG file with the speedup by link and precision, and the cost of killed processes."""
    *steps, failures = rows
    figure = Figure(figsize=(9, 2.5), layout="constrained")
    panels = figure.subplot_mosaic("LD;LS", width_ratios=(3, 2))
    links = panels["L"]
    half = len(steps) // 2
    for precision, own, offset, color in (
        ("gradients rounded to bfloat16", steps[:half], -0.19, _OURS),
        ("float32", steps[half:], 0.19, _OURS_LIGHT),
    ):
        places = [index + offset for index in range(half)]
        bars = links.bar(places, _list_speedups(own), 0.36, color=color, label=precision)
        links.bar_label(bars, fmt="%.2f", fontsize=8, label_type="center", color="white")
    links.set_xticks(range(half), [_name_links(row) for row in steps[:half]])
    links.axhline(1, color=_PEER, linewidth=1, zorder=0)
    links.legend(fontsize=8, frameon=False, loc="upper right")
    links.set(title="Unedited DDP on 4 machines, without spare ones", ylabel="speedup over Gloo")

    jobs = {label: failures["contenders"].get(label) for label in ("gradsum", "torchft")}
    for axes, quantity, form, meaning in (
        (panels["D"], "kill_delay_s", "%.2f s", "longest delay of a step (less is better)"),
        (panels["S"], "samples_per_s", "%.1f", "samples per second (more is better)"),
    ):
        values = {k: job[0]["spread"][quantity]["median"] for k, job in jobs.items() if job}
        bars = axes.barh(list(values), list(values.values()), 0.7, color=_color(values))
        axes.invert_yaxis()
        axes.margins(x=0.2, y=0.1)
        axes.bar_label(bars, fmt=form, fontsize=8, padding=3)
        axes.set(xlabel=meaning, xticks=[])
    panels["D"].set_title("One process of an elastic job is killed every 15 s")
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
