"""Ranks, sizes and job names from the variables that torchrun, Slurm, MPI and others set.

- Rank, size and local rank come from one launcher, the innermost. Another one adds what that one
  leaves out, but only if both agree on rank and size.
- A shell inside a Slurm allocation is not one of its tasks, whatever the allocation's variables
  say.
- Values stay strings: ``config.load`` converts them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple


class EnvValue(NamedTuple):
    """An unparsed value and the environment variable that it came from."""

    variable: str
    text: str


EnvValues = dict[str, EnvValue]
"""The values that a launcher provides, by the name of the setting."""

FALLBACK_VARIABLE: Final = "GRADSUM_LAUNCHER_JOB"
"""Set by gradsum's launchers to the name of the job, unless the user has chosen that name."""

_RANK_SETTINGS: Final = ("rank", "world_size", "local_rank", "local_size")
_SPECIAL_STEPS: Final = 0xFFFF_FFF0
"""Slurm's step ids from here on are batch scripts, salloc's shell and the like."""


def _make_reader(*variables: str, mark: str = "") -> Callable[[Mapping[str, str]], EnvValues]:
    """Return a function that reads a launcher's rank variables from an environment.

    Args:
        variables: their names, in the order of ``_RANK_SETTINGS``; trailing ones may be omitted.
        mark: a variable that must also be set, to rule out another launcher with the same names.
    """

    def read(env: Mapping[str, str]) -> EnvValues:
        if mark and not env.get(mark):
            return {}
        pairs = zip(_RANK_SETTINGS, variables, strict=False)
        return {name: EnvValue(v, env[v]) for name, v in pairs if env.get(v)}

    return read


def _srun(env: Mapping[str, str]) -> EnvValues:
    found = _make_reader("SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID")(env)
    if "rank" not in found or (not _is_task(env) and env.get("SLURM_NTASKS") != "1"):
        return {}
    if _is_task(env) and env.get("SLURM_STEP_NUM_TASKS"):  # SLURM_NTASKS may be the allocation's
        found["world_size"] = EnvValue("SLURM_STEP_NUM_TASKS", env["SLURM_STEP_NUM_TASKS"])
    return found | _tasks_here(env)


def _is_task(env: Mapping[str, str]) -> bool:
    """Return whether srun started this process.

    Containers may have only some of its variables; a batch script has those of its first task,
    without a step ID.
    """
    step = env.get("SLURM_STEP_ID", "")
    return int(step) < _SPECIAL_STEPS if step.isdecimal() else env.get("ENVIRONMENT") != "BATCH"


def _tasks_here(env: Mapping[str, str]) -> EnvValues:
    """Return the number of Slurm tasks on this node, parsed from strings such as ``4(x2),3``.

    The allocation's counts are only a fallback, since a job step may use different ones.
    """
    counts: list[str] = []
    for part in env.get("SLURM_STEP_TASKS_PER_NODE", "").split(","):
        if match := re.fullmatch(r"(\d+)(?:\(x(\d{1,6})\))?", part):
            counts += [match[1]] * int(match[2] or 1)
    node, local = _number(env, "SLURM_NODEID"), _number(env, "SLURM_LOCALID")
    if node < len(counts):
        return {"local_size": EnvValue("SLURM_STEP_TASKS_PER_NODE", counts[node])}
    if local < (asked := _number(env, "SLURM_NTASKS_PER_NODE")):
        return {"local_size": EnvValue("SLURM_NTASKS_PER_NODE", str(asked))}
    nodes = _number(env, "SLURM_NNODES")
    if nodes and local < (even := _number(env, "SLURM_NTASKS") // nodes):
        return {"local_size": EnvValue("SLURM_NTASKS", str(even))}
    return {}


def _number(env: Mapping[str, str], name: str) -> int:
    text = env.get(name, "")
    return int(text) if text.isdecimal() else 0


def _bpslaunch(env: Mapping[str, str]) -> EnvValues:
    """Convert BytePS's machine numbers and workers per machine to ranks."""
    names = ("DMLC_WORKER_ID", "DMLC_NUM_WORKER", "BYTEPS_LOCAL_RANK", "BYTEPS_LOCAL_SIZE")
    found = _make_reader(*names)(env)
    if not all(name in found and found[name].text.isdecimal() for name in _RANK_SETTINGS):
        return {}
    machine, machines, local, size = (int(found[name].text) for name in _RANK_SETTINGS)
    return found | {
        "rank": EnvValue("DMLC_WORKER_ID", str(machine * size + local)),
        "world_size": EnvValue("DMLC_NUM_WORKER", str(machines * size)),
    }


_TORCHRUN: Final = _make_reader("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
_LAUNCHERS: Final[Mapping[str, Callable[[Mapping[str, str]], EnvValues]]] = {
    "torchrun": _TORCHRUN,  # gradsum launch and many others set the same variables
    "horovodrun": _make_reader(
        "HOROVOD_RANK", "HOROVOD_SIZE", "HOROVOD_LOCAL_RANK", "HOROVOD_LOCAL_SIZE"
    ),
    "bpslaunch": _bpslaunch,
    "mpirun of Open MPI": _make_reader(
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
    ),
    "mpirun of MPICH and Intel MPI": _make_reader(
        "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS", mark="MPI_LOCALRANKID"
    ),
    "srun": _srun,  # after every mpirun, which may use srun to reach other nodes
    # srun's PMI variables may be old
    "PMI": _make_reader("PMI_RANK", "PMI_SIZE", "PMI_LOCAL_RANK", "PMI_LOCAL_SIZE"),
    "PMIx": _make_reader("PMIX_RANK"),
    "an indexed Job of Kubernetes": _make_reader("JOB_COMPLETION_INDEX"),
}
"""Launchers from the innermost to the outermost, if one runs inside another."""


def launcher_values(env: Mapping[str, str]) -> EnvValues:
    """Read the ranks, sizes, job name and restart count that launchers set in the environment."""
    found = read_ranks(env)
    run = env.get("TORCHELASTIC_RUN_ID", "")
    # torchrun without a rendezvous ID sets "none", which would be the name of every such job
    for variable, text in (
        ("TORCHELASTIC_RUN_ID", "" if run == "none" else run),
        (FALLBACK_VARIABLE, env.get(FALLBACK_VARIABLE, "")),
        ("SLURM_JOB_ID", env.get("SLURM_JOB_ID", "")),
    ):
        if text:
            found.setdefault("job", EnvValue(variable, text))
    if restarts := env.get("TORCHELASTIC_RESTART_COUNT"):
        found["restart_count"] = EnvValue("TORCHELASTIC_RESTART_COUNT", restarts)
    return found


def read_ranks(env: Mapping[str, str]) -> EnvValues:
    """Read whichever of rank, world size, local rank and local size the launchers have set."""
    if env.get("GRADSUM_LAUNCHER"):  # the coordinator provides the rest
        return _TORCHRUN(env)
    every = [read(env) for read in _LAUNCHERS.values()]
    found = next((values for values in every if "rank" in values), {})
    for values in every:
        both = {"rank", "world_size"} & found.keys() & values.keys()
        if all(found[name].text == values[name].text for name in both):
            found = values | found
    return found


def multiprocess_hint(env: Mapping[str, str]) -> str:
    """Describe why the environment suggests a multi-process job, or return "" if it does not."""
    found = read_ranks(env)
    # A container may set RANK=0 for a single process. If it has others, those are refused.
    rank = found.get("rank")
    if rank and "world_size" not in found and (rank.variable, rank.text) != ("RANK", "0"):
        return f"{rank.variable} is {rank.text}, but no world size is set"
    if env.get("TORCHELASTIC_RUN_ID") or env.get("GRADSUM_LAUNCHER"):
        return ""  # the user asked for one process, regardless of outer launchers
    for launcher, read in _LAUNCHERS.items():
        size = read(env).get("world_size")
        if size and size.text != "1":
            return f"{launcher} has started {size.text} processes ({size.variable})"
    return ""
