"""Decides which messages a coordinator takes from which key, before any core sees them."""

from __future__ import annotations

from gradsum.errors import ProtocolError
from gradsum.proto.control import Hello, LauncherReport, Refusal
from gradsum.proto.key_ids import may_join, read_role
from gradsum.scheduler.coordinator.members.admission import refuse_key, require_role
from gradsum.scheduler.coordinator.members.member import WORKER


def check_key(message: object, key: str, *, several: bool, owner: str) -> Refusal | None:
    """Return the refusal of a message that has come with a key of this ID, or None to take it.

    A standby of ``--failover`` has no job whose key it could keep. It serves only the job of its
    own launcher, so that one's key decides, before and after any failover (E19).

    Args:
        message: The decoded message.
        key: The ID of the sender's key.
        several: Whether the coordinator is a service of several jobs.
        owner: The ID of the key of the launcher for which it stands by, or "".

    Raises:
        ProtocolError: If the key's role may not send the message.
    """
    role = read_role(key)
    require_role(role, message, several=several)
    if isinstance(message, LauncherReport) and role != WORKER:
        raise ProtocolError(f"LauncherReport requires the worker key, not the {role}'s")
    if isinstance(message, Hello | LauncherReport) and role == WORKER and not may_join(owner, key):
        return refuse_key(message.job, key)
    return None
