"""Follows a job's transfers in the heartbeats, for signs that its shares no longer fit. No I/O.

Under the window all senders have one pace, so a change of it tells that some link has changed, but
not which. Time counts only while a sender has data in flight. A rank that computes slowly waits for
nobody, and so still shows the pace of the links.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from statistics import median_high
from typing import Final, NamedTuple

from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.links.tcp_ceilings import read_amount
from gradsum.scheduler.tuning.slice_meter import IDLE_CORES, MIN_PUSHING

PERIODS: Final = 3  # that must all show a change; each has at least a second
MIN_BYTES: Final = 256 << 10  # that the senders of each machine or site push in a period
SATURATED: Final = 0.75  # fraction of the transfers' time from which a server is busy
SLOW_PROCESSOR: Final = 2.0  # factor from which two servers' processors differ
MAX_SUM_RATIO: Final = 4.0


class _Counters(NamedTuple):
    heard: float
    sending_bytes: float
    sending_seconds: float
    busy_seconds: float
    bytes_in: float
    bytes_in_shared: float
    bytes_out: float
    bytes_out_shared: float


class Traffic(NamedTuple):
    """A period of transfers.

    Attributes:
        pace: The bytes/s at which the fastest machine or site has pushed.
        sum_ratio: The bytes of a sum on the link, divided by those of a push; at least 1.
        processors: The bytes of pushes that each machine's servers sum in a second of being busy.
        server_rate: The same for a typical server.
        overloaded: The machines whose servers have limited the job.
    """

    pace: float
    sum_ratio: float
    processors: dict[str, float]
    server_rate: float
    overloaded: set[str]


def _read(member: Member) -> _Counters:
    counters = (read_amount(member.info.get(name)) for name in _Counters._fields[1:])
    return _Counters(member.heard, *counters)


class TrafficMeter:
    """Keeps the last periods of a job's transfers."""

    def __init__(self) -> None:
        self._start: dict[int, _Counters] = {}  # by incarnation
        self.periods: deque[Traffic] = deque(maxlen=PERIODS)

    def add_sample(
        self, senders: Mapping[str, Sequence[Member]], servers: Sequence[Member]
    ) -> bool:
        """Read the counters, and return whether ``periods`` is new and full. Call it every second.

        ``senders`` has the workers and relays that push to the servers, by machine or site.
        """
        members = [*servers, *(sender for group in senders.values() for sender in group)]
        end = {member.incarnation: _read(member) for member in members}
        if end.keys() != self._start.keys():
            self._start = end
            self.periods.clear()
            return False
        gains = {
            life: _Counters(*(b - a for a, b in zip(self._start[life], end[life], strict=True)))
            for life in end
        }
        paces, sending = [], 1.0
        for group in senders.values():
            found = [gains[sender.incarnation] for sender in group]
            found = [gain for gain in found if gain.sending_seconds > 0 and gain.heard > 0]
            if sum(gain.sending_bytes for gain in found) < MIN_BYTES:
                return False
            paces.append(sum(gain.sending_bytes / gain.sending_seconds for gain in found))
            sending = min(sending, max(gain.sending_seconds / gain.heard for gain in found))
        self._start = end
        summed = [gains[server.incarnation] for server in servers]
        pushes = sum(gain.bytes_in - gain.bytes_in_shared for gain in summed)
        sums = sum(gain.bytes_out - gain.bytes_out_shared for gain in summed)
        ratio = min(max(sums / max(pushes, 1.0), 1.0), MAX_SUM_RATIO)
        homes = {sender.machine for group in senders.values() for sender in group}
        work = _rate_processors(servers, summed, homes, max(sending, MIN_PUSHING))
        self.periods.append(Traffic(max(paces), ratio, *work))
        return len(self.periods) == PERIODS


def _rate_processors(
    servers: Sequence[Member], gains: Sequence[_Counters], homes: set[str], sending: float
) -> tuple[dict[str, float], float, set[str]]:
    """Return the last fields of ``Traffic``, where transfers took ``sending`` of the time."""
    rates: dict[str, float] = {}
    saturated = set()
    for server, gain in zip(servers, gains, strict=True):
        if gain.bytes_in > 0 and gain.busy_seconds > 0 and gain.heard > 0:
            rates[server.machine] = rates.get(server.machine, 0) + gain.bytes_in / gain.busy_seconds
            if gain.busy_seconds / gain.heard >= SATURATED * sending:
                saturated.add(server.machine)
    idle = {server.machine for server in servers if server.load <= IDLE_CORES}
    if not (rates and idle):  # under a general load, servers differ only by chance
        return rates, 0.0, set()
    counts = Counter(server.machine for server in servers)
    usual = median_high(rate / counts[machine] for machine, rate in rates.items())
    overloaded = {name for name in saturated if SLOW_PROCESSOR * rates[name] < usual * counts[name]}
    if homes & counts.keys():  # their servers can take over, even if they sum nothing yet
        overloaded |= (saturated & idle) - homes  # spares that carry too much for their processes
    return rates, usual, overloaded
