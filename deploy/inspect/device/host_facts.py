"""Describes this machine for a bug report, without loading torch."""

from __future__ import annotations

import os
import platform
import resource
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil

import gradsum
from gradsum.proto.transport.interfaces import list_interfaces
from gradsum.ranges import format_bytes
from gradsum.system import machine_limits

_DRIVER_VERSIONS: Final = ("/sys/module/nvidia/version", "/sys/module/amdgpu/version")


def describe_host() -> dict[str, Any]:
    """Return the versions, limits and network interfaces of this machine."""
    memory, limit = psutil.virtual_memory().total, machine_limits.memory().total
    return {
        "gradsum": gradsum.__version__,
        "python": platform.python_version(),
        "kernel": platform.release(),
        "driver": _read_driver_version(),
        "cores": os.cpu_count(),
        "usable_cores": machine_limits.cores(),
        "memory": memory,
        "cgroup_memory": limit if limit < memory else None,
        "open_files": list(resource.getrlimit(resource.RLIMIT_NOFILE)),
        "interfaces": [{"name": each.name, "mbits": each.speed} for each in list_interfaces("")],
    }


def _read_driver_version() -> str | None:
    for path in _DRIVER_VERSIONS:
        with suppress(OSError):
            return Path(path).read_text("ascii", "replace").strip()
    return None


def format_host(summary: Mapping[str, Any]) -> list[str]:
    """Return the lines for a summary that has the result of ``describe_host`` as "host"."""
    host = summary["host"]
    versions = {
        "gradsum": host["gradsum"],
        "Python": host["python"],
        "Linux": host["kernel"],
        "CUDA": summary.get("cuda"),
        "NCCL": summary.get("nccl"),
        "driver": host["driver"],
    }
    limit = host["cgroup_memory"]
    cgroup = "no cgroup limit" if limit is None else f"cgroup limit {format_bytes(limit)}"
    soft, hard = host["open_files"]
    interfaces = [
        f"{each['name']} ({each['mbits'] / 1000:g} Gbit/s)" if each["mbits"] else each["name"]
        for each in host["interfaces"]
    ]
    return [
        ", ".join(f"{name} {version or 'not found'}" for name, version in versions.items()),
        f"{host['usable_cores']:g} of {host['cores']} cores, {format_bytes(host['memory'])} of "
        f"memory ({cgroup}), {soft} open files (hard limit {hard})",
        f"interfaces: {', '.join(interfaces)}",
    ]
