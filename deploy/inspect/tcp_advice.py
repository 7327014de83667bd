"""The advice of ``gradsum doctor`` on the kernel's TCP settings."""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import psutil

from gradsum.proto.address import Address
from gradsum.ranges import format_bytes
from gradsum.scheduler.coordinator.status.bottleneck import format_rate, format_trip
from gradsum.scheduler.links.tcp_ceilings import (
    RECEIVE_SHARE,
    SEND_SHARE,
    Ceiling,
    Endpoint,
    find_ceilings,
    read_amount,
)

ASSUMED_RATE: Final = 125e6  # bytes per second of an interface that reports no speed
HEADROOM: Final = 4  # times the present rate that is advised when the link's own rate is hidden
MAX_BUFFER: Final = 1 << 30  # bytes; TCP has no larger window
MAX_CONNECTIONS: Final = 16  # of the setting ``connections``
MIN_IDLE: Final = 0.2  # seconds without data after which Linux repeats the slow start
NOTICEABLE_START: Final = 0.02  # seconds from which a slow start is reported
ATTEMPTS: Final = 3  # connections to an address, of which the fastest counts


class Advice(NamedTuple):
    """The result of one check. ``remedy`` is empty if nothing is wrong."""

    name: str
    text: str
    remedy: str = ""


class Route(NamedTuple):
    """The round trip to an address in seconds, and the interface's bytes per second or 0."""

    address: Address
    trip: float
    speed: float


def measure_route(address: Address, timeout: float) -> Route | None:
    """Time TCP handshakes with a numeric address. Return None if it cannot be reached."""
    trip, source = math.inf, ""
    for _ in range(ATTEMPTS):
        start = time.perf_counter()
        try:
            with socket.create_connection((address.host, address.port), timeout) as connection:
                trip = min(trip, time.perf_counter() - start)
                source = connection.getsockname()[0]
        except OSError:
            return None
    return Route(address, trip, _read_speed(source))


def check_route(ceiling: Ceiling, speed: float, servers: int) -> Iterator[Advice]:
    """Compare the ceiling of a worker on this machine with its interface's ``speed``, if known."""
    wanted = speed or ASSUMED_RATE
    text, remedy = _describe_ceiling(ceiling), ""
    if ceiling.rate < wanted:
        text += f", less than {'its interface' if speed else 'a link'} of {format_rate(wanted)}"
        remedy = "if the path is faster than that, " + _advise_buffers(ceiling, wanted, servers)
    yield Advice("tcp buffers", text, remedy)
    yield from _check_slow_start("tcp slow start", [(ceiling, wanted)])


def check_job(status: Mapping[str, Any]) -> Iterator[Advice]:
    """Compare the rates that a job's members have measured with what their buffers allow."""
    workers = status.get("members", ())
    clients = [*_list_endpoints("worker", workers, "rank")]
    clients += _list_endpoints("relay", status.get("relays", ()), "index")
    servers = [*_list_endpoints("server", status["servers"], "index")]
    ceilings = [ceiling for ceiling in find_ceilings(clients, servers) if ceiling.uplink]
    if not ceilings:
        return
    reached = [ceiling for ceiling in ceilings if ceiling.is_reached]
    worst = max(reached or ceilings, key=lambda ceiling: ceiling.uplink / ceiling.rate)
    text, remedy = f"{_describe_ceiling(worst)}; it sends {format_rate(worst.uplink)}", ""
    if reached:
        text += f", so they are the limit (for {len(reached)} of {len(ceilings)} members)"
        is_server = any(server.name == worst.sender for server in servers)
        peers = len(clients if is_server else servers)
        remedy = _advise_buffers(worst, HEADROOM * worst.rate, peers)
    yield Advice(f"tcp buffers of job {status['job']}", text, remedy)
    step = max((read_amount(worker.get("step_time")) for worker in workers), default=0.0)
    if not 0 < step < MIN_IDLE:
        rates = [(ceiling, ceiling.uplink) for ceiling in ceilings]
        yield from _check_slow_start(f"tcp slow start of job {status['job']}", rates)


def _list_endpoints(
    role: str, entries: Iterable[Mapping[str, Any]], number: str
) -> Iterator[Endpoint]:
    for entry in entries:
        if entry.get("state") not in ("left", "lost"):
            name = f"{role} {entry[number]} on {entry['host']}"
            yield Endpoint(name, entry.get("info") or {}, entry.get("address", ""))


def _describe_ceiling(ceiling: Ceiling) -> str:
    count = f"{ceiling.connections} connection{'s' if ceiling.connections > 1 else ''}"
    return (
        f"the buffers of {ceiling.sender} (tcp_wmem {format_bytes(ceiling.limits.send)}, peers' "
        f"tcp_rmem {format_bytes(ceiling.receive)}) allow about {format_rate(ceiling.rate)} over "
        f"{count} with a round trip of {format_trip(ceiling.trip)}"
    )


def _advise_buffers(ceiling: Ceiling, wanted: float, peers: int) -> str:
    """Return the settings with which a member could send ``wanted`` bytes per second."""
    in_flight = wanted * ceiling.trip
    buffers = (
        ("tcp_wmem", 16384, ceiling.limits.send, SEND_SHARE),
        ("tcp_rmem", 131072, ceiling.receive, RECEIVE_SHARE),
    )
    words = []
    for name, default, present, share in buffers:
        needed = round(in_flight / ceiling.connections / share)
        size = min(1 << (needed - 1).bit_length(), MAX_BUFFER)
        if present < min(needed, size):
            words.append(f'net.ipv4.{name}="4096 {default} {size}"')
    remedies = [f"run sysctl -w {' '.join(words)} on all machines"] if words else []
    connections = math.ceil(round(in_flight / ceiling.window / peers, 6))
    if connections <= MAX_CONNECTIONS:
        remedies.append(f"set connections = {connections} on workers and relays")
    return ", or ".join(remedies) or "add servers"


def _check_slow_start(name: str, rates: Sequence[tuple[Ceiling, float]]) -> Iterator[Advice]:
    """Report the sender that takes longest to regain its rate after a pause, if that matters."""
    delays = [(c.estimate_slow_start(rate), c.sender) for c, rate in rates if c.limits.restarts]
    delay, sender = max(delays, default=(0.0, ""))
    if delay >= NOTICEABLE_START:
        text = (
            f"after a pause of {MIN_IDLE} s or more, {sender} takes up to {format_trip(delay)} "
            "to regain its rate"
        )
        yield Advice(
            name, text, "run sysctl -w net.ipv4.tcp_slow_start_after_idle=0 on all machines"
        )


def _read_speed(source: str) -> float:
    """Return the bytes per second of the interface that has this address, or 0 if unknown."""
    try:
        interfaces, statistics = psutil.net_if_addrs(), psutil.net_if_stats()
    except OSError:
        return 0.0
    for name, addresses in interfaces.items():
        if name in statistics and any(each.address == source for each in addresses):
            return max(float(statistics[name].speed), 0.0) * 1e6 / 8
    return 0.0
