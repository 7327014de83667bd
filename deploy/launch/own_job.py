"""Ties a launcher's servers to its job, and follows that job on a service that runs others too."""

from __future__ import annotations

import socket
import uuid
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from gradsum.deploy.launch.service import ServicePlan, fetch_status
from gradsum.errors import Unreachable, UsageError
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
    return _fetch_by_owner(settings, address, owner, timeout)


def fetch_final_status(
    settings: Settings, address: str, plan: ServicePlan, timeout: float
) -> dict[str, Any] | None:
    """Return a status that includes this launcher's finished job, if its key may see that job.

    A coordinator with ``--jobs`` does not give its whole status to a worker's key. So a launcher
    that has keys but no ID asks with an empty ID, which is allowed for that key.
    """
    if settings.keys is None or OWNER_VARIABLE in plan.variables or plan.coordinator_options:
        return fetch_own_status(settings, address, plan, timeout)
    return _fetch_by_owner(settings, address, "", timeout)


def _fetch_by_owner(
    settings: Settings, address: str, owner: str, timeout: float | None
) -> dict[str, Any] | None:
    from gradsum.deploy.commands.status import query_coordinator
    from gradsum.proto.control import OWN_JOB, StatusQuery, StatusReply
    from gradsum.proto.transport.keys import keys_of

    query = StatusQuery(1, OWN_JOB + owner)
    keys = keys_of(settings, "worker")
    status: dict[str, Any] | None
    try:
        reply = query_coordinator(address, query, StatusReply, timeout or settings.suspect, keys)
        status = reply.status
    except Unreachable:
        return None
    except UsageError:  # a coordinator of 0.8 with --jobs takes the query for a job's name
        status = fetch_status(settings, address, timeout)
    if status is None or status.get("is_own") or not _is_elsewhere(status):
        return status
    return {"state": "idle", "job": None, "members": [], "servers": []}


def _is_elsewhere(status: Mapping[str, Any]) -> bool:
    """Return whether a coordinator of 0.8 runs a job that has no worker on this machine."""
    from gradsum.proto.shm.segment import machine  # it needs numpy

    machines = {member["machine"] for member in status.get("members", ())}
    return bool(machines) and (machine() or socket.gethostname()) not in machines
