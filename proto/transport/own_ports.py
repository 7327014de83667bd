"""What a launcher tells its processes about the ports of their machine."""

from __future__ import annotations

import json
import os
from typing import Final

from gradsum.proto.address import DEFAULT_PORT, Address, parse_addresses, parse_advertised
from gradsum.proto.transport.ports import can_listen
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers

RESERVED: Final = "_GRADSUM_RESERVED_PORT"
"""The port of ``port_range`` that servers leave to their machine's coordinator."""

MAPPING: Final = "_GRADSUM_OWN_PORTS"

LISTENERS: Final = "_GRADSUM_LISTENERS"
"""How many of a launcher's servers and relays need two ports of ``port_range``."""


def list_worker_ports(settings: Settings) -> list[int]:
    """Return the ports of ``port_range`` that this worker may take, in the order to try them.

    A port that is free now may belong to a daemon that has yet to start, or to start again. Daemons
    take the lowest ports and a coordinator the highest, so workers use the rest from the top.
    """
    if settings.port_range is None:
        return []
    ports = list(port_numbers(settings.port_range))
    fixed = {DEFAULT_PORT}
    for name in RESERVED, "MASTER_PORT":
        if os.environ.get(name, "").isdecimal():
            fixed.add(int(os.environ[name]))
    if settings.coordinator:
        fixed.update(address.port for address in parse_addresses(settings.coordinator))
    if LISTENERS in os.environ:
        # Table servers follow the coordinator, which may move to this machine.
        daemons = int(os.environ[LISTENERS]) + settings.table_servers
        displaced = len(fixed.intersection(ports[:-1]))  # each can move a daemon by two ports
        ports = ports[2 * (daemons + displaced) : -1]
    ports = [port for port in reversed(ports) if port not in fixed]
    first = settings.local_rank  # so that the workers of a machine do not race for a port
    return ports[first:] + ports[:first]


def declare_mapping(
    inner: str, outer: str, advertise: str, port_range: str | None
) -> dict[str, str]:
    """Return the variable which says that the IP address ``outer`` leads to ``inner``."""
    return {MAPPING: json.dumps([inner, outer, advertise, port_range])}


def bypass_gateway(address: Address) -> Address:
    """Return the inner address of a port that this machine advertises, and any other unchanged.

    Some gateways do not lead a connection back to where it came from, and others bill for it.
    """
    if not os.environ.get(MAPPING):
        return address
    inner, outer, advertise, port_range = json.loads(os.environ[MAPPING])
    port = parse_advertised(advertise, port_range).find_inner_port(address.port)
    if address.host != outer or port is None:
        return address
    # Some ports of the gateway may lead to other machines.
    is_own = port in port_numbers(port_range) if port_range else not can_listen(inner, port)
    return Address(inner, port) if is_own else address
