"""Decides what limits a job, from the fractions of time that its members spend in each way."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_high
from typing import Final, NamedTuple

KINDS: Final = ("computation", "link", "server", "straggler", "unclear")

NOTICEABLE: Final = 0.2  # fraction of the time from which waiting counts as a limit
NOTICEABLE_DEFERRED: Final = 0.5  # the same for deferred sums, which may overlap computation
EXPLAINS: Final = 0.6  # a cause must last at least this fraction of the time that it explains


class Bottleneck(NamedTuple):
    """What limits a job: one of ``KINDS``, the member at fault or "", and the measurements."""

    kind: str
    member: str
    text: str


class Usage(NamedTuple):
    """The fractions of time that one member spent in each way; 0 if not measured.

    Attributes:
        waiting: A worker's training threads were blocked on sums.
        sending: It had data in flight: the bytes sent, divided by ``uplink``.
        busy: A server's or relay's busiest thread ran, or was ready to run.
        deferred: A worker had pending sums for which PyTorch does the waiting, as in DDP.
        uplink: The bytes per second that it measured while sending.
    """

    name: str
    is_worker: bool
    waiting: float = 0.0
    sending: float = 0.0
    busy: float = 0.0
    deferred: float = 0.0
    uplink: float = 0.0

    @property
    def pending(self) -> float:
        """The fraction of time in which a worker was waiting or had deferred sums."""
        return min(self.waiting + self.deferred, 1.0)


def classify(members: Sequence[Usage]) -> Bottleneck:
    """Return what limits a job. ``members`` has at least one worker."""
    workers = [member for member in members if member.is_worker]
    slowest = min(workers, key=lambda worker: worker.pending)
    usual = median_high(worker.pending for worker in workers)
    # The slowest worker waits for no other, so its waiting is the cost of communication.
    cost = slowest.pending
    if usual - cost >= max(NOTICEABLE, cost):
        text = f"{slowest.name} waits for sums {cost:.0%} of the time, others {usual:.0%}"
        return Bottleneck("straggler", slowest.name, text)
    overlaps = any(worker.deferred for worker in workers)
    waits = f"{'sums are pending' if overlaps else 'workers wait for sums'} {usual:.0%} of the time"
    if slowest.waiting < NOTICEABLE and cost < NOTICEABLE_DEFERRED:
        return Bottleneck("computation", "", waits)
    sender = max(members, key=lambda member: member.sending)
    server = max(members, key=lambda member: member.busy)
    # A server that cannot keep up also keeps data in flight, so it is tested before the links.
    if server.busy >= EXPLAINS * max(cost, sender.sending):
        text = f"{waits}; the processor of {server.name} is busy {server.busy:.0%} of the time"
        return Bottleneck("server", server.name, text)
    if sender.sending >= EXPLAINS * cost:
        rate = f"{sender.uplink * 8 / 1e6:,.0f} Mbit/s"
        text = f"{waits}; {sender.name} sends {sender.sending:.0%} of the time, at {rate}"
        return Bottleneck("link", sender.name, text)
    text = "no link or server is saturated: suspect latency, or workers that are late in turn"
    return Bottleneck("unclear", "", f"{waits}; {text}")
