"""Chooses how long a job of ``gradsum run`` waits for a machine that is silent.

If torchrun can restart the job, a quick failure leads to that. Otherwise waiting is its only way
to finish.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module

from gradsum.settings.table import Settings


def choose_waiting(words: Sequence[str], settings: Settings) -> dict[str, str]:
    """Return the workers' variables for torchrun's arguments ``words``, which must be valid."""
    torchrun = import_module("torch.distributed.run")
    args = torchrun.parse_args(words)
    least, most = torchrun.parse_min_max_nnodes(args.nnodes)
    is_given = any(settings.origin(name) != "default" for name in ("lease", "extend_lease"))
    if is_given or args.max_restarts or least < most:
        return {}
    variables = {"GRADSUM_EXTEND_LEASE": "1"}
    if not settings.coordinator and settings.origin("request_timeout") == "default":
        # It now applies only to a coordinator that has exited, and ours is restarted at once.
        variables["GRADSUM_REQUEST_TIMEOUT"] = str(settings.lease)
    return variables
