"""A rank of a timed job: calls the methods of its workload that the driver names.

Ranks are forked from a process that has imported torch, which saves seconds for each. This module
must not import gradsum at the top, because the job decides which checkout to import it from.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from benchmarks.harness.cores import choose_cores
from benchmarks.harness.namespaces import enter_network
from benchmarks.harness.spec import Spec

_IDLE: Final = 1800.0  # seconds without a command after which the rank exits


def run_rank(
    spec: Spec,
    env: Mapping[str, str],
    folder: Path,
    place: tuple[int, str] | None,
    driver: Connection,
) -> None:
    """Join the job and answer the driver's commands. ``place`` is passed to ``enter_network``."""
    with (folder / "log").open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ.update(env)
    if spec.reserves_core:
        os.sched_setaffinity(0, choose_cores()[1:])
    if place:
        enter_network(*place)
    sys.path.insert(0, str(spec.tree / "src"))
    import gradsum

    _alias_former_modules(spec.tree)
    from benchmarks.harness.workload import create_workload, join_job

    if not Path(gradsum.__file__).is_relative_to(spec.tree):
        raise ImportError(f"gradsum was imported from {gradsum.__file__}, not from {spec.tree}")
    rank = int(os.environ["RANK"])
    workload = create_workload(spec, rank, folder)
    workload.prepare_process()
    join_job(spec, rank, folder)
    driver.send(workload.traits)
    while driver.poll(_IDLE):
        command = driver.recv()
        if isinstance(command, Spec):
            workload = create_workload(command, rank, folder)
            driver.send(workload.traits)
        else:
            driver.send(getattr(workload, command)())


def _alias_former_modules(tree: Path) -> None:
    """Let the workloads import modules of an older checkout by their current names."""
    if not (tree / "worker" / "public").is_dir():
        sys.modules["gradsum.worker.public"] = import_module("gradsum.worker")
    if not (tree / "deploy" / "commands").is_dir():
        status = import_module("gradsum.deploy.status")
        vars(status)["fetch_status"] = status.ask_now
        sys.modules["gradsum.deploy.inspect.status"] = status
