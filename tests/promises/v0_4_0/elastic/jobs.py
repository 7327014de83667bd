"""Runs a program as a job of its own, for those that need signals, joins or the Trainer.

A script ends with ``run_rank(globals())``. Its programs are functions that call ``report``.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass, field
from pathlib import Path

from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until


@dataclass
class Job:
    """How a program is started.

    Attributes:
        node_size: The ranks of a node, of two in all.
        min_workers: Makes the job elastic.
        joins: Whether the second rank starts without a rank, and joins the first.
        runs: How often the command is run in its directory.
    """

    node_size: int = 1
    min_workers: int | None = None
    joins: bool = False
    runs: int = 1
    variables: dict[str, str] = field(default_factory=dict)


def report(**values):
    """Add values to this rank's result."""
    from tests.promises.program_rank import encode

    path = Path(os.environ["RESULT_FILE"])
    earlier = json.loads(path.read_text()) if path.exists() else {}
    path.write_text(json.dumps(earlier | encode(values)))


def get_run():
    """Return how often the command has run before."""
    return int(os.environ["RUN_NUMBER"])


def run_rank(programs):
    programs[sys.argv[1]]()


def run_job(script, name, job, folder, **env):
    """Return the exit code and the reported values of each rank, for each run."""
    return [_run_once(script, name, job, folder, run, env) for run in range(job.runs)]


def _run_once(script, name, job, folder, run, env):
    words = [sys.executable, str(script), name]
    paths = list(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    options = [] if job.min_workers is None else ["--min-workers", str(job.min_workers)]
    if job.joins:
        options += ["--max-workers", "2"]
    files = [folder / f"result.{run}.{rank}" for rank in range(2)]
    daemons = Daemons(folder, **job.variables, **env)
    try:
        daemons.start(1 if job.joins else 2, 1, None, *options)
        ranks = []
        for rank, file in enumerate(files):
            node = folder / f"node.{run}.{rank // job.node_size}"
            node.mkdir(exist_ok=True)
            variables = {
                "GRADSUM_COORDINATOR": daemons.address,
                "GRADSUM_STALL_TIMEOUT": str(START),
                "GRADSUM_NODE": str(node),
                "GLOO_SOCKET_IFNAME": "lo",
                "PYTHONPATH": os.pathsep.join(paths),
                "RESULT_FILE": str(file),
                "RUN_NUMBER": str(run),
                "LOCAL_RANK": str(rank % job.node_size),
                "LOCAL_WORLD_SIZE": str(job.node_size),
            }
            if not (job.joins and rank):
                variables |= {"RANK": str(rank), "WORLD_SIZE": "1" if job.joins else "2"}
            ranks.append(daemons.spawn(words, **variables))
        until(
            lambda: not any(rank.running for rank in ranks),
            2 * START,
            lambda: "the ranks have ended:\n" + "\n".join(rank.tail for rank in ranks),
        )
        print(*(rank.tail for rank in ranks), sep="\n")  # pytest shows it after a failure
        return [
            {"exit code": rank.returncode} | json.loads(file.read_text() if file.exists() else "{}")
            for rank, file in zip(ranks, files, strict=True)
        ]
    finally:
        daemons.close()
