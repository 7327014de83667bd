"""What is wrong with a tensor before it is registered: errors of this rank alone."""

from __future__ import annotations

from gradsum.errors import UsageError
from gradsum.proto.codings.names import form_of
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import validate_policy
from gradsum.scheduler.plan.table import NAME_HINT, TensorSpec, name_error


def require_valid(spec: TensorSpec, plan: Plan | None) -> None:
    """Raise NotBuilt for a policy of later, and UsageError for a name that cannot be sent, or for a
    compression that this job's plan rules out."""
    validate_policy(spec.policy, spec.name)
    wrong = name_error(spec.name)
    if wrong:
        raise UsageError(wrong, hint=NAME_HINT)
    form = form_of(spec.wire)
    if form is None or plan is None or not plan.relayed:
        return
    if form.feedback or form.momentum:
        raise UsageError(
            f"tensor {spec.name!r}: compression {spec.wire.rpartition('/')[0]!r} remembers what a "
            "rank has sent, but relays sum the ranks of each machine first",
            tensor=spec.name,
            hint="set GRADSUM_LOCAL=group, or off, for all workers; or leave out +ef and +nesterov",
        )
