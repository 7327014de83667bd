"""Finds and names the processes that a script has left behind."""

from __future__ import annotations

import os
import re
import resource
import shlex
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from gradsum.deploy.terminal_text import printable

MAX_NAMED: Final = 20  # processes in one report
MAX_COMMAND: Final = 200  # characters of a command line

_RLIMIT_LOCKS: Final = 10  # Linux has not enforced it since 2.4
_HELPERS: Final = re.compile(
    r"-c '(import sys; )?from multiprocessing\.(resource_tracker|forkserver) import main"
    r"|^\S*/torch_shm_manager"
)
"""The command lines of library processes that exit by themselves just after their script."""


def describe(action: str, processes: Iterable[psutil.Process]) -> list[str]:
    """Return a line for each live process that says what ``action`` the launcher takes."""
    lines = []
    for process in sorted(set(processes), key=lambda process: process.pid):
        with suppress(psutil.Error):
            command = shlex.join(process.cmdline() or [process.name()])
            has_exited = not process.memory_info().vms  # it loses its command line with its memory
            if has_exited or _HELPERS.search(command):
                continue
            if len(command) > MAX_COMMAND:
                command = command[:MAX_COMMAND] + "..."
            lines.append(f"{action} process {process.pid} of the script: {printable(command)}")
    if len(lines) > MAX_NAMED:
        lines[MAX_NAMED:] = [f"{action} {len(lines) - MAX_NAMED} more processes of the script"]
    return lines


def is_running(process: psutil.Process) -> bool:
    """Return whether a process has not exited. It need not have been reaped."""
    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False


def find_marked(name: str) -> list[psutil.Process]:
    """Return the other processes that descend from one that has called ``mark_descendants``."""
    return [it for it in psutil.process_iter() if it.pid != os.getpid() and is_marked(it, name)]


def mark_descendants(name: str) -> None:
    """Let ``is_marked`` recognize this process and all that it starts from now on.

    The mark is the value of an unused resource limit. Unlike a variable, a session or a parent, a
    process keeps that when it detaches itself.
    """
    with suppress(OSError, ValueError):  # an administrator has lowered the hard limit
        resource.setrlimit(_RLIMIT_LOCKS, (_encode(name), resource.getrlimit(_RLIMIT_LOCKS)[1]))


def is_marked(process: psutil.Process, name: str) -> bool:
    """Return whether a process descends from one that has called ``mark_descendants(name)``."""
    try:
        limits = Path(f"/proc/{process.pid}/limits").read_text()
    except OSError:
        return False
    return re.search(rf"^Max file locks +{_encode(name)} ", limits, re.MULTILINE) is not None


def _encode(name: str) -> int:
    return (1 << 40) + zlib.crc32(name.encode(errors="replace"))
