"""Scripts that do not use gradsum: ``--override-backend``, and the note that no worker has joined.

The workers' side is ``_gradsum_autoload``. Torch loads it as an entry point, unless that is
disabled. A ``sitecustomize`` module covers that case, but not a wrapper script that replaces
PYTHONPATH, so both are used. ``--preload`` starts from the same module.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from _gradsum_autoload import (
    ENCRYPT_VARIABLE,
    JOINED,
    NODE_VARIABLE,
    OVERRIDE_VARIABLE,
    STARTED,
    WORKER_VARIABLE,
)
from gradsum.deploy.service.node import has_all_markers
from gradsum.system.summary_notes import Topic, read_notes

_SITE: Final = Path(__file__).with_name("startup")


def prepare_workers(
    env: Mapping[str, str], *, override: bool, encrypts: bool = False, preload: bool = False
) -> dict[str, str]:
    """Return the variables to add to the workers' ``env``.

    Args:
        encrypts: Whether the job has keys and several machines, so that its groups are taken over.
    """
    variables = {OVERRIDE_VARIABLE: "1"} if override else {}
    if WORKER_VARIABLE in env:  # a worker of another job has started this launcher
        variables[WORKER_VARIABLE] = ""
    if encrypts or ENCRYPT_VARIABLE in env:
        variables[ENCRYPT_VARIABLE] = "1" if encrypts else ""
    if override or encrypts or preload or not _has_autoload(env):
        variables |= prepare_site(env)
    return variables


def prepare_site(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that makes Python run the ``sitecustomize`` module."""
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(_SITE), env.get("PYTHONPATH"))))}


def _has_autoload(env: Mapping[str, str]) -> bool:
    """Return whether torch will load its entry points."""
    return env.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") == "1"


def describe_unused_service(
    envs: Iterable[Mapping[str, str]], override: bool, means: str = "--override-backend"
) -> str | None:
    """Return a note if the workers with these environments should have joined, but none has."""
    folders = {Path(env[NODE_VARIABLE]) for env in envs if NODE_VARIABLE in env}
    if any((folder / JOINED).exists() or not has_all_markers(folder) for folder in folders):
        return None
    reasons = (note for folder in folders for note in read_notes(folder, Topic.KEPT_BACKEND))
    if reason := next(reasons, ""):
        return (
            "no worker joined the job, so gradsum was not used; the script's process group kept "
            f"its own backend: {reason}"
        )
    if override:
        return (
            f"no worker joined the job, so gradsum was not used; {means} needs a script "
            "that calls init_process_group() for all workers, in an environment with gradsum"
        )
    if any((folder / STARTED).exists() for folder in folders):
        return (
            "no worker joined the job, so torch.distributed ran without gradsum; add "
            '--override-backend, or call init_process_group("gradsum")'
        )
    return None
