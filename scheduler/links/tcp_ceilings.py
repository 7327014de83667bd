"""The highest rates that the kernels' TCP buffers allow the members of a job. No I/O.

A connection carries at most one window per round trip, and the window must fit both the sender's
and the receiver's buffer.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.proto.address import is_loopback, parse_address
from gradsum.system.tcp_limits import TCP, TcpLimits, parse_limits

SEND_SHARE: Final = 0.75  # of a send buffer that holds payload; the rest is the kernel's overhead
RECEIVE_SHARE: Final = 0.5  # of a receive buffer that the kernel offers as its window
REACHED: Final = 0.8  # fraction of a ceiling from which it counts as the limit
REFUTED: Final = 2.0  # a rate of this many times a ceiling shows that the ceiling does not apply
MIN_TRIP: Final = 0.001  # seconds; a shorter round trip is mostly processing
INITIAL_WINDOW: Final = 14_600  # bytes with which a slow start begins


class Ceiling(NamedTuple):
    """What bounds the rate at which one member sends over TCP.

    Attributes:
        sender: The member's name.
        limits: The settings of its machine.
        receive: The smallest receive buffer of its peers, in bytes.
        connections: Its data connections to all peers together.
        trip: Its round trip in seconds.
        uplink: The bytes per second that it has measured, or 0.
    """

    sender: str
    limits: TcpLimits
    receive: int
    connections: int
    trip: float
    uplink: float = 0.0

    @property
    def window(self) -> float:
        """The bytes that one connection can have in flight."""
        return min(SEND_SHARE * self.limits.send, RECEIVE_SHARE * self.receive)

    @property
    def rate(self) -> float:
        """The bytes per second that the buffers allow."""
        return self.connections * self.window / self.trip

    @property
    def is_reached(self) -> bool:
        """Whether the member sends about as fast as the buffers allow."""
        return REACHED * self.rate <= self.uplink <= REFUTED * self.rate

    def estimate_slow_start(self, rate: float) -> float:
        """Return the seconds that idle connections take to regain ``rate`` bytes per second."""
        window = min(rate * self.trip / self.connections, self.window)
        return self.trip * math.log2(max(window / INITIAL_WINDOW, 1.0))


class Endpoint(NamedTuple):
    """A member's name, the counters of its last heartbeat, and a server's data address."""

    name: str
    info: Mapping[str, Any]
    address: str = ""


def find_ceilings(clients: Sequence[Endpoint], servers: Sequence[Endpoint]) -> list[Ceiling]:
    """Return the ceiling of each member that has reported its TCP limits and a round trip.

    ``clients`` are the workers and relays. Loopback connections have buffers of a fixed size, so
    they have no ceiling here.
    """
    servers = [server for server in servers if _is_remote(server.address)]
    clients = [client for client in clients if _count_connections(client)]
    if not servers or not clients:
        return []
    total = sum(map(_count_connections, clients))
    return [
        *_bound_senders([(client, _count_connections(client)) for client in clients], servers),
        *_bound_senders([(server, math.ceil(total / len(servers))) for server in servers], clients),
    ]


def read_amount(value: Any) -> float:
    """Return a counter from another process, or 0 if it is not a usable number."""
    return float(value) if isinstance(value, int | float) and 0 <= value < 1e30 else 0.0


def _bound_senders(
    senders: Sequence[tuple[Endpoint, int]], receivers: Sequence[Endpoint]
) -> Iterator[Ceiling]:
    """Yield the ceilings of senders, each of which is given with its number of connections."""
    known = (parse_limits(receiver.info.get(TCP)) for receiver in receivers)
    receive = min((limits.receive for limits in known if limits), default=0)
    for (name, info, _), connections in senders:
        limits, trip = parse_limits(info.get(TCP)), read_amount(info.get("trip"))
        if limits and trip >= MIN_TRIP:
            uplink = read_amount(info.get("uplink"))
            yield Ceiling(name, limits, receive or limits.receive, connections, trip, uplink)


def _count_connections(client: Endpoint) -> int:
    return int(read_amount(client.info.get("tcp_connections")))


def _is_remote(address: str) -> bool:
    try:
        return not is_loopback(parse_address(address, "server").host)
    except ConfigError:
        return False
