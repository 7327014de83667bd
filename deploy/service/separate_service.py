"""Tells the coordinator of a separate service from one that a launcher has started.

A launcher uses the former wherever it runs, and leaves it running. The latter ends with its own
job, so it should serve no other. Each coordinator declares which it is.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from typing import Final

from gradsum.deploy.service import addresses
from gradsum.errors import ProtocolError, Unreachable
from gradsum.proto.address import Address, AddressUnavailable, is_loopback, parse_addresses
from gradsum.proto.transport.ports import can_listen
from gradsum.settings.table import Settings

GRACE: Final = 3.0
"""Seconds for which ``gradsum run`` leaves its port to a coordinator that is just starting."""

_POLL: Final = 0.1


def list_own_addresses(named: str, bind: str) -> list[Address]:
    """Return where a coordinator may listen if the first address of ``named`` is this machine's.

    The machine's own name may mean loopback here, while it means ``bind`` to other machines.
    """
    host, port = parse_addresses(named, "--coordinator")[0]
    found = addresses.look_up(host) or host
    hosts = [found]
    if is_loopback(found) and not is_loopback(host):
        hosts.append(bind)
    return [Address(each, port) for each in dict.fromkeys(hosts)]


def find_coordinator(
    settings: Settings, candidates: Sequence[Address], deadline: float = 0.0
) -> str | None:
    """Return the one of this machine's addresses at which a separate coordinator listens, if any.

    Wait for one until ``deadline``, which is a time of the monotonic clock.

    Raises:
        AddressUnavailable: If the coordinator there is another launcher's, or has other keys.
    """
    from gradsum.proto.transport.client import KeysRefused

    while True:
        is_last = time.monotonic() >= deadline
        for address in candidates:
            if not address.port or can_listen(*address):
                continue
            occupied = f"cannot use {address} ({socket.gethostname()}): the port is in use"
            try:
                is_launched = ask_if_launched(settings, str(address))
            except KeysRefused as error:
                raise AddressUnavailable(f"{occupied}; {error.message}", hint=error.hint) from None
            if is_launched is False:
                return str(address)
            if is_launched and is_last:
                text = f"{occupied} by the coordinator of another launcher, which ends with its job"
                hint = (
                    "pass another port as --coordinator on all machines, or wait for that job; "
                    "for a service that outlives its jobs, start gradsum coordinator first"
                )
                raise AddressUnavailable(text, peer=str(address), hint=hint)
        if is_last or not any(address.port for address in candidates):
            return None
        time.sleep(_POLL)


def is_of_other_launcher(settings: Settings, named: str) -> bool:
    """Return whether a launcher has started this coordinator, which is outside the job."""
    try:
        return bool(ask_if_launched(settings, named))
    except Unreachable:  # the workers report its keys
        return False


def ask_if_launched(settings: Settings, address: str) -> bool | None:
    """Return whether a launcher has started a coordinator, or None if nothing there says so.

    Raise KeysRefused if it has other keys.
    """
    from gradsum.deploy.service.queries import query_coordinator
    from gradsum.proto.control import ORIGIN, StatusQuery, StatusReply
    from gradsum.proto.transport.client import KeysRefused
    from gradsum.proto.transport.keys import keys_of

    keys = keys_of(settings, "worker")
    query = StatusQuery(1, ORIGIN)
    try:
        reply = query_coordinator(address, query, StatusReply, settings.suspect, keys)
    except KeysRefused:
        raise
    except Unreachable, ProtocolError:
        return None
    is_launched: bool | None = reply.status.get("launched")
    return is_launched
