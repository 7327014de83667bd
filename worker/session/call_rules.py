"""Refuses the collectives that a rank may not make at present."""

from __future__ import annotations

from collections.abc import Callable

from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import STATE, SUM
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.network.job_state import JobState


class CallRules:
    """What keeps a rank from taking part: it is not admitted, is catching up, or has joined.

    Attributes:
        solo: Checks each collective while a new rank runs code that the others have passed.
        joined: Whether this rank has called ``join`` and contributes to no sums.
        obstacle: The feature because of which sums cannot resume after ``join``.
    """

    def __init__(self, job: JobState) -> None:
        self._job = job
        self.solo: Callable[[str], None] | None = None
        self.joined = False
        self.obstacle = ""

    def require_may_gather(self, tag: str) -> None:
        """Raise UsageError unless this rank may gather now."""
        if self._job.outside:
            raise _refuse_outsider(f"gather {tag!r}")
        if self.solo is not None:
            self.solo(f"the collective {tag!r}")

    def require_may_submit(self, spec: TensorSpec) -> None:
        """Raise UsageError unless this rank may sum or broadcast this tensor now."""
        if self._job.outside:
            raise _refuse_outsider(f"tensor {spec.name!r}")
        policy = spec.policy
        if self.solo is not None and policy.op != STATE and policy.ranks != (self._job.rank,):
            self.solo(f"the collective on tensor {spec.name!r}")
        if self.joined and policy.kind == SUM:
            raise UsageError(
                f"tensor {spec.name!r}: this rank cannot push after calling join()"
                + (f" with {self.obstacle}" if self.obstacle else ""),
                tensor=spec.name,
                hint="sum before join(), or give all ranks the same number of batches and omit it",
            )


def _refuse_outsider(what: str) -> UsageError:
    return UsageError(
        f"{what}: this rank has not been admitted to the running job yet",
        hint="run the training loop with gradsum.State, whose first step admits this rank",
    )
