"""What a process may use of its machine, as files of control groups of both versions say."""

from __future__ import annotations

import os
from pathlib import Path

import psutil
import pytest

from gradsum.system import machine_limits

GIB = 1 << 30


@pytest.fixture(autouse=True)
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """16 processors, 256 GiB, of which 200 are free."""
    whole = psutil.virtual_memory()._replace(total=256 * GIB, available=200 * GIB)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: whole)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(16)))


def files(folder: Path, **values: object) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, value in values.items():
        (folder / name.replace("__", ".")).write_text(f"{value}\n")


def process(tmp_path: Path, groups: str, *mounts: tuple[str, str, str, str]) -> Path:
    """/proc/self of a process; mounts: (root, folder, kind, options)."""
    lines = [
        f"30 25 0:26 {root} {tmp_path / folder} rw,nosuid shared:9 - {kind} cgroup {options}"
        for root, folder, kind, options in mounts
    ]
    files(tmp_path / "proc", cgroup=groups, mountinfo="\n".join(lines))
    return tmp_path / "proc"


def test_without_control_groups_the_machine_is_ours(tmp_path: Path) -> None:
    assert machine_limits.memory(tmp_path) == (256 * GIB, 200 * GIB)
    assert machine_limits.cores(tmp_path) == 16


def test_a_container_sees_its_own_group_as_the_root(tmp_path: Path) -> None:
    proc = process(tmp_path, "0::/", ("/", "fs", "cgroup2", "rw"))
    files(
        tmp_path / "fs",
        memory__max=8 * GIB,
        memory__current=3 * GIB,
        cpu__max="250000 100000",
        memory__stat=f"anon 17\ninactive_file {GIB}",
    )
    assert machine_limits.memory(proc) == (8 * GIB, 6 * GIB)
    assert machine_limits.cores(proc) == 2.5


def test_the_limit_of_a_group_above_counts(tmp_path: Path) -> None:
    proc = process(tmp_path, "0::/pods/one/box", ("/", "fs", "cgroup2", "rw"))
    files(tmp_path / "fs/pods/one/box", memory__max="max", cpu__max="max 100000")
    files(
        tmp_path / "fs/pods/one", memory__max=4 * GIB, memory__current=GIB, cpu__max="50000 100000"
    )
    files(tmp_path / "fs/pods", memory__max=64 * GIB, cpu__max="800000 100000")
    assert machine_limits.memory(proc) == (4 * GIB, 3 * GIB)
    assert machine_limits.cores(proc) == 0.5


@pytest.mark.parametrize("root", ["/", "/docker/f00"])
def test_version_1_has_a_tree_for_each_controller(tmp_path: Path, root: str) -> None:
    """The tree that is mounted may begin with the process's own group."""
    own = "docker/f00" if root == "/" else "."
    proc = process(
        tmp_path,
        "9:memory:/docker/f00\n4:cpu,cpuacct:/docker/f00\n0::/docker/f00",
        (root, "memory", "cgroup", "rw,memory"),
        (root, "cpu", "cgroup", "rw,cpu,cpuacct"),
    )
    files(
        tmp_path / "memory" / own,
        memory__limit_in_bytes=2 * GIB,
        memory__usage_in_bytes=GIB,
        memory__stat="total_inactive_file 4096",
    )
    files(tmp_path / "cpu" / own, cpu__cfs_quota_us=150000, cpu__cfs_period_us=100000)
    assert machine_limits.memory(proc) == (2 * GIB, GIB + 4096)
    assert machine_limits.cores(proc) == 1.5


def test_no_limit_of_version_1_is_a_huge_number_and_a_negative_quota(tmp_path: Path) -> None:
    proc = process(
        tmp_path,
        "9:memory:/\n4:cpu:/",
        ("/", "memory", "cgroup", "rw,memory"),
        ("/", "cpu", "cgroup", "rw,cpu"),
    )
    files(
        tmp_path / "memory", memory__limit_in_bytes=9223372036854771712, memory__usage_in_bytes=GIB
    )
    files(tmp_path / "cpu", cpu__cfs_quota_us=-1, cpu__cfs_period_us=100000)
    assert machine_limits.memory(proc) == (256 * GIB, 200 * GIB)
    assert machine_limits.cores(proc) == 16


def test_invalid_cgroup_files_set_no_limit(tmp_path: Path) -> None:
    proc = process(tmp_path, "0::/../../x\nwhat", ("/", "fs", "cgroup2", "rw"))
    files(tmp_path / "fs", memory__max="much", cpu__max="1 2 3 4", memory__stat="x y\nz")
    assert machine_limits.memory(proc) == (256 * GIB, 200 * GIB)
    assert machine_limits.cores(proc) == 16


def test_the_pinned_load_is_that_of_the_allowed_cores(tmp_path, monkeypatch):
    def read(*busy_ticks):
        lines = [f"cpu{i} {busy} 0 0 {100 * tick - busy} 0" for i, busy in enumerate(busy_ticks)]
        (tmp_path / "stat").write_text("\n".join(["cpu 1 1 1 1 1", *lines, "", "intr 5"]))
        return machine_limits.read_pinned_load(tmp_path / "stat")

    monkeypatch.setattr(machine_limits, "_pinned_ticks", [])
    monkeypatch.setattr("os.cpu_count", lambda: 3)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0, 2})
    tick = 1
    assert read(0, 0, 0) == 0
    tick = 2
    assert read(100, 10, 50) == 0.75
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0, 1, 2})
    tick = 3
    assert read(200, 110, 150) == 0


def test_active_files_count_as_free_on_request(tmp_path: Path) -> None:
    proc = process(tmp_path, "0::/", ("/", "fs", "cgroup2", "rw"))
    stat = f"inactive_file {GIB}\nactive_file {2 * GIB}"
    files(tmp_path / "fs", memory__max=8 * GIB, memory__current=8 * GIB, memory__stat=stat)
    assert machine_limits.memory(proc).available == GIB
    assert machine_limits.memory(proc, drops_active_files=True).available == 3 * GIB
