"""For workloads whose ranks stand for machines, and run real launchers there."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial

import psutil

from benchmarks.harness.launched import kill_tree
from benchmarks.harness.spec import Spec
from gradsum.system.parent_death import end_with_parent


def name_machine(spec: Spec) -> str:
    """Make this machine's address its host name, and return it."""
    if not spec.needs_lab:
        raise ValueError(f"{spec.workload} needs a network namespace for each machine: set mbit")
    address = next(a.address for a in psutil.net_if_addrs()["eth0"] if a.family == socket.AF_INET)
    socket.sethostname(address)  # the peers publish their host names, and there is no DNS
    return str(address)


def start_python(
    words: Sequence[str], env: Mapping[str, str], stack: ExitStack
) -> subprocess.Popen[bytes]:
    """Run Python outside this rank's job. It is killed with its children when ``stack`` closes."""
    inherited = {k: v for k, v in os.environ.items() if not k.endswith(("RANK", "WORLD_SIZE"))}
    inherited["TORCH_CPP_LOG_LEVEL"] = "ERROR"  # a warning for each address without a name
    process = subprocess.Popen(
        [sys.executable, *words],
        stdin=subprocess.DEVNULL,
        env={**inherited, **env},
        preexec_fn=partial(end_with_parent, os.getpid()),
    )
    stack.callback(kill_tree, process)
    return process
