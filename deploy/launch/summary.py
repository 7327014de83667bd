"""The lines with which ``gradsum run`` ends: steps, traffic and bottleneck."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gradsum.deploy.terminal_text import printable
from gradsum.deploy.top.render import duration
from gradsum.system.progress_file import Totals, read_totals


def describe_run(folder: Path, status: Mapping[str, Any] | None) -> list[str]:
    """Return at most three lines about this machine's workers, or none if no worker has joined.

    Args:
        folder: The workers' ``GRADSUM_NODE``.
        status: The coordinator's status after the job, or None if the coordinator is gone.
    """
    if not (workers := read_totals(folder)):
        return []
    latest = max(workers, key=lambda worker: worker.last)  # others may predate a restart
    return [_describe_steps(latest), _describe_traffic(workers), _describe_bottleneck(status)]


def _describe_steps(worker: Totals) -> str:
    if not worker.steps:
        return "steps: unknown, since no step of a torch optimizer was seen"
    if worker.steps == 1:
        return "steps: 1, of unknown duration"
    mean = (worker.last - worker.first) / (worker.steps - 1)
    return f"steps: {worker.steps:,}, {duration(mean)} each on average after the first"


def _describe_traffic(workers: Sequence[Totals]) -> str:
    served = sum(worker.served for worker in workers)
    if not (total := served + sum(worker.forwarded for worker in workers)):
        return "traffic: no bytes went through the service"
    share = f"{served / total:.0%}"
    if 0 < served < total:
        share = {"0%": "under 1%", "100%": "over 99%"}.get(share, share)
    return (
        f"traffic: {share} of this machine's collective bytes went through the service "
        "(not counting groups that kept their own backend)"
    )


def _describe_bottleneck(status: Mapping[str, Any] | None) -> str:
    if status is None:
        return "bottleneck: unknown here; see the output on the coordinator's machine"
    finished = (status.get("service") or {}).get("finished")
    job = finished[0] if finished and not status.get("job") else status
    if not (found := job.get("bottleneck")):
        return "bottleneck: unknown; measuring it takes some seconds of steps through the service"
    return printable(f"bottleneck: {found['kind']} ({found['text']})")
