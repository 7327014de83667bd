"""Chooses the addresses on which ``gradsum coordinator`` listens."""

from __future__ import annotations

import logging
import socket
from collections.abc import Mapping

from gradsum.deploy.service.addresses import (
    ANY_REMOTE,
    LOOPBACK,
    find_source,
    leave_loopback,
    look_up,
)
from gradsum.proto.address import Address, is_loopback
from gradsum.proto.transport import interfaces
from gradsum.proto.transport.ports import can_listen
from gradsum.settings.table import Settings


def list_reachable_hosts(env: Mapping[str, str]) -> list[str]:
    """Return this machine's addresses, with the one that others most likely reach first.

    That is the one which is selected for NCCL or Gloo, or else that of the default route. The other
    machines may know any of them, such as that of a private network beside a public one.
    """
    routed = find_source(ANY_REMOTE)
    _, selected, _ = interfaces.select(interfaces.read_selections(env), routed or ANY_REMOTE)
    preferred = [each.address for each in selected if not is_loopback(each.address)]
    if routed is not None:
        preferred.append(routed)
    # An address that needs a scope, or that the kernel is still checking, cannot be bound.
    hosts = [host for host in (*preferred, *interfaces.list_all_addresses()) if can_listen(host, 0)]
    hosts.append(LOOPBACK)
    named = look_up(socket.gethostname())
    if named is not None and is_loopback(named) and can_listen(named, 0):
        hosts.append(named)  # such as 127.0.1.1 in Debian's /etc/hosts
    return list(dict.fromkeys(hosts))


def list_outer_hosts(settings: Settings, where: Address) -> list[str]:
    """Return a further address for a coordinator with keys, if its host's name means loopback."""
    found = look_up(where.host)
    if found is None or not is_loopback(found) or not settings.keys:
        return []
    outer = leave_loopback(found)
    if not is_loopback(outer) and can_listen(outer, where.port):
        return [outer]
    logging.getLogger("gradsum").warning(
        "%s is %s here, which other machines cannot reach; pass an IP address as --bind",
        where.host,
        found,
    )
    return []
