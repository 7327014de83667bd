"""Words for a job's slow link and its machines' shares, in ``status``, ``top`` and the summary."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from gradsum.scheduler.monitoring.bottleneck import format_rate

SLOW_MACHINES: Final = 3  # that get a line of their own


def list_shares(job: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return the machines in the status of a running or finished job, the slowest first."""
    return (job.get("shares") or {}).get("machines") or ()


def describe_slow_link(job: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield a label and a sentence for a slow link that the bottleneck omits, and for its hint."""
    if not (link := job.get("slow_link")):
        return
    if link["text"] not in (job.get("bottleneck") or {}).get("text", ""):
        yield "slow", link["text"]
    if link["hint"]:
        yield "hint", link["hint"]


def describe_slow_machines(machines: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield lines such as ``share: cpu1 sums 4.0% of the bytes; its link carries 40 Mbit/s``."""
    slow = [each for each in machines if each["limit"]]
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
