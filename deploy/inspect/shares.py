"""Words for a job's slow link and its machines' shares, in ``status``, ``top`` and the summary."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from gradsum.scheduler.coordinator.status.bottleneck import format_rate
from gradsum.scheduler.coordinator.status.job_status import Job

SLOW_MACHINES: Final = 3  # that get a line of their own


def describe_slow_link(job: Job) -> Iterator[tuple[str, str]]:
    """Yield a label and a sentence for a slow link that the bottleneck omits, and for its hint.

    A link is of no interest if something else is known to limit the job.
    """
    link = job["slow_link"]
    found = job["bottleneck"]
    if link is None or (found is not None and found["kind"] != "link"):
        return
    if found is None or link["text"] not in found["text"]:
        yield "slow", link["text"]
    if found is not None and link["hint"]:
        yield "hint", link["hint"]


def describe_slow_machines(job: Job) -> Iterator[str]:
    """Yield lines such as ``share: cpu1 sums 4.0% of the bytes; its link carries 40 Mbit/s``."""
    slow = [each for each in job["shares"]["machines"] if each["limit"]]
    for each in slow[:SLOW_MACHINES]:
        share = _format_share(each["share"])
        yield f"share: {each['host']} sums {share} of the bytes; {_explain(each)}"
    if len(slow) > SLOW_MACHINES:
        yield "share: more machines are slow, which gradsum status lists"


def format_share_row(machine: Mapping[str, Any]) -> tuple[str, str, str, str]:
    """Format a machine's host, share, rate and reason."""
    rate = "-"
    if machine["rate"]:
        rate = ("" if machine["limit"] else "at least ") + format_rate(machine["rate"])
    return machine["host"], _format_share(machine["share"]), rate, _explain(machine)


def _explain(machine: Mapping[str, Any]) -> str:
    if machine["reason"]:
        return str(machine["reason"])
    return f"its {machine['limit']} is slow" if machine["limit"] else "no limit was found"


def _format_share(share: float) -> str:
    return f"{share:.1%}" if 0 < share < 0.1 else f"{share:.0%}"
