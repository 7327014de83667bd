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
_FORMER_MODULES: Final = {
    "deploy.inspect.status": "deploy.commands.status",
    "deploy.inspect.bench.contenders": "deploy.bench.contenders",
    "deploy.inspect.bench.payload": "deploy.bench.payload",
    "deploy.plan.estimator.rates": "scheduler.estimator.rates",
}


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
    """Let the workloads import the modules of a checkout before 0.10.0 by their current names."""
    if (tree / "deploy" / "inspect").is_dir():
        return
    for present, former in _FORMER_MODULES.items():
        sys.modules[f"gradsum.{present}"] = import_module(f"gradsum.{former}")
