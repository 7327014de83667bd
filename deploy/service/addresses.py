"""Finds the addresses by which the machines of a job reach each other. Nothing is sent."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from gradsum.errors import ConfigError, Unreachable
from gradsum.proto.address import is_loopback, parse_addresses
from gradsum.proto.transport.interfaces import GLOO, find_interface, lead_gloo
from gradsum.proto.transport.interfaces import read_bind as read_bind
from gradsum.settings.table import Settings

LOOPBACK: Final = "127.0.0.1"
ANY_REMOTE: Final = "192.0.2.1"
"""An address that is reserved for documentation, so that the default route leads to it."""


def look_up(host: str) -> str | None:
    """Return the IP address of a host, or None if it has none now."""
    from gradsum.proto.transport.sockets import resolve

    with suppress(Unreachable):
        return resolve(host)
    return None


def find_source(address: str) -> str | None:
    """Return this machine's address on the route to an IP address, or None without a route."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, 9))
        return str(probe.getsockname()[0])
    return None


def leave_loopback(address: str, peer: str = ANY_REMOTE) -> str:
    """Return ``address``, or in place of loopback this machine's address on the route to ``peer``.

    A machine's own name may mean loopback, as in Debian's /etc/hosts, but not to other machines.
    """
    return (find_source(peer) or address) if is_loopback(address) else address


def is_own(address: str | None) -> bool:
    """Return whether an IP address belongs to this machine."""
    return address is not None and (is_loopback(address) or find_interface(address) is not None)


def choose_gloo_interface(address: str, env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that lead Gloo to ``address``, if it would listen on loopback.

    Workers with gradsum's backend also leave another address, after they have tested the new one.
    """
    if GLOO in env or is_loopback(address):
        return {}
    named, interface = look_up(socket.gethostname()) or LOOPBACK, find_interface(address)
    is_right = is_own(named) and not is_loopback(named)
    return {} if is_right or interface is None else lead_gloo(interface)


def require_protection(settings: Settings, address: str) -> None:
    """Raise ConfigError unless the service may listen on ``address``, and has its keys."""
    from gradsum.proto.transport.keys import keys_of

    for role in "worker", "server":
        keys_of(settings, role)
    _require_keys(settings, address, "the service")


def find_key_error(settings: Settings) -> str:
    """Return why this machine's keys do not let it run a coordinator, or ""."""
    from gradsum.proto.transport.keys import keys_of

    try:
        keys_of(settings, "coordinator")
    except ConfigError as error:
        return error.message
    return ""


def choose_site_address(settings: Settings) -> str:
    """Return where a relay of a site listens: on ``bind``, else on the route to the coordinator.

    Raise ConfigError if that needs keys.
    """
    address = read_bind(settings)
    if address is None:
        host = parse_addresses(settings.coordinator or "", "--coordinator")[0].host
        found = look_up(host)
        if found and is_loopback(found) and not is_loopback(host):  # this machine's own name
            found = None
        address = find_source(found or ANY_REMOTE) or LOOPBACK
    _require_keys(settings, address, f"the relay of site {settings.site!r}")
    return address


def _require_keys(settings: Settings, address: str, listener: str) -> None:
    if not (settings.keys or settings.insecure or is_loopback(address)):
        raise ConfigError(
            f"{listener} would listen on {address} ({socket.gethostname()}) without keys",
            hint="run gradsum keygen keys once, copy that directory to every machine, and add "
            "--keys keys; or add --insecure if you trust every machine on the network",
        )
