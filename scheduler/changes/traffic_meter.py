"""Follows a job's transfers in the heartbeats, for signs that its shares no longer fit. No I/O.

Under the window all senders have one pace, so a change of it tells that some link has changed, but
not which. Time counts only while a sender has data in flight. A rank that computes slowly waits for
nobody, and so still shows the pace of the links.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from gradsum.scheduler.changes.slice_meter import IDLE_CORES, MIN_PUSHING
from gradsum.scheduler.members.member import Member
from gradsum.scheduler.monitoring.tcp_ceilings import read_amount

PERIODS: Final = 3  # that must all show a change; each has at least a second
MIN_BYTES: Final = 256 << 10  # that the senders of each machine or site push in a period
SATURATED: Final = 0.75  # fraction of the transfers' time from which a server is busy
MAX_SUM_RATIO: Final = 4.0


class ServerLoad(NamedTuple):
    """The work of one machine's servers.

    Attributes:
        rate: The bytes of pushes that they sum in a second of being busy.
        servers: Their number.
        is_saturated: Whether one of them was busy for as long as the transfers took.
        has_idle_cores: Whether more processes would have helped.
    """

    rate: float
    servers: int
    is_saturated: bool
    has_idle_cores: bool


class _Counters(NamedTuple):
    heard: float
    sending_bytes: float
    sending_seconds: float
    busy_seconds: float
    bytes_in: float
    bytes_in_shared: float
    bytes_out: float
    bytes_out_shared: float


class _Period(NamedTuple):
    slowest: float
    fastest: float
    sum_ratio: float
    loads: dict[str, ServerLoad]


def _read(member: Member) -> _Counters:
    counters = (read_amount(member.info.get(name)) for name in _Counters._fields[1:])
    return _Counters(member.heard, *counters)


class TrafficMeter:
    """Keeps the last periods of a job's transfers. Its properties need ``is_complete``."""

    def __init__(self) -> None:
        self._start: dict[int, _Counters] = {}  # by incarnation
        self._periods: deque[_Period] = deque(maxlen=PERIODS)

    @property
    def is_complete(self) -> bool:
        """Whether enough periods have been measured."""
        return len(self._periods) == PERIODS

    @property
    def least_pace(self) -> float:
        """The bytes/s at which every machine or site has pushed in every period."""
        return min(period.slowest for period in self._periods)

    @property
    def steady_pace(self) -> float:
        """The bytes/s that some machine or site has reached in every period."""
        return min(period.fastest for period in self._periods)

    @property
    def peak_pace(self) -> float:
        """The highest bytes/s of any machine or site in any period."""
        return max(period.fastest for period in self._periods)

    @property
    def sum_ratio(self) -> float:
        """The bytes of a sum on the link, divided by those of a push; at least 1."""
        return min(max(median(period.sum_ratio for period in self._periods), 1.0), MAX_SUM_RATIO)

    @property
    def loads(self) -> dict[str, ServerLoad]:
        """The work of each machine that has summed in every period."""
        found = {}
        for machine, latest in self._periods[-1].loads.items():
            loads = [period.loads[machine] for period in self._periods if machine in period.loads]
            if len(loads) == PERIODS:
                found[machine] = ServerLoad(
                    median(load.rate for load in loads),
                    latest.servers,
                    all(load.is_saturated for load in loads),
                    all(load.has_idle_cores for load in loads),
                )
        return found

    def add_sample(
        self, senders: Mapping[str, Sequence[Member]], servers: Sequence[Member]
    ) -> bool:
        """Read the counters, and return whether they complete a period. Call it once a second.

        ``senders`` has the workers and relays that push to the servers, by machine or site.
        """
        members = [*servers, *(sender for group in senders.values() for sender in group)]
        end = {member.incarnation: _read(member) for member in members}
        if end.keys() != self._start.keys():
            self._start = end
            self._periods.clear()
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
        loads = _measure_loads(servers, summed, max(sending, MIN_PUSHING))
        self._periods.append(_Period(min(paces), max(paces), sums / max(pushes, 1.0), loads))
        return True


def _measure_loads(
    servers: Sequence[Member], gains: Sequence[_Counters], sending: float
) -> dict[str, ServerLoad]:
    """Return the work of each machine, where transfers took ``sending`` of the time."""
    machines: defaultdict[str, list[tuple[Member, _Counters]]] = defaultdict(list)
    for server, gain in zip(servers, gains, strict=True):
        if gain.bytes_in > 0 and gain.busy_seconds > 0 and gain.heard > 0:
            machines[server.machine].append((server, gain))
    return {
        machine: ServerLoad(
            sum(gain.bytes_in / gain.busy_seconds for _, gain in found),
            len(found),
            any(gain.busy_seconds / gain.heard >= SATURATED * sending for _, gain in found),
            all(server.load <= IDLE_CORES for server, _ in found),
        )
        for machine, found in machines.items()
    }
