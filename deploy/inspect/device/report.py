"""The results of ``gradsum doctor --device``, and their text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from gradsum.deploy.inspect.device.host_facts import format_host
from gradsum.deploy.terminal_text import paint, printable

_MAX_WORKERS: Final = 8


class Result(NamedTuple):
    """The result of one check, with the worst figures of all ranks.

    Attributes:
        status: ok, differs, failed or not run.
        difference: The relative difference from the CPU, or None if there is no finite one.
        syncs_per_step: None if torch cannot count them on this type of device.
        bandwidth: Bytes per second to and from each device.
        notes: What the ranks have seen, such as the path of the sums.
        warnings: What they had not expected, although the values may be right.
    """

    name: str
    status: str
    difference: float | None = None
    tolerance: float | None = None
    syncs_per_step: float | None = None
    bandwidth: Sequence[Mapping[str, Any]] = ()
    error: str | None = None
    notes: Sequence[str] = ()
    warnings: Sequence[str] = ()


def count_workers(devices: int) -> int:
    """Return the size of the job on a machine with this many devices."""
    return min(max(devices, 2), _MAX_WORKERS)


def merge_ranks(name: str, ranks: Sequence[Mapping[str, Any]]) -> Result:
    """Combine the figures that the ranks have written for a check."""
    differences, tolerance = [each["difference"] for each in ranks], ranks[0]["tolerance"]
    difference = None if None in differences else max(differences)
    status = "ok" if difference is not None and difference <= tolerance else "differs"
    syncs = max((each["syncs"] for each in ranks if each.get("syncs") is not None), default=None)
    bandwidth = [each["bandwidth"] for each in ranks if each.get("bandwidth")]
    notes, warnings = (
        list(dict.fromkeys(text for each in ranks for text in each.get(kind, ())))
        for kind in ("notes", "warnings")
    )
    return Result(name, status, difference, tolerance, syncs, bandwidth, None, notes, warnings)


def format_report(summary: Mapping[str, Any], results: Sequence[Result], *, color: bool) -> str:
    """Return the machine's facts, the table of checks, the copy bandwidths and the verdict."""
    devices = summary["devices"]
    lines = [
        f"torch {summary['torch']}, {summary['workers']} workers on "
        f"{min(len(devices), summary['workers'])} of {len(devices)} {summary['device_type']} "
        f"devices ({printable(', '.join(dict.fromkeys(devices)))})",
        *map(printable, format_host(summary)),
        f"path of DDP and FSDP2: {summary.get('path', 'unknown')}",
        "",
        f"{'check':15}{'result':9}{'difference':12}{'tolerance':11}synchronizations per step",
    ]
    for each in results:
        status = paint(f"{each.status:9}", "green" if each.status == "ok" else "red", color=color)
        lines.append(f"{each.name:15}{status}{_format_figures(each)}".rstrip())
    lines.append("")
    lines += [
        f"{copy['device']}: {copy['to_device'] / 1e9:.2f} GB/s to the device, "
        f"{copy['to_host'] / 1e9:.2f} GB/s to the host"
        for each in results
        for copy in each.bandwidth
    ]
    for each in results:
        if each.notes:
            lines.append(f"{each.name}: {'; '.join(each.notes)}")
        lines += [f"warning: {each.name}: {text}; please report this" for text in each.warnings]
    omitted: dict[str, list[str]] = {}
    for check in summary.get("not_checked", ()):
        omitted.setdefault(check["reason"], []).append(check["name"])
    lines += [f"not checked: {', '.join(names)}, because {why}" for why, names in omitted.items()]
    agreed = sum(each.status == "ok" for each in results)
    lines.append(f"{agreed} of {len(results)} checks agree with the CPU ({summary['seconds']:g} s)")
    return "\n".join(lines)


def _format_figures(result: Result) -> str:
    if result.error or result.tolerance is None:
        return printable(result.error or "")
    difference = "not finite" if result.difference is None else f"{result.difference:.2g}"
    syncs = "-" if result.syncs_per_step is None else f"{result.syncs_per_step:g}"
    return f"{difference:12}{result.tolerance:<11g}{syncs}"
