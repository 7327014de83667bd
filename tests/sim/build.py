"""Small pieces for scenarios: a plan, one Engine or one Core on its own, by events and actions."""

from __future__ import annotations

from typing import Any

import numpy as np

from gradsum.proto import data, peer
from gradsum.proto.condensing import find_level
from gradsum.proto.data import RELEASE, Frame, Header
from gradsum.proto.dtypes import code_of
from gradsum.proto.handshake import Terms
from gradsum.proto.plans import PlanMessage, ServerInfo
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.scheduler.transfer.credit import FRAME_COST, Bounds
from gradsum.scheduler.transfer.flow_control import RELEASE_DELAY
from gradsum.server.protocol import events as serving
from gradsum.server.protocol.engine import Engine
from gradsum.server.reduce.adder import Adder
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol.transfers import Op
from tests.sim.confirming_core import ConfirmingCore
from tests.sim.oracle import Box

WINDOW = 1 << 20


def spec(
    name: str = "t",
    elements: int = 4,
    wire: str = "float32",
    policy: Policy | None = None,
    first: int = 1,
) -> TensorSpec:
    """A one-dimensional tensor."""
    return TensorSpec(name, wire, wire, (elements,), policy or Policy(), first)


def plan(workers: int = 2, servers: int = 1, epoch: int = 1, **changes: Any) -> Plan:
    """A plan of equal servers; slices of 1 KiB unless changed."""
    message = PlanMessage(
        coordinator="c",
        job="j",
        epoch=epoch,
        members=tuple((rank, 10 + rank) for rank in range(workers)),
        servers=tuple(ServerInfo(i, 100 + i, "", "", 1.0) for i in range(servers)),
        slice_bytes=1024,
        pack_bytes=0,
        packing=(),
        packed=0,
        fence=0,
        step=0,
        versions=(),
        deterministic=False,
        tokens=tuple((rank, b"token%d" % rank) for rank in range(workers)),
    )
    return Plan.of(message._replace(**changes))


def array(*values: float, wire: str = "float32") -> bytearray:
    """Bytes of a payload."""
    return bytearray(np.array(values, dtype=wire).tobytes())


def values(payload: Any, wire: str = "float32") -> list[float]:
    """What a payload says."""
    found: list[float] = np.frombuffer(payload, wire).tolist()
    return found


def header(kind, epoch, version, payload, *, key=0, index=0, wire="float32", **fields) -> Header:
    """Return the header of a frame with this payload."""
    length, present = len(payload or b""), int(payload is not None)
    plain = Header(kind, epoch, key, index, version, 0, code_of(wire), 0, length, 1, present, b"")
    return plain._replace(**fields)


def release(key: int, index: int, version: int) -> peer.Release:
    """Return the record that says that a sum has been used, or that it is stable."""
    return peer.Release(RELEASE.pack(key, index, version))


def _entries(records: list[peer.Release]) -> list[tuple[int, int, int]]:
    return [entry for record in records for entry in RELEASE.iter_unpack(record.entries)]


class OneServer:
    """An Engine with attached workers. ``sums`` and ``told`` collect what it sends, with releases
    on frames as records. The error with which it disconnects a worker is raised."""

    def __init__(
        self,
        *specs: TensorSpec,
        workers: int = 2,
        park: int = 1 << 20,
        window: int = WINDOW,
        skew: int = WINDOW,
        **changes: Any,
    ) -> None:
        self.now = 100.0
        self.workers = workers
        self.engine = Engine(bounds=Bounds(window, skew), park_bytes=park, adder=Adder())
        self.sums: list[Frame] = []
        self.fetched = 0
        self.told: dict[int, list[Any]] = {rank: [] for rank in range(workers)}
        self.step(serving.Extend(0, specs or (spec(),)))
        self.step(serving.Adopt(plan(workers, **changes), 0))
        for rank in range(workers):
            self.attach(rank)
        self.clear()

    def feed(self, event: serving.Event) -> list[serving.Action]:
        """Give the engine an event."""
        return self.engine.step(event, self.now)

    def send(self, frame: Frame) -> None:
        """Collect a frame."""
        self.sums.append(frame)
        if frame.releases:
            self.told[frame.peer].append(peer.Release(frame.releases))

    def step(self, event: serving.Event) -> None:
        """Process one event, and collect what is sent."""
        actions = self.feed(event)
        self.tick(0.0)
        for action in actions:
            if isinstance(action, serving.FetchPlan):
                self.fetched += 1
            elif action.error is not None:
                self.told[action.rank] += action.records
                raise action.error

    def tick(self, seconds: float) -> None:
        """Advance the clock, and collect what is sent."""
        self.now += seconds
        while frames := self.engine.transmit(self.now):
            for frame in frames:
                self.send(frame)
        for rank, records in self.engine.drain(self.now).items():
            self.told[rank] += records

    def attach(self, rank: int, window: int = WINDOW, local: bool = False) -> None:
        """Open a new connection with credit for sums."""
        self.step(serving.Attached(rank, local, condensing=find_level(not local)))
        self.say(rank, peer.Credit(0, window, window))

    def admits(self, rank: int, incarnation: int, token: bytes, **changes: Any) -> bool:
        """Return whether such a worker could attach."""
        attach = peer.Attach("j", rank, incarnation, token, 100, 1, 1, Terms(), "", b"")
        return self.engine.admits(attach._replace(**changes))

    def clear(self) -> None:
        """Forget what has been sent."""
        self.sums.clear()
        for records in self.told.values():
            records.clear()

    def say(self, rank: int, *records: Any, epoch: int | None = None) -> None:
        """Deliver control records of a worker."""
        self.step(serving.Records(rank, self.engine.epoch if epoch is None else epoch, records))

    def push(self, rank, version, payload, *, epoch=None, mean=True, **fields) -> None:
        """Deliver a PUSH, or ABSENT if the payload is None. fields: see ``header``."""
        kind = data.ABSENT if payload is None else data.PUSH
        epoch = self.engine.epoch if epoch is None else epoch
        head = header(kind, epoch, version, payload, members=self.workers * mean, **fields)
        self.step(Frame(rank, head, memoryview(payload) if payload else None))

    def heard(self, rank: int, kind: type[Any]) -> list[Any]:
        """Return the records of a kind that were sent to a rank."""
        return [record for record in self.told[rank] if isinstance(record, kind)]

    def released(self, rank: int) -> list[tuple[int, int, int]]:
        """Wait for pending releases, and return the sums that a rank was told are stable."""
        self.tick(RELEASE_DELAY)
        return _entries(self.heard(rank, peer.Release))


class OneWorker:
    """A Core with open connections; ``sent``, ``done``, ``failed`` and ``said`` collect. The error
    with which it ends a connection is raised."""

    def __init__(
        self,
        *specs: TensorSpec,
        rank: int = 0,
        workers: int = 2,
        servers: int = 1,
        window: int = WINDOW,
        credit: int = WINDOW,
        started: bool = True,
        **changes: Any,
    ) -> None:
        self.now = 100.0
        self.core = ConfirmingCore(rank, bounds=Bounds(window), heartbeat=0.5)
        self.specs = specs or (spec(),)
        self.sent: list[Frame] = []
        self.done: list[Op] = []
        self.failed: list[working.Fail] = []
        self.other: list[Any] = []
        self.said: dict[int, list[Any]] = {server: [] for server in range(servers)}
        if started:
            self.step(working.Extend(0, self.specs))
            self.step(working.Adopt(plan(workers, servers, **changes)))
            for server in range(servers):
                self.connect(server, credit)
            self.clear()

    def feed(self, event: Any) -> list[working.Action]:
        """Give the core an event."""
        return self.core.step(event, self.now)

    def send(self, frame: Frame) -> None:
        """Collect a frame."""
        len(frame.condensed or b"")  # condenses it, as sending does
        self.sent.append(frame)
        if frame.releases:
            self.said[frame.peer].append(peer.Release(frame.releases))

    def step(self, event: Any) -> None:
        """Process one event, and collect the actions and what is sent."""
        for action in self.feed(event):
            match action:
                case working.Complete():
                    self.done.append(action.op)
                case working.Fail():
                    self.failed.append(action)
                case working.Deliver():
                    action.sink.write(
                        action.offset, action.payload, action.members, action.exponent
                    )
                case working.Reconnect():
                    self.step(working.Disconnected(action.server))
                    raise action.error
                case _:
                    self.other.append(action)
        self._flush()

    def _flush(self) -> None:
        while frames := self.core.transmit(self.now):
            for frame in frames:
                self.send(frame)
        for server, records in self.core.drain(self.now).items():
            self.said[server] += records

    def connect(self, server: int = 0, credit: int = WINDOW, local: bool = False) -> None:
        """Open a new connection with credit for pushes."""
        self.step(working.Connected(server, local, find_level(not local)))
        self.tell(server, peer.Credit(0, credit, credit))

    def clear(self) -> None:
        """Forget what has been collected."""
        for collected in (self.sent, self.done, self.failed, self.other, *self.said.values()):
            collected.clear()

    def tick(self, seconds: float) -> None:
        """Advance the clock, keeping every deadline on the way."""
        end = self.now + seconds
        while (due := self.core.next_deadline()) <= end:
            self.now = max(due, self.now)
            self._flush()
        self.now = end

    def tell(self, server: int, *records: Any, epoch: int | None = None) -> None:
        """Deliver control records of a server."""
        epoch = self.core.operations.epoch if epoch is None else epoch
        self.step(working.Records(server, epoch, records))

    def submit(
        self, version: int, payload: Any, *, key: int = 0, priority: int = 0, sink: bool = True
    ) -> Op:
        """Submit an operation; payload None is ABSENT, or a reader."""
        one = self.core.table[key]
        source = None if payload is None else memoryview(payload)
        op = Op(key, one.name, version, source, Box(one) if sink else None, priority)
        self.step(working.Submit(op))
        return op

    def sum(self, version, payload, *, server=0, epoch=None, **fields) -> None:
        """Deliver a sum, by default of two ranks. fields: see ``header``."""
        epoch = self.core.operations.epoch if epoch is None else epoch
        fields = {"members": 2, "present": 0 if payload is None else 2} | fields
        view = None if payload is None else memoryview(payload)
        self.step(Frame(server, header(data.SUM, epoch, version, payload, **fields), view))

    def acknowledge(self, sent: Frame) -> None:
        """Acknowledge as many more bytes as this frame has."""
        seen = self.core.links.by_peer[sent.peer].lane.seen + sent.header.length + FRAME_COST
        self.tell(sent.peer, peer.Credit(seen, seen + WINDOW, seen + WINDOW))

    def heard(self, kind: type[Any], server: int = 0) -> list[Any]:
        """Return the records of a kind that were sent to a server."""
        return [record for record in self.said[server] if isinstance(record, kind)]

    def released(self, server: int = 0) -> list[tuple[int, int, int]]:
        """Wait for pending releases, and return the sums that a server was told have been used."""
        self.tick(RELEASE_DELAY)
        return _entries(self.heard(peer.Release, server))
