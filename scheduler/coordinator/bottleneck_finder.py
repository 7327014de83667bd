"""Measures how a job's members have spent its recent steps, from heartbeats. No I/O, no clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from gradsum.scheduler.coordinator.members.member import SERVER, Member, MemberState
from gradsum.scheduler.coordinator.status.bottleneck import Bottleneck, ShardUsage, Usage, classify
from gradsum.scheduler.coordinator.status.network_traffic import (
    HOPS_BUSY,
    HOPS_SENDING,
    HOPS_SENT,
    SHARDS_HOST,
    SHARDS_SENDING,
    SHARDS_SENT,
    SHARDS_WAITED,
)
from gradsum.scheduler.coordinator.status.progress import BYPASSED, FORWARDED
from gradsum.scheduler.coordinator.status.slow_link import (
    SlowLink,
    describe_equal_links,
    find_slow_link,
)
from gradsum.scheduler.links.link_report import LinkReport
from gradsum.scheduler.links.tcp_ceilings import MIN_TRIP, Endpoint, find_ceilings, read_amount
from gradsum.scheduler.transfer.savings import read_ratio

WINDOW: Final = 10.0  # seconds that are measured; longer where MIN_STEPS take longer
MIN_SECONDS: Final = 4.0
MIN_STEPS: Final = 3
STALENESS: Final = "missing_steps"  # only workers with local steps or slack report it
NO_CREDIT: Final = 0.25  # unused credit of at most this fraction of the bytes in flight is none
NO_QUEUE: Final = 1.5  # bytes in flight for up to this many round trips have met no queue
MIN_HELD: Final = 3  # samples that must show a sender without credit
UNMEASURED: Final = LinkReport()
_SHARDS: Final = (SHARDS_WAITED, SHARDS_HOST, SHARDS_SENDING, SHARDS_SENT)  # as in ShardUsage
_HOPS: Final = (HOPS_SENT, HOPS_SENDING, HOPS_BUSY)


class _Counters(NamedTuple):
    """A member's cumulative counters and, from ``load`` on, its gauges, at time ``heard``."""

    heard: float
    waited: float
    sent: float
    shared: float
    busy: float
    deferred: float
    shards: Sequence[float]
    hops: Sequence[float]
    load: float
    in_flight: float
    credit: float


class _Sample(NamedTuple):
    time: float
    step: int
    counters: Mapping[int, _Counters]  # by incarnation


class BottleneckFinder:
    """Keeps the counters of a job's recent steps.

    Attributes:
        last: The latest finding, which remains after the job has stopped making steps.
        links: The latest measurement of the links from before workers began to leave.
    """

    def __init__(self) -> None:
        self.last: Bottleneck | None = None
        self.links = UNMEASURED
        self._slower: SlowLink | None = None  # than other links
        self._suspect: SlowLink | None = None  # if links limit the job
        self._samples: deque[_Sample] = deque()
        self._valid_until = 0.0

    @property
    def slow_link(self) -> SlowLink | None:
        """The slowest of ``links``, if they are unequal or it limits the job.

        It has advice only in the second case, since busy processors also slow down the probes.
        """
        if self.last is not None and self.last.kind == "link":
            return self._suspect
        return None if self._slower is None else self._slower._replace(groups=(), hint="")

    def current(self, now: float) -> Bottleneck | None:
        """Return what limits the job, or None if it has made too few steps recently."""
        return self.last if now < self._valid_until else None

    def add_sample(
        self, everyone: Iterable[Member], now: float, links: LinkReport = UNMEASURED
    ) -> None:
        """Record the counters of a job's members; call it about once per second."""
        members = [m for m in everyone if m.state is MemberState.ACTIVE and m.info]
        step = min((m.trained or m.step for m in members if m.is_worker), default=0)
        samples = self._samples
        is_starting = not step and any(member.is_worker for member in members)
        if is_starting or not self.links.machines:
            self._keep(links)
        if any(member.info.get(FORWARDED, member.info.get(BYPASSED)) for member in members):
            samples.clear()  # waits for Gloo or NCCL would pass for computation
            self.last = None
            return
        # Waiting is counted when it ends, so only whole steps are compared.
        if not step or (samples and step == samples[-1].step):
            return
        counters = {member.incarnation: _read(member) for member in members}
        if samples and (step < samples[-1].step or counters.keys() != samples[-1].counters.keys()):
            samples.clear()
            self._valid_until = 0.0
        if samples:
            self._keep(links)
        samples.append(_Sample(now, step, counters))
        while (
            len(samples) > 2
            and now - samples[1].time >= WINDOW
            and step - samples[1].step >= MIN_STEPS
        ):
            samples.popleft()
        start = samples[0]
        seconds, steps = now - start.time, step - start.step
        if seconds < MIN_SECONDS or steps < MIN_STEPS:
            return
        self.last = self._classify(members, _measure_members(members, samples, steps / seconds))
        self._valid_until = now + max(WINDOW, MIN_STEPS * seconds / steps)

    def _keep(self, links: LinkReport) -> None:
        if links != self.links:
            self.links, self._slower = links, find_slow_link(links)
            self._suspect = find_slow_link(links, is_limiting=True)

    def _classify(self, members: Sequence[Member], usages: Sequence[Usage]) -> Bottleneck:
        """Return what limits the job, with the name of the link or the machine."""
        slow = None
        if (link := self._suspect) is not None:
            owner = next((m.name for m in members if m.machine == link.machine), "")
            slow = Bottleneck("link", owner, link.text)
        found, remark = classify(usages, slow), ""
        has_shards = any(usage.shards.sent for usage in usages)  # only sums renew the probes
        if found.kind == "link" and slow is None and not has_shards:
            remark = describe_equal_links(self.links)
        elif found.kind in ("straggler", "server", "processor") and len(self.links.machines) > 1:
            host = next(member.hello.host for member in members if member.name == found.member)
            remark = f"{found.member} runs on {host}"
        return found._replace(text=f"{found.text}; {remark}") if remark else found


def _read(member: Member) -> _Counters:
    info = member.info
    name = "pushed" if "pushed" in info else "bytes_out"
    sent, shared = read_amount(info.get(name)), read_amount(info.get(f"{name}_shared"))
    names = ("busy_seconds", "deferred", "in_flight", "credit")
    busy, deferred, in_flight, credit = (read_amount(info.get(name)) for name in names)
    shards = [read_amount(info.get(name)) for name in _SHARDS]
    hops = [read_amount(info.get(name)) for name in _HOPS]
    counters = member.waited, sent, shared, busy, deferred, shards, hops
    return _Counters(member.heard, *counters, member.load, in_flight, credit)


def _measure_members(
    members: Sequence[Member], samples: Sequence[_Sample], step_rate: float
) -> list[Usage]:
    """Return how each member has spent the sampled time, at ``step_rate`` steps per second."""
    if any(STALENESS in member.info for member in members):
        step_rate = 0.0  # with local steps or slack, a step does not wait for a round trip
    clients = [Endpoint(m.name, m.info) for m in members if m.hello.role != SERVER]
    servers = [Endpoint(m.name, m.info, m.hello.data) for m in members if m.hello.role == SERVER]
    buffered = {ceiling.sender for ceiling in find_ceilings(clients, servers) if ceiling.is_reached}
    found = []
    for member in members:
        history = [sample.counters[member.incarnation] for sample in samples]
        usage = _measure_member(member, history, step_rate)
        if member.name in buffered:
            usage = usage._replace(window="its TCP buffers allow")
        elif _lacks_credit(usage, history):
            usage = usage._replace(window="its credit allows")
        found.append(usage)
    return found


def _measure_member(member: Member, history: Sequence[_Counters], step_rate: float) -> Usage:
    start, end, trip = history[0], history[-1], read_amount(member.info.get("trip"))

    def per_second(amount: float) -> float:
        span = end.heard - start.heard
        return max(amount / span, 0.0) if span > 0 else 0.0

    def fraction(seconds: float) -> float:
        return min(per_second(seconds), 1.0)

    pairs = zip(start.shards, end.shards, strict=True)
    shards = ShardUsage(*(per_second(new - old) for old, new in pairs))
    shared = end.shared - start.shared  # ``uplink`` counts these bytes as if they were condensed
    sent = end.sent - start.sent - shared + shared * read_ratio(member.info)
    usage = Usage(
        member.name,
        member.is_worker,
        waiting=min(per_second(end.waited - start.waited) + shards.waiting, 1.0),
        sending=fraction(sent / member.uplink) if member.uplink else 0.0,
        busy=fraction(end.busy - start.busy),
        deferred=fraction(end.deferred - start.deferred),
        uplink=member.uplink,
        capacity=member.capacity,
        load=sum(counters.load for counters in history) / len(history),
        trip=trip,
        traveling=min(step_rate * trip, 1.0),
        shards=shards,
    )
    hop_bytes, sending, busy = (new - old for old, new in zip(start.hops, end.hops, strict=True))
    if hop_bytes <= max(sent, 0.0):
        return usage
    # Most of its sums take one hop, so its connections to the servers say little.
    rate = hop_bytes / sending if sending > 0 else 0.0
    return usage._replace(
        sending=fraction(sending), busy=fraction(busy), uplink=rate, capacity=rate
    )


def _lacks_credit(usage: Usage, history: Sequence[_Counters]) -> bool:
    """Return whether a sender mostly has no credit left, although no queue forms on its link."""
    if usage.trip < MIN_TRIP:
        return False
    sending = [counters for counters in history if counters.in_flight]
    most = NO_QUEUE * usage.uplink * usage.trip
    held = sum(c.credit <= NO_CREDIT * c.in_flight and c.in_flight <= most for c in sending)
    return held >= MIN_HELD and 2 * held > len(sending)
