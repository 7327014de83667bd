"""Errors that prevent a process from joining a job, with hints specific to its launcher.

The coordinator's hints mention RANK, which a user of torchrun or Slurm never sets. This module
substitutes the options of the launcher in use.
"""

from __future__ import annotations

import multiprocessing
from typing import Final, NamedTuple

from gradsum.errors import ConfigError, Refused, UsageError
from gradsum.scheduler.coordinator.members.admission import IN_ALL, OWN_RANK
from gradsum.settings.table import Settings


class _LauncherHints(NamedTuple):
    """Launcher-specific advice that replaces the generic phrases in errors about joining a job."""

    own_rank: str
    in_all: str = IN_ALL


_MACHINES: Final = f"{IN_ALL} (--nnodes times --nproc-per-node, each machine with its --node-rank)"


def _launcher_hints(settings: Settings) -> _LauncherHints:
    origin = settings.origin("rank")
    if settings.launcher is not None:
        return _LauncherHints("every gradsum launch its own --node-rank", _MACHINES)
    if settings.origin("restart_count") == "TORCHELASTIC_RESTART_COUNT":
        own = "every torchrun its own --node-rank, and every job its own coordinator"
        return _LauncherHints(own, _MACHINES)
    if origin == "SLURM_PROCID":
        own = "every process its own rank: start them all with one srun"
        return _LauncherHints(own, f"{IN_ALL} (srun --ntasks)")
    if origin == "JOB_COMPLETION_INDEX":
        return _LauncherHints("every pod its own index: completionMode: Indexed")
    if origin.startswith("flag"):
        return _LauncherHints("every process its own rank= in gradsum.init()")
    return _LauncherHints(f"every process its own {'RANK' if origin == 'default' else origin}")


def with_launcher_hint(error: Refused, settings: Settings) -> Refused:
    """Return a copy of the coordinator's refusal whose hint names this launcher's options."""
    words = _launcher_hints(settings)
    hint = (error.hint or "").replace(OWN_RANK, words.own_rank).replace(IN_ALL, words.in_all)
    return Refused(error.message, peer=error.peer, hint=hint)


def require_rank(settings: Settings) -> None:
    """Raise ConfigError if the world size is set but the rank is not.

    If neither is set, the coordinator assigns a rank.
    """
    if settings.world_size is not None and settings.rank is None:
        raise ConfigError(
            f"the world size is {settings.world_size}, but a required setting is not set: rank",
            hint="set RANK, or start the workers with gradsum launch, which sets it",
        )


def check_not_bootstrapping() -> None:
    """Raise UsageError if a spawn or forkserver child is still importing the main script.

    This reads the same flag as multiprocessing's own check.
    """
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise UsageError(
            "gradsum.init() was called while a child process of multiprocessing, such as a worker "
            "of a DataLoader, imports the script: it has not finished its bootstrapping phase",
            hint="use the proper idiom in the main module, and call init() below it:\n\n"
            "    if __name__ == '__main__':\n        ...",
        )


def not_initialized_error() -> UsageError:
    """Build the error for a call before ``init()``, with a hint for DataLoader workers."""
    if multiprocessing.parent_process() is None:
        return UsageError("gradsum is not initialized: call gradsum.init()")
    return UsageError(
        "gradsum is not initialized in this multiprocessing child process",
        hint="a DataLoader worker is not a member of the job: give its dataset what it needs, "
        "such as Data(rank=gradsum.rank()); a process that trains calls gradsum.init()",
    )
