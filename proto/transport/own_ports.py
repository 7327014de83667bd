"""What a launcher behind NAT tells its processes about the ports of their machine."""

from __future__ import annotations

import json
import os
from typing import Final

from gradsum.proto.address import Address, parse_advertised
from gradsum.proto.transport.ports import can_listen
from gradsum.settings.values import port_numbers

RESERVED: Final = "_GRADSUM_RESERVED_PORT"
"""The port of ``port_range`` that servers leave to their machine's coordinator."""

MAPPING: Final = "_GRADSUM_OWN_PORTS"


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
