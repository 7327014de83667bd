"""Rank variables, as torchrun sets them, for the workers of one launcher.

The launcher's values take precedence over inherited ones, so inherited variables about ranks are
removed. All other variables are passed on unchanged. Under srun or mpirun each process that they
start is a launcher of its own.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping
from dataclasses import dataclass

from gradsum.errors import ConfigError
from gradsum.settings import launchers, runs

_RANKS = (
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "GROUP_RANK",
    "GROUP_WORLD_SIZE",
    "ROLE_RANK",
    "ROLE_WORLD_SIZE",
    "GRADSUM_RANK",
    "GRADSUM_WORLD_SIZE",
    "GRADSUM_LOCAL_RANK",
    "GRADSUM_LOCAL_SIZE",
)
_JOB = (
    runs.RUN_VARIABLE,
    runs.FALLBACK_VARIABLE,
    "GRADSUM_COORDINATOR",
    "GRADSUM_JOB",
    "GRADSUM_LAUNCHER",
    "GRADSUM_NODE",
    "GRADSUM_NODE_SIZE",
    "GRADSUM_OWNER",
    "GRADSUM_RESTART_COUNT",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_RESTART_COUNT",
)
_PODS = ("PET_NNODES", "PET_NODE_RANK")  # set by Kubeflow for the launcher in each pod of a job
DEFAULT_MASTER_PORT = 29_500  # torchrun's default; several launchers cannot agree on a free port


@dataclass(frozen=True, slots=True)
class Layout:
    """This launcher's position in the job, from which its workers' ranks are derived.

    It has index ``launcher`` among ``launchers``, each with ``workers`` workers, and index
    ``host_index`` among the ``host_launchers`` on its host.
    """

    workers: int
    launchers: int = 1
    launcher: int = 0
    host_launchers: int = 1
    host_index: int = 0

    @property
    def world(self) -> int:
        return self.workers * self.launchers

    @property
    def host_workers(self) -> int:
        return self.workers * self.host_launchers

    def rank(self, local: int) -> int:
        """Return the global rank of this launcher's worker number ``local``."""
        return self.launcher * self.workers + local


def layout(workers: int, nodes: int | None, node: int | None, env: Mapping[str, str]) -> Layout:
    """Determine this launcher's index and the number of launchers in the job.

    They come from --node-rank and --nnodes, else from an outer launcher such as srun. The default
    is a single launcher. Raise ConfigError if they are invalid.
    """
    outer = {} if nodes == 1 or node is not None else _outer(env)
    if nodes is None and node is None and "world_size" in outer:
        host_launchers, host_index = outer.get("local_size", 1), outer.get("local_rank", 0)
        return Layout(workers, outer["world_size"], outer["rank"], host_launchers, host_index)
    nodes = 1 if nodes is None else nodes
    if node is None and nodes > 1:
        node = outer.get("rank")
    if node is None and nodes > 1:
        raise ConfigError("--nnodes needs --node-rank", hint=f"--node-rank 0 to {nodes - 1}")
    if not 0 <= (node or 0) < nodes:
        raise ConfigError(
            f"--node-rank {node} must be less than --nnodes {nodes}", hint="node ranks start at 0"
        )
    return Layout(workers, nodes, node or 0)


def _outer(env: Mapping[str, str]) -> dict[str, int]:
    """Return this launcher's number and the number of launchers, from the variables of srun, mpirun
    or Kubernetes; {} if there are none. A size without a rank is ignored."""
    pods = [env.get(name, "") for name in _PODS]
    if all(text.isascii() and text.isdecimal() for text in pods):  # "1:4": an elastic job
        return {"world_size": int(pods[0]), "rank": int(pods[1])}
    inherited = {*_RANKS, "GRADSUM_LAUNCHER"}
    if "SLURM_STEP_ID" not in env:
        inherited.add("SLURM_PROCID")  # in a batch script, which is the job's only launcher
    found = launchers.read_ranks({name: v for name, v in env.items() if name not in inherited})
    for variable, text in found.values():
        if not (text.isascii() and text.isdecimal()):
            raise ConfigError(
                f"{variable}={text!r} is not a number", hint="check the launcher that sets it"
            )
    return {name: int(text) for name, (_, text) in found.items()} if "rank" in found else {}


def read_pod_index(env: Mapping[str, str]) -> int | None:
    """Return the index of a Kubernetes Job's pod, unless another launcher numbers this one."""
    others = {name: value for name, value in env.items() if name != "JOB_COMPLETION_INDEX"}
    return None if _outer(others) else _outer(env).get("rank")


def choose_run_id(where: Layout, env: Mapping[str, str]) -> str:
    """Return the ID that distinguishes this launch of a job from other launches.

    A single launcher generates one. Several share the ID of their srun or mpirun, or else get "".
    """
    if where.launchers == 1:
        return uuid.uuid4().hex
    return runs.find_run(clean(env), where.launchers).id


def first_host(nodelist: str) -> str:
    """Return the first name of a Slurm node list: ``node[03-05,9],x1`` -> ``node03``."""
    match = re.match(r"([^,\[]+)(?:\[([^-,\]]+))?", nodelist)
    return match[1] + (match[2] or "") if match else ""


def without_ranks(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without an outer launcher's variables about ranks."""
    return {name: value for name, value in env.items() if name not in _RANKS}


def without_global_rank(env: Mapping[str, str]) -> dict[str, str]:
    """Remove the global rank variables, for a worker whose rank the coordinator will assign."""
    said = {*_RANKS, "TORCHELASTIC_RUN_ID"}  # with it, frameworks expect torchrun's ranks
    return {name: value for name, value in env.items() if name not in said or "LOCAL" in name}


def clean(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without variables about ranks and jobs."""
    return {name: value for name, value in without_ranks(env).items() if name not in _JOB}


def master_address(
    where: Layout, env: Mapping[str, str], address: str | None, port: int | None
) -> dict[str, str]:
    """MASTER_ADDR and MASTER_PORT for torch.distributed. gradsum itself needs neither.

    With several launchers each value comes from the option, the inherited variable, or the ``PET_``
    variable that Kubeflow Trainer sets, in this order; under Slurm the address defaults to the
    first node. MASTER_ADDR is set only if it is known, since a wrong one would be worse than none.

    Args:
        port: required for a single launcher.
    """
    if where.launchers == 1:
        return {"MASTER_ADDR": address or "127.0.0.1", "MASTER_PORT": str(port)}
    nodes = env.get("SLURM_STEP_NODELIST") or env.get("SLURM_JOB_NODELIST") or ""
    host = address or env.get("MASTER_ADDR") or env.get("PET_MASTER_ADDR") or first_host(nodes)
    inherited = env.get("MASTER_PORT") or env.get("PET_MASTER_PORT")
    chosen = str(port or inherited or DEFAULT_MASTER_PORT)
    return {"MASTER_PORT": chosen} | ({"MASTER_ADDR": host} if host else {})


def worker_variables(where: Layout, local: int) -> dict[str, str]:
    """Return torchrun's rank variables for this launcher's worker with index ``local``."""
    rank, world = str(where.rank(local)), str(where.world)
    return {
        "RANK": rank,
        "WORLD_SIZE": world,
        "LOCAL_RANK": str(where.host_index * where.workers + local),
        "LOCAL_WORLD_SIZE": str(where.host_launchers * where.workers),
        "GROUP_RANK": str(where.launcher),
        "GROUP_WORLD_SIZE": str(where.launchers),
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": world,
    }
