"""Limits and validation of running values, the tensors declared with ``op="state"`` (R1 to R6).

Any configuration that could silently lose or alter a value raises an error that names the tensor
and the remedy.
"""

from __future__ import annotations

from typing import Final

from gradsum.errors import UsageError
from gradsum.proto.dtypes import HALVES, numbers_of
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.plan.table import TensorSpec

MAX_ADDERS: Final = 4096
"""Maximum ranks for a running value, since each reply header has one bit per rank."""

NOTICE: Final = -1
"""The turn of a Gather that only informs the coordinator."""

RECEIPT: Final = "receipt"
"""The tag of the notice in which a rank that leaves lists its pushes (R6)."""

FINDING: Final = "lost pushes"
"""The tag of the notice with a worker's warning that a running value lacks pushes."""

RECEIPTS: Final = "receipts"
"""The key in a worker's counters for the number of receipts that it has got."""

MAX_RECEIPT: Final = 256 << 10
"""Maximum bytes of a receipt. It needs a few for each slice."""


def validate_running_value(spec: TensorSpec, plan: PlanMessage | None, size: int) -> None:
    """Raise UsageError if ``spec`` is a running value (a total kept on the servers) that this job
    cannot support.

    Args:
        spec: The tensor to check.
        plan: The current plan, or None if the job has no servers.
        size: The world size, or 0 if it is unbounded.
    """
    if spec.policy.op != STATE:
        return
    _validate_dtype(spec)
    why = hint = ""
    if size and spec.policy.root >= size:
        why = f"is to be seeded by rank {spec.policy.root} of a job of {size} workers"
        hint = f"ranks go from 0 to {size - 1}"
    elif plan is None:
        return
    elif plan.machines or plan.direct:
        why = "is not supported with relays, which sum each machine's pushes first"
        hint = "set GRADSUM_LOCAL=off for all workers"
    elif plan.deterministic:
        why = "depends on which rank pushes first, but this job is deterministic"
        hint = "unset GRADSUM_DETERMINISTIC, or omit op to sum synchronously"
    elif max((rank for rank, _ in plan.members), default=0) >= MAX_ADDERS:
        why = f"supports at most {MAX_ADDERS} workers"
        hint = "omit op to sum synchronously"
    if why:
        raise UsageError(f"the running value {spec.name!r} {why}", tensor=spec.name, hint=hint)


def _validate_dtype(spec: TensorSpec) -> None:
    """Raise UsageError if a running value (a total kept on the servers) uses half precision or
    compression.
    """
    if spec.dtype in HALVES or spec.dtype == "complex32":
        raise UsageError(
            f"the running value {spec.name!r} is {spec.dtype}, where small additions get lost",
            tensor=spec.name,
            hint="push float32, and convert the result",
        )
    if numbers_of(spec.wire) > 1 or spec.wire in HALVES:
        raise UsageError(
            f"the running value {spec.name!r} is pushed with compression, which running values do "
            "not support",
            tensor=spec.name,
            hint="disable compression for this tensor: its errors would accumulate",
        )
