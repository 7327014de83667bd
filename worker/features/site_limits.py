"""Refuses the tensors that cannot pass through the relay of a site."""

from __future__ import annotations

from gradsum.proto.codings.names import form_of
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.features.conflicts import (
    RUNNING_VALUES,
    SITES,
    STATEFUL_COMPRESSION,
    Use,
    refuse,
)


def require_site_support(spec: TensorSpec, site: str) -> None:
    """Raise UsageError if a tensor needs each rank's push to reach the servers by itself."""
    use, form = Use(f" (this rank's is {site!r})", spec.name), form_of(spec.wire)
    if form is not None and (form.feedback or form.momentum):
        what = f"tensor {spec.name!r}: compression {spec.wire.rpartition('/')[0]!r}"
        refuse(STATEFUL_COMPRESSION, SITES, use, caller=what)
    if spec.policy.op == STATE:
        refuse(RUNNING_VALUES, SITES, use, caller=f"the running value {spec.name!r}")
