"""Single requests to a coordinator, for the launchers and the commands that inspect a job."""

from __future__ import annotations

from typing import Any

from gradsum.errors import GradsumError, ProtocolError, Unreachable, UsageError
from gradsum.proto.address import parse_address, parse_addresses
from gradsum.proto.control import Failed, Moved, StatusQuery, StatusReply
from gradsum.proto.transport.client import FellSilent, Following, KeysRefused, request
from gradsum.proto.transport.keys import Keys
from gradsum.scheduler.coordinator.jobs.service_limits import unknown_job_error


def ask(
    coordinator: str, timeout: float, keys: Keys | None = None, job: str = ""
) -> dict[str, Any]:
    """Request the status of a coordinator, or of one of its jobs. Raises Unreachable, ConfigError,
    ProtocolError, or UsageError if there is no such job."""
    reply = query_coordinator(coordinator, StatusQuery(1, job), StatusReply, timeout, keys)
    if not reply.status["job"] and reply.status.get("failover"):
        return reply.status
    if job and reply.status["job"] != job:  # a coordinator of one job does not look at the name
        raise unknown_job_error(job)
    return reply.status


def query_coordinator[Reply](
    coordinator: str,
    message: tuple[Any, ...],
    kind: type[Reply] | tuple[type[Reply], ...],
    timeout: float,
    keys: Keys | None,
    following: Following | None = None,
) -> Reply:
    """Send a request to the coordinator and return its reply of type ``kind``, or raise its
    error."""
    address, *others = parse_addresses(coordinator, "--coordinator")
    reply = request(address, message, timeout, keys, tuple(others), following)
    if isinstance(reply, Moved):  # it stands by, with --failover
        try:
            reply = request(parse_address(reply.address), message, timeout, keys, (), following)
        except KeysRefused, FellSilent:
            raise
        except Unreachable:  # by now, the one that stands by may know why
            reply = request(address, message, timeout, keys, tuple(others), following)
    if isinstance(reply, Moved):
        text = f"the job's coordinator at {reply.address} does not answer, or is moving"
        hint = "a failover may be in progress: try again in a few seconds"
        raise Unreachable(text, peer=reply.address, hint=hint)
    if isinstance(reply, Failed):
        error = UsageError if reply.kind == UsageError.__name__ else GradsumError
        raise error(reply.message, hint=reply.hint)
    if not isinstance(reply, kind):
        raise ProtocolError(
            f"{coordinator} answered with {type(reply).__name__}, which was not expected",
            peer=coordinator,
            hint="is it a coordinator of this gradsum release?",
        )
    return reply
