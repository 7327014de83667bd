"""Memory and CPUs that this process may use.

The limits of a container are those of its control group and of all groups above it, up to the
mounted root. Both cgroup versions are supported; a file that cannot be read sets no limit.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from gradsum.system.procfs import read_numbers

PROC: Final = Path("/proc/self")

_ticks: Final[list[int]] = []  # all and idle, at the last call of ``load``
_pinned_ticks: Final[list[int]] = []  # the same for ``read_pinned_load``


class Memory(NamedTuple):
    """Bytes that this process may use in total, and bytes that are still free."""

    total: int
    available: int


def memory(proc: Path = PROC, *, drops_active_files: bool = False) -> Memory:
    """Return the machine's memory, or the limit of a control group if that is lower.

    With ``drops_active_files``, a group's recently used page cache counts as free too, since Linux
    reclaims it before it kills a process.
    """
    lists = ("inactive_file", "active_file") if drops_active_files else ("inactive_file",)
    machine = psutil.virtual_memory()
    total, available = int(machine.total), int(machine.available)
    for group in _groups(proc, "memory"):
        limit = _number(group, "memory.max", "memory.limit_in_bytes")
        if limit is None:
            continue
        total = min(total, limit)
        used = _number(group, "memory.current", "memory.usage_in_bytes") or 0
        available = min(available, max(limit - used + _cached(group, lists), 0))
    return Memory(total, min(available, total))


def load() -> float:
    """Return the machine's CPU utilization (0 to 1) since the previous call, or 0 at first."""
    return _update_load(_ticks, [read_numbers("/proc/stat")])


def read_pinned_load(stat: Path = Path("/proc/stat")) -> float:
    """Return the same for the cores that this process is confined to, or 0 if it may use all."""
    allowed = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    if len(allowed) == os.cpu_count():
        return 0.0
    lines = (line.split() for line in _read(stat).splitlines())
    own = [list(map(int, words[1:])) for words in lines if words and words[0] in allowed]
    return _update_load(_pinned_ticks, own)


def _update_load(last: list[int], cores: list[list[int]]) -> float:
    """Return the utilization of lines of /proc/stat since the ticks ``last``, and replace those."""
    before = last[:]
    # The time of guests, which follows the eighth number, is counted in the others.
    last[:] = sum(sum(ticks[:8]) for ticks in cores), sum(sum(ticks[3:5]) for ticks in cores)
    total, idle = (now - then for now, then in zip(last, before or last, strict=True))
    return min(max(1 - idle / total, 0.0), 1.0) if total > 0 else 0.0


def resident() -> int:
    """Return the resident set size of this process in bytes, or 0 if it is unknown."""
    return sum(read_numbers(PROC / "statm")[1:2]) * os.sysconf("SC_PAGE_SIZE")


def cores(proc: Path = PROC) -> float:
    """Return the number of usable cores, given the CPU affinity and any cgroup quota."""
    most = float(len(os.sched_getaffinity(0)))
    for group in _groups(proc, "cpu"):
        quota, period = _quota(group)
        if quota > 0 and period > 0:
            most = min(most, quota / period)
    return most


def _quota(group: Path) -> tuple[int, int]:
    """Return a cgroup's CPU quota and period in microseconds, or (0, 0) if it is unlimited."""
    words = _read(group / "cpu.max").split()
    if len(words) != 2:
        words = [_read(group / f"cpu.cfs_{what}_us") for what in ("quota", "period")]
    try:
        return int(words[0]), int(words[1])
    except ValueError:  # "max"
        return 0, 0


def _cached(group: Path, lists: tuple[str, ...]) -> int:
    """Return the bytes in these lists of a cgroup's page cache."""
    lines = (line.split() for line in _read(group / "memory.stat").splitlines())
    known = {words[0]: int(words[1]) for words in lines if len(words) == 2 and words[1].isdigit()}
    return sum(known.get(f"total_{name}", known.get(name, 0)) for name in lists)


def _number(group: Path, *names: str) -> int | None:
    """Return the number in the first of these files that has one."""
    return next((int(text) for name in names if (text := _read(group / name)).isdigit()), None)


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        return ""


def _groups(proc: Path, controller: str) -> Iterator[Path]:
    """Yield the cgroup directories of this process, from its own up to the mounted root."""
    paths = dict(_cgroup_paths(proc))
    for root, mount, name in _mounts(proc, controller):
        path = paths.get(name) or "/"
        # A container may see a part of the tree only, which begins with its own group.
        inside = os.path.relpath(path, root)
        folder = mount if inside.startswith("..") else mount / inside
        while folder != mount:
            yield folder
            folder = folder.parent
        yield mount


def _cgroup_paths(proc: Path) -> Iterator[tuple[str, str]]:
    """Yield (controller, cgroup path) for this process. The controller is "" for cgroup v2."""
    for line in _read(proc / "cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        for controller in controllers.split(","):
            yield controller, path


def _mounts(proc: Path, controller: str) -> Iterator[tuple[str, Path, str]]:
    """Yield (root cgroup, mount point, key in ``_cgroup_paths``) for the controller's mounts."""
    for line in _read(proc / "mountinfo").splitlines():
        where, _, what = line.partition(" - ")
        fields, kind = where.split(), what.split()
        if len(fields) < 5 or len(kind) < 3:
            continue
        if kind[0] == "cgroup2":
            yield fields[3], Path(fields[4]), ""
        elif kind[0] == "cgroup" and controller in kind[2].split(","):
            yield fields[3], Path(fields[4]), controller
