"""Draws the table of ``gradsum plan --servers``: the step for each number of CPU machines."""

from __future__ import annotations

from pathlib import Path

from gradsum.deploy.plan.comparison import Comparison
from gradsum.deploy.plan.report import describe_job
from gradsum.deploy.plan.servers import ServerAdvice
from gradsum.errors import ConfigError, UsageError


def write_plot(found: Comparison, servers: ServerAdvice, path: Path) -> None:
    """Write the image, in the format that its suffix names.

    Raises:
        UsageError: If matplotlib is not installed.
        ConfigError: If the file cannot be written.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise UsageError(
            "--plot needs matplotlib, which is not installed", hint="pip install 'gradsum[plot]'"
        ) from None
    figure = Figure(layout="constrained")
    axes = figure.subplots()
    counts = [row.servers for row in servers.rows]
    axes.axhline(1e3 * found.nccl.seconds, linestyle="--", color="gray", label="NCCL")
    axes.plot(counts, [1e3 * row.seconds for row in servers.rows], marker=".", label="gradsum")
    bounds = [1e3 * row.crossing_seconds for row in servers.rows if row.crossing_seconds]
    if bounds:
        axes.plot(counts, bounds, linestyle=":", marker=".", label="with cross_barrier, at best")
    if servers.recommended:
        step = 1e3 * servers.get_row(servers.recommended).seconds
        axes.plot(servers.recommended, step, "ko", fillstyle="none", ms=11, label="recommended")
    longest = max(found.nccl.seconds, servers.get_row(0).seconds)
    axes.set(xlabel="CPU machines", ylabel="estimated step in ms", ylim=(0, 1.1e3 * longest))
    axes.locator_params(axis="x", integer=True, min_n_ticks=1)
    axes.set_title(describe_job(found.inputs), fontsize=9, wrap=True)
    axes.legend()
    try:
        figure.savefig(path)
    except (OSError, ValueError) as error:
        hint = "use a writable image path, such as plan.png"
        raise ConfigError(f"cannot write {path}: {error}", hint=hint) from None
