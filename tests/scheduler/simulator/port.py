"""Runs the real ``Links`` of a simulated process on a simulated thread and network."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

from gradsum.proto import data, peer
from gradsum.proto.condensing import EVERYTHING, NOTHING, Body
from gradsum.proto.data import Frame, new_header
from gradsum.proto.dtypes import CODES
from gradsum.scheduler.transfer.credit import FRAME_COST, Bounds
from gradsum.scheduler.transfer.float32_rule import Times
from gradsum.scheduler.transfer.flow_control import Links
from tests.scheduler.simulator.clock import VirtualClock
from tests.scheduler.simulator.job import SimulatedJob, SliceVersion
from tests.scheduler.simulator.network import Network, SimulatedMachine
from tests.scheduler.simulator.threads import SimulatedThread, Traffic


class Route(NamedTuple):
    """A simulated connection to ``other``, which stands for several real ones.

    Each slice is charged ``out`` times to this machine's link, ``into`` times to the other's, and
    ``frames`` times to the thread, which also sums ``added`` copies of each that it receives.
    """

    other: Port
    out: float
    into: float
    frames: float = 1
    added: float = 0


@dataclass(frozen=True, slots=True)
class _Payload:
    """Stands for a payload of ``nbytes``, which has ``size`` bytes once it is condensed."""

    size: int
    nbytes: int

    def __len__(self) -> int:
        return self.size


def _condense(payload: _Payload, encoding: int, ranks: int, level: int, **_: bool) -> Body | None:
    """Return the body of a simulated payload. It has no rows of zeros, which any level omits."""
    return payload if level == EVERYTHING else None


def _count_link_bytes(frame: Frame) -> int:
    return frame.header.length if frame.condensed is None else frame.condensed.size


class Port:
    """The connections of a simulated process, which its peers know as ``number``.

    ``received`` is called with the sender and the slice of each frame.
    """

    def __init__(
        self,
        number: int,
        clock: VirtualClock,
        network: Network,
        machine: SimulatedMachine,
        job: SimulatedJob,
        thread: SimulatedThread,
        received: Callable[[int, SliceVersion], None],
        *,
        is_server: bool,
    ) -> None:
        self.number = number
        self.machine = machine
        self.links = Links(self._build_frame, Bounds(), job.schedule, is_server=is_server)
        self.links.savings.condense = _condense
        self.links.savings.rule.estimate_ratio = lambda payload, _: payload.size / payload.nbytes
        self._sending = 0.0  # seconds, as TCP counts them for each connection
        self._acknowledged: dict[Port, float] = {}  # when the last frame to each peer is
        self._kind = data.SUM if is_server else data.PUSH
        self._clock = clock
        self._network = network
        self._job = job
        self.thread = thread
        self._received = received
        self._routes: dict[int, Route] = {}
        self._queued: set[tuple[int, SliceVersion]] = set()
        self._awaited: dict[tuple[int, int], int] = {}  # by key and slice: the version (F3)
        self._alarm = math.inf

    def connect(self, route: Route, share: float = 1.0) -> None:
        """Open a connection, which carries ``share`` of this process's bytes."""
        number, links = route.other.number, self.links
        is_local = route.other.machine is self.machine and self.machine.count == 1
        self._routes[number] = route
        level = NOTHING if is_local else EVERYTHING
        links.restart(number, connected=True, local=is_local, condensing=level)
        links.by_peer[number].lane.share = share
        links.record_latency(number, 0.0 if is_local else self._job.trip)
        links.resize(self._job.slice_bytes)
        self._wake_at(self._clock.now)

    def observe(self) -> None:
        """Show the times so far to the rule for float32, as each heartbeat does."""
        self.links.savings.observe(lambda: Times(self.thread.worked, self._sending))

    def _record_flight(self, other: Port, departed: float) -> None:
        """Count the time from a frame's departure until TCP acknowledges it, as it arrives."""
        acknowledged = self._clock.now + self._job.trip / 2
        self._sending += acknowledged - max(departed, self._acknowledged.get(other, 0.0))
        self._acknowledged[other] = acknowledged

    def push(self, number: int, piece: SliceVersion) -> None:
        """Queue a slice for a peer."""
        priority = self._job.priority(piece.unit)
        self._queued.add((number, piece))
        self.links.queue.push(number, priority, piece)
        if self._awaited.get((piece.unit, piece.slice.number)) == piece.version:
            self.links.queue.expedite(number, priority, piece)
        self._wake_at(self._clock.now)

    def _build_frame(self, number: int, piece: SliceVersion) -> Frame | None:
        if (number, piece) not in self._queued:
            return None
        self._queued.remove((number, piece))
        name = piece.unit, piece.slice.number, piece.version
        header = new_header((self._kind, 0, *name, 0, 0, 0, piece.slice.length, 0, 0, b""))
        header = header._replace(encoding=CODES["float32"])
        frame = Frame(number, header, None, origin=piece, awaits_sum=self._kind == data.PUSH)
        ratios = self._job.find_ratios(piece.unit)
        ratio = ratios.push if frame.awaits_sum else ratios.sum
        if ratio < 1:
            payload = _Payload(math.ceil(header.length * ratio), header.length)
            frame.payload = cast("memoryview", payload)
        return frame

    def _wake_at(self, when: float) -> None:
        if when < self._alarm:
            self._alarm = when
            self._clock.at(when, self._flush)

    def _flush(self) -> None:
        now = self._clock.now
        if now < self._alarm:  # an earlier wake-up has replaced this one
            return
        for frame in self.links.transmit(now):
            route, nbytes = self._routes[frame.peer], _count_link_bytes(frame) + FRAME_COST
            other, frame.peer = route.other, self.number
            sent = self.thread.charge(self._count_traffic(route, frame))
            loads = nbytes * route.out, nbytes * route.into
            arrive = partial(other._arrive, frame, now, sent)
            self._network.send(self.machine, other.machine, *loads, arrive)
        for number, records in self.links.drain(now).items():
            other = self._routes[number].other
            self._network.tell(partial(other._receive_records, self.number, records))
        self._alarm = math.inf
        self._wake_at(self.links.due)

    def _count_traffic(self, route: Route, frame: Frame) -> Traffic:
        """Return the real frames of a slice, and their bytes that do not use shared memory."""
        remote = 1 - 1 / self.machine.count if route.other.machine is self.machine else 1
        nbytes = remote * route.frames * _count_link_bytes(frame)
        is_skipped = frame.payload is not None and frame.condensed is None
        is_skipped &= not self.links.by_peer[route.other.number].local
        return self._job.frames(frame.origin, route.frames), nbytes, nbytes if is_skipped else 0.0

    def _arrive(self, frame: Frame, departed: float, sent: float) -> None:
        """Receive a frame, but not before its sender has done the work for it at ``sent``."""
        route = self._routes[frame.peer]
        if not self.links.by_peer[frame.peer].local:
            route.other._record_flight(self, departed)
        traffic, added = self._count_traffic(route, frame), route.added * frame.header.length
        received = max(self.thread.charge(traffic, added), sent)
        self._clock.at(received, partial(self._receive_frame, frame))

    def _receive_frame(self, frame: Frame) -> None:
        frame.saved = frame.header.length - _count_link_bytes(frame)
        self.links.receive(frame, self._clock.now)
        self._received(frame.peer, frame.origin)
        self._wake_at(self._clock.now)

    def _receive_records(self, number: int, records: list[Any]) -> None:
        for record in records:
            if type(record) is peer.Credit:
                self.links.apply_grant(number, record)
                continue
            key, index, version, _ = record
            self._awaited[key, index] = version
            piece = SliceVersion(key, self._job.units[key].slices[index], version)
            if (number, piece) in self._queued:
                self.links.queue.expedite(number, self._job.priority(key), piece)
        self._wake_at(self._clock.now)
