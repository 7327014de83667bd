"""Decides what limits a job, from the fractions of time that its members spend in each way."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_high
from typing import Final, NamedTuple

KINDS: Final = ("computation", "link", "server", "straggler", "unclear", "latency", "processor")

NOTICEABLE: Final = 0.2  # fraction of the time from which waiting counts as a limit
NOTICEABLE_DEFERRED: Final = 0.5  # the same for deferred sums, which may overlap computation
EXPLAINS: Final = 0.6  # a cause must last at least this fraction of the time that it explains
SATURATED: Final = 0.75  # the same for a thread, which also works while nobody waits for it
MIN_BUSY: Final = 0.5  # fraction of all time below which a thread is never named
MAX_IDLE: Final = 0.1  # a full machine idles for at most this fraction of the time that it explains
CROWDED: Final = 0.5  # and a member's thread on it is busy for at least this fraction of that time
IN_DEMAND: Final = 0.2  # from this fraction on, a full machine cannot be ruled out
MOST: Final = 0.5  # fraction of the waiting from which shards, or one of their causes, are named
FULL_RATE: Final = 0.5  # below this fraction of its peak rate, a link is not what holds data up


class Bottleneck(NamedTuple):
    """What limits a job: one of ``KINDS``, the member at fault or "", and the measurements."""

    kind: str
    member: str
    text: str


class ShardUsage(NamedTuple):
    """How much a worker's counters of shards grow in a second; see network_traffic.py."""

    waiting: float = 0.0
    host: float = 0.0
    sending: float = 0.0
    sent: float = 0.0


class Usage(NamedTuple):
    """The fractions of time that one member spent in each way; 0 if not measured.

    Attributes:
        waiting: A worker's training threads were blocked on sums or shards.
        sending: It had data in flight: the bytes sent, divided by ``uplink``.
        busy: A worker's I/O thread, or another member's busiest thread, ran or was ready to run.
        deferred: A worker had pending sums for which PyTorch does the waiting, as in DDP.
        uplink: The bytes per second that it measured while sending.
        capacity: The highest such rate that it has measured recently.
        load: The cores of its machine were in use.
        trip: Its round trip in seconds, without queueing.
        traveling: The share of one such round trip in a step.
        window: What limits its bytes per round trip, such as "its credit allows", or "".
    """

    name: str
    is_worker: bool
    waiting: float = 0.0
    sending: float = 0.0
    busy: float = 0.0
    deferred: float = 0.0
    uplink: float = 0.0
    capacity: float = 0.0
    load: float = 0.0
    trip: float = 0.0
    traveling: float = 0.0
    window: str = ""
    shards: ShardUsage = ShardUsage()

    @property
    def pending(self) -> float:
        """The fraction of time in which a worker was waiting or had deferred sums."""
        return min(self.waiting + self.deferred, 1.0)


def classify(members: Sequence[Usage], slow_link: Bottleneck | None = None) -> Bottleneck:
    """Return what limits a job. ``members`` has at least one worker.

    ``slow_link`` describes a link that was measured to be slow. All senders move at its pace, so
    it is named instead of the busiest of them.
    """
    workers = [member for member in members if member.is_worker]
    slowest = min(workers, key=lambda worker: worker.pending)
    usual = median_high(worker.pending for worker in workers)
    # The slowest worker waits for no other, so its waiting is the cost of communication.
    cost = slowest.pending
    what = "shards or sums" if any(worker.shards.sent for worker in workers) else "sums"
    if usual - cost >= max(NOTICEABLE, cost):
        text = f"{slowest.name} waits for {what} {cost:.0%} of the time, others {usual:.0%}"
        return Bottleneck("straggler", slowest.name, text)
    overlaps = any(worker.deferred for worker in workers)
    waits = f"{what} are pending" if overlaps else f"workers wait for {what}"
    waits += f" {usual:.0%} of the time"
    if slowest.waiting < NOTICEABLE and cost < NOTICEABLE_DEFERRED:
        if usual >= NOTICEABLE_DEFERRED or (usual >= NOTICEABLE and not overlaps):
            waits += f", but {slowest.name} only {cost:.0%}"
        return Bottleneck("computation", "", waits)
    if slowest.shards.waiting >= MOST * cost:
        kind, member, text = _blame_shards(workers, slowest.shards.waiting)
    else:
        cost -= slowest.shards.waiting
        # A processor that cannot keep up also keeps data in flight, so it is tested first.
        kind, member, text = (
            _blame_processor(members, cost)
            or _blame_transfer(members, cost, slow_link)
            or _blame_round_trips(members, cost)
            or _list_suspects(members)
        )
    if kind == "link" and slow_link is not None:
        return Bottleneck(kind, slow_link.member or member, f"{slow_link.text}; {waits}")
    return Bottleneck(kind, member, f"{waits}; {text}")


def format_rate(rate: float) -> str:
    """Format bytes per second, such as ``1,000 Mbit/s``."""
    megabits = rate * 8 / 1e6
    return f"{megabits:,.{2 if 0 < megabits < 1 else 0}f} Mbit/s"


def format_trip(seconds: float) -> str:
    """Format a short duration, such as ``0.4 ms`` or ``50 ms``."""
    return f"{seconds * 1000:,.{1 if seconds < 0.01 else 0}f} ms"


def _blame_shards(workers: Sequence[Usage], cost: float) -> Bottleneck:
    """Name the host or the link that accounts for the waiting for shards."""
    busiest = max(workers, key=lambda worker: worker.shards.host)
    sender = max(workers, key=lambda worker: worker.shards.sending)
    host, sending = busiest.shards.host, sender.shards.sending
    # Data is also in flight while the script computes, so a saturated host goes first.
    if host < SATURATED * cost and sending >= max(host, MOST * cost):
        rate = format_rate(sender.shards.sent / sending)
        text = f"{sender.name} sends shards {min(sending, 1):.0%} of the time, at {rate}"
        return Bottleneck("link", sender.name, text)
    if host >= MOST * cost:
        text = f"the host of {busiest.name} works on shards {min(host, 1):.0%} of the time"
        return Bottleneck("processor", busiest.name, text)
    text = (
        f"no one cause explains it (hosts work on shards up to {host:.0%}, shards are in flight up "
        f"to {sending:.0%}): suspect workers that are late in turn, or too few cores"
    )
    return Bottleneck("unclear", "", text)


def _blame_processor(members: Sequence[Usage], cost: float) -> Bottleneck | None:
    """Name a thread or a machine that is saturated while sums are awaited or in flight."""
    active = max(cost, *(member.sending for member in members))
    workers = [member for member in members if member.is_worker]
    if all(worker.deferred for worker in workers):
        # Sending is an estimate, and too high for a starved sender. Pending time is measured.
        active = min(active, max(worker.pending for worker in workers))
    busiest = max(members, key=lambda member: member.busy)
    if busiest.busy >= max(MIN_BUSY, SATURATED * active):
        return _blame_thread(busiest)
    # Several threads share the work, so none of them needs to be saturated on a full machine.
    crowded = [m for m in members if _is_crowded(m, active) and m.busy >= CROWDED * active]
    if not crowded:
        return None
    busiest = max(crowded, key=lambda member: member.busy)
    if busiest.busy >= MIN_BUSY:
        found = _blame_thread(busiest)
        return found._replace(text=f"{found.text}, and its machine {busiest.load:.0%}")
    text = f"the cores of the machine of {busiest.name} are busy {busiest.load:.0%} of the time"
    return Bottleneck("processor", busiest.name, text)


def _blame_thread(member: Usage) -> Bottleneck:
    kind, what = ("processor", "I/O thread") if member.is_worker else ("server", "processor")
    text = f"the {what} of {member.name} is busy {member.busy:.0%} of the time"
    return Bottleneck(kind, member.name, text)


def _is_crowded(member: Usage, share: float) -> bool:
    """Return whether a member's machine is full, and its thread in demand, for this share of time.

    The machine's idle time is assumed to fall entirely within that share.
    """
    return 1 - member.load <= MAX_IDLE * share and member.busy >= IN_DEMAND * share


def _may_hold_data(member: Usage, sending: float) -> bool:
    """Return whether a member's thread or machine could keep data in flight for that long."""
    return member.busy >= SATURATED * sending or _is_crowded(member, sending)


def _blame_transfer(
    members: Sequence[Usage], cost: float, slow_link: Bottleneck | None
) -> Bottleneck | None:
    """Name the link, or the window over a distance, that keeps data in flight for that long."""
    senders = [
        member
        for member in members
        if member.sending >= EXPLAINS * cost
        and member.sending > 2 * member.traveling  # otherwise the data mostly travels
    ]
    for sender in sorted(senders, key=lambda member: -member.sending):
        is_below_peak = sender.uplink < FULL_RATE * sender.capacity
        if is_below_peak and not sender.window and slow_link is None:
            continue
        if any(_may_hold_data(member, sender.sending) for member in members):
            return None
        rate = format_rate(sender.uplink)
        text = f"{sender.name} sends {sender.sending:.0%} of the time, at {rate}"
        if sender.window:
            text += f": all that {sender.window} in a round trip of {format_trip(sender.trip)}"
            return Bottleneck("latency", sender.name, text)
        return Bottleneck("link", sender.name, text)
    return None


def _blame_round_trips(members: Sequence[Usage], cost: float) -> Bottleneck | None:
    """Name the member whose round trip, taken once per step, accounts for the waiting."""
    farthest = max(members, key=lambda member: member.traveling)
    if farthest.traveling < EXPLAINS * cost:
        return None
    text = (
        f"the round trip of {farthest.name}, {format_trip(farthest.trip)}, takes "
        f"{farthest.traveling:.0%} of each step"
    )
    return Bottleneck("latency", farthest.name, text)


def _list_suspects(members: Sequence[Usage]) -> Bottleneck:
    """Return the highest measurements of a job in which none explains the waiting."""
    busy = max(member.busy for member in members)
    sending = max(member.sending for member in members)
    trip = max(member.trip for member in members)
    load = max(member.load for member in members)
    found = (
        f"threads are busy up to {busy:.0%}, machines up to {load:.0%}, "
        f"data is in flight up to {sending:.0%}"
    )
    if trip:
        found += f", round trips take up to {format_trip(trip)}"
    others = "many sums in sequence" if trip else "latency"
    text = f"no one cause explains it ({found}): suspect {others}, or workers that are late in turn"
    return Bottleneck("unclear", "", text)
