"""Draws the speedups over NCCL and Gloo, and the rows of each claim with their limit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from matplotlib.figure import Figure

from benchmarks.harness.results import Result, compute_speedup, digest_rows, state_verdict

_OURS: Final = "#0072b2"
_OURS_LIGHT: Final = "#4f9fd1"
_PEER: Final = "#999999"
_LIMIT: Final = "#d55e00"
_BACKGROUND: Final = {"facecolor": "white", "edgecolor": "none", "pad": 0.5}  # hides a line


def draw_plot(rows: Sequence[Result], path: Path) -> None:
    """Write the PNG file of this name: the headlines, or the claim of a published system."""
    draw = draw_headlines if path.name == "headlines.png" else draw_claim
    draw(rows, path)


def draw_headlines(rows: Sequence[Result], path: Path) -> None:
    """Write a PNG file with the measured and the modeled speedups, by the rate of the link."""
    figure = Figure(figsize=(10, 3.2), layout="constrained")
    measured, modeled = figure.subplots(1, 2, width_ratios=(3, 4), sharey=True)
    steps, scaled = rows[:6], rows[6:]
    jobs = {"DDP with autocast's gradients": _OURS, "DDP in plain float32": _OURS_LIGHT}
    _draw_groups(measured, steps, jobs)
    measured.set_xticks(range(3), [_name_links(row) for row in steps[:3]])
    measured.set_title("Measured over Gloo: 4 machines on 2 shared cores", fontsize=9)
    measured.set_ylabel("speedup", fontsize=9)
    jobs = {"DDP under autocast": _OURS, "FSDP2": "#009e73"}
    _draw_groups(modeled, scaled, jobs)
    machines = [_read_spec(row)["options"]["machine"] for row in scaled[:4]]
    modeled.set_xticks(range(4), [_name_machine(machine) for machine in machines])
    modeled.set_title("Modeled over NCCL: an 8B model on 2 machines", fontsize=9)
    _save(figure, rows, path)


def _draw_groups(axes: Any, rows: Sequence[Result], colors: Mapping[str, str]) -> None:
    """Draw a bar for each row. The rows are sorted by job, and each group has one of each job."""
    groups = len(rows) // len(colors)
    width = 0.84 / len(colors)
    for index, (job, color) in enumerate(colors.items()):
        offset = (index - (len(colors) - 1) / 2) * width
        speedups = _list_speedups(rows[index * groups : (index + 1) * groups])
        places = [group + offset for group in range(groups)]
        bars = axes.bar(places, speedups, 0.94 * width, color=color, label=job)
        axes.bar_label(bars, fmt="%.2f", fontsize=8, padding=2, bbox=_BACKGROUND)
    axes.axhline(1, color=_PEER, linewidth=1, zorder=0)
    axes.margins(y=0.15)
    axes.legend(fontsize=8, frameon=False, loc="upper right")


def _name_machine(machine: Mapping[str, Any]) -> str:
    gpus = "1 GPU" if machine["gpus"] == 1 else f"{machine['gpus']} GPUs"
    return f"{machine['link']:g} Gbit/s, {gpus}"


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
        axes.bar_label(bars, labels, padding=4, fontsize=8, bbox=_BACKGROUND)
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
