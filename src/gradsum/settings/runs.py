"""Run IDs, which tell two starts of a job apart even if they have the same name, or none.

A run ID comes only from a launcher that has started all workers of the job, so that they agree on
it. Workers that were started separately have none; only the name of their job identifies them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final, NamedTuple

from gradsum.settings import launchers

DEFAULT_JOB: Final = "default"
RUN_VARIABLE: Final = "GRADSUM_LAUNCHER_RUN"
"""Set by gradsum's launchers to the run ID, if they have one."""
NAME_VARIABLE: Final = "GRADSUM_RUN_NAME"
"""For scripts: a name that is equal on all machines of a run, and after its restarts."""
FALLBACK_VARIABLE: Final = launchers.FALLBACK_VARIABLE


class Run(NamedTuple):
    """Identifies one launch of a job, by an ID or by the store in which workers agree on one."""

    id: str = ""
    store: tuple[str, int] | None = None  # torchrun's store, where the workers agree on an ID
    one_node: bool = False  # all workers are on the machine of that store


def find_run(env: Mapping[str, str], world_size: int | None) -> Run:
    """Identify this launch of the job from the environment variables that its launcher set.

    The result is empty unless that launcher started all ``world_size`` workers.
    """
    size = "" if world_size is None else str(world_size)
    # ROLE_WORLD_SIZE is the launcher's count even if a script has overwritten WORLD_SIZE.
    started = env.get("ROLE_WORLD_SIZE")
    if env.get("GRADSUM_LAUNCHER"):
        return Run(env.get(RUN_VARIABLE, "") if started in (None, size) else "")  # None: a relay
    if env.get("TORCHELASTIC_RUN_ID") and started == size:
        return _find_torchrun(env)
    place = launchers.read_ranks(env)
    if "rank" not in place or "world_size" not in place or place["world_size"].text != size:
        return Run()
    match place["rank"].variable:
        # The components of a heterogeneous step have different job IDs.
        case "SLURM_PROCID" if env.get("SLURM_STEP_ID") and "SLURM_HET_SIZE" not in env:
            if job := env.get("SLURM_JOB_ID"):
                return Run(make_id(env.get("SLURM_CLUSTER_NAME"), job, env["SLURM_STEP_ID"]))
        case "OMPI_COMM_WORLD_RANK" if env.get("PMIX_NAMESPACE"):
            # The namespaces of Open MPI 4 differ in only 16 bits; this value is random.
            nonce = env.get("OMPI_MCA_orte_precondition_transports")
            return Run(make_id(env["PMIX_NAMESPACE"], nonce))
    return Run()


def _find_torchrun(env: Mapping[str, str]) -> Run:
    if env.get(RUN_VARIABLE) and env.get("GRADSUM_DROP_IN"):  # of gradsum run
        return Run(env[RUN_VARIABLE])
    host, port = env.get("MASTER_ADDR"), env.get("MASTER_PORT", "")
    if not host or not port.isdecimal():
        return Run()
    if env.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        return Run(store=(host, int(port)), one_node=env.get("GROUP_WORLD_SIZE") == "1")
    return Run(make_id(host, port))  # the first node has sent its name and a free port to all


def is_unnamed(job: str, origin: str, env: Mapping[str, str]) -> bool:
    """Return whether the name of a job is a fallback rather than the user's choice."""
    inherited = origin == "GRADSUM_JOB" and env.get(FALLBACK_VARIABLE) == job
    return inherited or origin in ("default", FALLBACK_VARIABLE, "SLURM_JOB_ID")


def make_id(*parts: object) -> str:
    """Return an ID for one launch of a job by hashing the values that identify it."""
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]
