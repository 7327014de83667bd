"""Memory and processors that this process may use.

The limits of a container are those of its control group and of all groups above it, up to the
mounted root. Both cgroup versions are supported; a file that cannot be read sets no limit.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import psutil

PROC: Final = Path("/proc/self")


class Memory(NamedTuple):
    """Bytes that this process may use in total, and bytes that are still free."""

    total: int
    available: int


def memory(proc: Path = PROC) -> Memory:
    """The machine's memory, or the limit of a control group if that is lower."""
    machine = psutil.virtual_memory()
    total, available = int(machine.total), int(machine.available)
    for group in _groups(proc, "memory"):
        limit = _number(group, "memory.max", "memory.limit_in_bytes")
        if limit is None:
            continue
        total = min(total, limit)
        used = _number(group, "memory.current", "memory.usage_in_bytes") or 0
        available = min(available, max(limit - used + _cached(group), 0))
    return Memory(total, min(available, total))


def load() -> float:
    """The part of the machine's processor time that was in use since the last call; 0 at first."""
    return float(psutil.cpu_percent()) / 100


def resident() -> int:
    """Bytes of this process that are in memory; 0 if that is unknown."""
    pages = _read(PROC / "statm").split()[1:2]
    return int(pages[0]) * os.sysconf("SC_PAGE_SIZE") if pages else 0


def cores(proc: Path = PROC) -> float:
    """Processors that this process may run on, or the part of them that a quota allows."""
    most = float(len(os.sched_getaffinity(0)))
    for group in _groups(proc, "cpu"):
        quota, period = _quota(group)
        if quota > 0 and period > 0:
            most = min(most, quota / period)
    return most


def _quota(group: Path) -> tuple[int, int]:
    """CPU time per period, both in microseconds; (0, 0) for no limit."""
    words = _read(group / "cpu.max").split()
    if len(words) != 2:
        words = [_read(group / f"cpu.cfs_{what}_us") for what in ("quota", "period")]
    try:
        return int(words[0]), int(words[1])
    except ValueError:  # "max"
        return 0, 0


def _cached(group: Path) -> int:
    """Bytes of cached files that the kernel frees when memory is needed."""
    lines = (line.split() for line in _read(group / "memory.stat").splitlines())
    known = {words[0]: int(words[1]) for words in lines if len(words) == 2 and words[1].isdigit()}
    return known.get("total_inactive_file", known.get("inactive_file", 0))


def _number(group: Path, *names: str) -> int | None:
    """The number in the first of these files that has one."""
    return next((int(text) for name in names if (text := _read(group / name)).isdigit()), None)


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        return ""


def _groups(proc: Path, controller: str) -> Iterator[Path]:
    """Folders of the control groups of this process, from its own to the mounted root."""
    places = dict(_places(proc))
    for root, mount, name in _mounts(proc, controller):
        place = places.get(name) or "/"
        # A container may see a part of the tree only, which begins with its own group.
        inside = os.path.relpath(place, root)
        folder = mount if inside.startswith("..") else mount / inside
        while folder != mount:
            yield folder
            folder = folder.parent
        yield mount


def _places(proc: Path) -> Iterator[tuple[str, str]]:
    """The process's group by controller; "" for version 2, where one group has all controllers."""
    for line in _read(proc / "cgroup").splitlines():
        controllers, _, place = line.partition(":")[2].partition(":")
        for controller in controllers.split(","):
            yield controller, place


def _mounts(proc: Path, controller: str) -> Iterator[tuple[str, Path, str]]:
    """(mounted group, mount point, key in ``_places``) of each tree with this controller."""
    for line in _read(proc / "mountinfo").splitlines():
        where, _, what = line.partition(" - ")
        fields, kind = where.split(), what.split()
        if len(fields) < 5 or len(kind) < 3:
            continue
        if kind[0] == "cgroup2":
            yield fields[3], Path(fields[4]), ""
        elif kind[0] == "cgroup" and controller in kind[2].split(","):
            yield fields[3], Path(fields[4]), controller
