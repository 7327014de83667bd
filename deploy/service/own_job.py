"""Ties a launcher's servers to its job, and follows that job on a service that runs others too."""

from __future__ import annotations

import uuid
from dataclasses import replace
from typing import Any, Final

from gradsum.deploy.service.daemons import ServicePlan, fetch_status
from gradsum.errors import Unreachable
from gradsum.settings.table import Settings

OWNER_VARIABLE: Final = "GRADSUM_OWNER"


def add_owner(plan: ServicePlan, owner: str = "") -> ServicePlan:
    """Return ``plan`` with the ID that its daemons share with the workers, by default a new one."""
    return replace(plan, variables=plan.variables | {OWNER_VARIABLE: owner or uuid.uuid4().hex})


def fetch_own_status(
    settings: Settings, address: str, plan: ServicePlan, timeout: float | None = None
) -> dict[str, Any] | None:
    """Return the status of this launcher's job, or None if the coordinator does not answer.

    Its state is "idle" if only other jobs run. The launcher that has started the coordinator gets
    the status of any job, since its exit would end that.
    """
    owner = plan.variables.get(OWNER_VARIABLE)
    if owner is None or plan.coordinator_options:
        return fetch_status(settings, address, timeout)
    return fetch_by_owner(settings, address, owner, timeout)


def fetch_by_owner(
    settings: Settings, address: str, owner: str, timeout: float | None
) -> dict[str, Any] | None:
    """Return the status that a worker's key may read, or None without an answer."""
    from gradsum.deploy.service.queries import query_coordinator
    from gradsum.proto.control import OWN_JOB, StatusQuery, StatusReply
    from gradsum.proto.transport.keys import keys_of

    query = StatusQuery(1, OWN_JOB + owner)
    keys = keys_of(settings, "worker")
    try:
        reply = query_coordinator(address, query, StatusReply, timeout or settings.suspect, keys)
    except Unreachable:
        return None
    return reply.status
