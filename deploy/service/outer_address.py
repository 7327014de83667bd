"""Decides whether an address that is on no interface leads to this machine, as it does behind NAT.

``--advertise`` declares the outer host, but several machines may share it, and the coordinator's
port need not be among the advertised ones. So the launcher connects to itself through the gateway.
"""

from __future__ import annotations

import secrets
import select
import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress

from gradsum.deploy.service import addresses
from gradsum.deploy.service.daemons import is_coordinator_up
from gradsum.proto.address import (
    DEFAULT_PORT,
    Address,
    Advertised,
    parse_addresses,
    parse_advertised,
)
from gradsum.proto.transport.ports import can_listen, free_port
from gradsum.proto.transport.reach import PROBE_TIMEOUT
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers


def read_advertised(settings: Settings) -> Advertised:
    """Return the setting ``advertise``, with an IP address as its host if that has one."""
    advertised = parse_advertised(settings.advertise, settings.port_range)
    host = advertised.host
    return advertised._replace(host=host and (addresses.look_up(host) or host))


def find_spare_port(settings: Settings, listeners: int) -> int | None:
    """Return a port of ``port_range`` that this many processes leave for a coordinator."""
    ports = port_numbers(settings.port_range) if settings.port_range else range(0)
    return ports[-1] if len(ports) > 2 * listeners else None


def claim_coordinator(settings: Settings, named: str) -> Address | None:
    """Return where to listen if ``--coordinator`` leads here through NAT, and none runs there."""
    from gradsum.proto.transport.client import KeysRefused

    host, port = parse_addresses(named, "--coordinator")[0]
    found = addresses.look_up(host)
    if found is None or addresses.is_own(found) or addresses.find_key_error(settings):
        return None
    try:
        if is_coordinator_up(settings, named):
            return None
    except KeysRefused:  # the workers report that
        return None
    inner = find_inner(settings, Address(found, port))
    return inner if inner and can_listen(*inner) else None


def find_inner(settings: Settings, outer: Address) -> Address | None:
    """Return where a coordinator must listen to be reached at ``outer``, if on this machine.

    ``outer`` has an IP address that is on none of this machine's interfaces.
    """
    advertised = read_advertised(settings)
    is_advertised = advertised.host == outer.host
    bind = addresses.read_bind(settings) if is_advertised else None
    host = addresses.look_up(bind) if bind else addresses.find_source(outer.host)
    if host is None:
        return None
    ports = [outer.port, DEFAULT_PORT]
    if is_advertised and advertised.ports:
        if declared := advertised.find_inner_port(outer.port):
            return Address(host, declared)
        inner, mapped = advertised.ports[0]
        ports = [DEFAULT_PORT, outer.port, outer.port + inner - mapped]
    if port := _connect_to_self(host, ports, outer):
        return Address(host, port)
    if is_advertised and not _is_shared(settings, advertised, Address(host, ports[0])):
        return Address(host, ports[0])
    return None


def _is_shared(settings: Settings, advertised: Advertised, inner: Address) -> bool:
    """Return whether a failed connection to ``inner`` shows that its outer port leads elsewhere.

    It shows nothing if the port is in use, or if the gateway leads no connection back.
    """
    if not can_listen(*inner):
        return False
    ports = port_numbers(settings.port_range) if settings.port_range else [free_port(inner.host)]
    port = next((port for port in ports if can_listen(inner.host, port)), None)
    if port is None:
        return False
    outer = advertised.translate(Address(inner.host, port))
    return _connect_to_self(inner.host, [port], outer) is not None


def _connect_to_self(host: str, ports: Iterable[int], outer: Address) -> int | None:
    """Return the one of ``ports`` at which a connection to ``outer`` arrives, if any.

    Unlike a beacon, this sends nothing to processes that wait for a coordinator there, whose
    ZeroMQ would not connect again.
    """
    token, deadline = secrets.token_bytes(8), time.monotonic() + PROBE_TIMEOUT
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with ExitStack() as stack, suppress(OSError):
        listeners = []
        for port in ports:
            with suppress(OSError):
                if 0 < port <= 65_535:
                    listener = socket.create_server((host, port), family=family)
                    listeners.append(stack.enter_context(listener))
        if not listeners:
            return None
        caller = stack.enter_context(socket.create_connection(outer, PROBE_TIMEOUT))
        caller.sendall(token)
        watched = [caller, *listeners]
        while (left := deadline - time.monotonic()) > 0:
            for ready in select.select(watched, [], [], left)[0]:
                if ready is caller:  # another program has answered
                    return None
                with suppress(ConnectionError):
                    if ready in listeners:
                        watched.append(stack.enter_context(ready.accept()[0]))
                        continue
                    watched.remove(ready)
                    if ready.recv(len(token)) == token:
                        return int(ready.getsockname()[1])
    return None
