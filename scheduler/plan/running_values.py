"""What a running value asks of its tensor, and of the job (R1 to R4).

Each reason why one cannot be had is an error that names the tensor and the remedy: the values of a
job must not get lost, or differ from what was pushed, without a word.
"""

from __future__ import annotations

from typing import Final

from gradsum.errors import UsageError
from gradsum.proto.dtypes import HALVES, numbers_of
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.plan.table import TensorSpec

MAX_ADDERS: Final = 4096
"""Ranks that can add to a running value: a reply has a bit for each in its header."""


def validate_running_value(spec: TensorSpec, plan: PlanMessage | None, size: int) -> None:
    """UsageError for a running value that this job cannot have. plan: None without servers.
    size: of the job, 0 if it has no limit."""
    if spec.policy.op != STATE:
        return
    _validate_dtype(spec)
    why = hint = ""
    if size and spec.policy.root >= size:
        why = f"is to be seeded by rank {spec.policy.root} of a job of {size} workers"
        hint = f"ranks go from 0 to {size - 1}"
    elif plan is None:
        return
    elif plan.machines:
        why = "cannot be kept while machines sum their ranks' pushes first"
        hint = "set GRADSUM_LOCAL=off for all workers"
    elif plan.deterministic:
        why = "depends on which rank pushes first, but this job is deterministic"
        hint = "leave out GRADSUM_DETERMINISTIC, or sum in rounds: declare no op"
    elif max((rank for rank, _ in plan.members), default=0) >= MAX_ADDERS:
        why = f"is for at most {MAX_ADDERS} workers"
        hint = "sum in rounds: declare no op"
    if why:
        raise UsageError(f"the running value {spec.name!r} {why}", tensor=spec.name, hint=hint)


def _validate_dtype(spec: TensorSpec) -> None:
    """UsageError if its numbers would not be kept as they are pushed."""
    if spec.dtype in HALVES or spec.dtype == "complex32":
        raise UsageError(
            f"the running value {spec.name!r} is {spec.dtype}, where small additions get lost",
            tensor=spec.name,
            hint="push float32, and convert the result",
        )
    if numbers_of(spec.wire) > 1 or spec.wire in HALVES:
        raise UsageError(
            f"the running value {spec.name!r} is pushed with compression",
            tensor=spec.name,
            hint="leave out compression for this name: what it loses would add up",
        )
