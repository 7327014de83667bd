"""Makes one job of a rendezvous, although its machines may have different variables.

Each worker derives the name of its job and its run ID from its own environment. Variables are added
only where the results would differ.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from gradsum.config import load
from gradsum.deploy.service.worker_environment import clean
from gradsum.settings.runs import FALLBACK_VARIABLE, RUN_VARIABLE

JOB_VARIABLE: Final = "GRADSUM_JOB"


class JobName(NamedTuple):
    """What one machine's workers would call their job without ``--rdzv-id``."""

    name: str
    origin: str  # of the setting
    shares_store: bool  # their run ID comes from torchrun's store, and not from its address


def read_name(env: Mapping[str, str]) -> JobName:
    """Return the name that workers derive from the environment of their launcher."""
    settings = load({}, clean(env) | {JOB_VARIABLE: env.get(JOB_VARIABLE, "")})
    shares_store = env.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE") != "1"
    return JobName(settings.job, settings.origin("job"), shares_store)


def unify(names: Sequence[JobName], run: str) -> dict[str, str]:
    """Return the variables that put the workers of all machines into one job.

    The lowest node with GRADSUM_JOB names it. Otherwise ``--rdzv-id`` does, and without that the
    lowest node that has a name. ``run`` is the run ID, if one is needed.
    """
    variables = {}
    if chosen := [each.name for each in names if each.origin == JOB_VARIABLE]:
        variables[JOB_VARIABLE] = chosen[0]
    elif len({each.name for each in names}) > 1:
        variables[FALLBACK_VARIABLE] = next(it.name for it in names if it.origin != "default")
    if len({each.shares_store for each in names}) > 1:
        variables[RUN_VARIABLE] = run
    return variables
