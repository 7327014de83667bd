"""Workers: the connections of one shard to the workers of its plan, and the memory they share.

Received messages are bound to a rank and given to the engine as events; sums and records are sent.

- A connection is bound to a rank once it has sent that rank's token (I2).
- An unknown connection is told so. If it belongs to a worker, the worker reconnects.
- An invalid frame raises ProtocolError and has no other effect.
- A worker that does not receive is not waited for.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any

import zmq

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.codings.blocks import unpack
from gradsum.proto.data import decode_header, encode_header, intact, seal
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import MORE, Socket
from gradsum.server.network.shared_peers import SharedPeers
from gradsum.server.protocol.bindings import Bindings, Bound
from gradsum.server.protocol.coordinator_protocol import CoordinatorProtocol
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Attached, Event, Frame, Records, SendSum


class Workers:
    """Sends and receives for the shard's thread, which polls both sockets."""

    def __init__(
        self,
        data_socket: Socket,
        control_socket: Socket,
        poller: Poller,
        memory: SharedMemory,
        engine: Engine,
        protocol: CoordinatorProtocol,
        step: Callable[[Event, float], None],
    ) -> None:
        """step: gives an event to the engine and carries out its actions."""
        self._data = data_socket
        self._control = control_socket
        self._poller = poller
        self._engine = engine
        self._protocol = protocol
        self._step = step
        self._bindings = Bindings()
        self._shared_peers = SharedPeers(memory)

    def keep(self, ranks: Container[int]) -> None:
        """Keep only the members' connections."""
        self._bindings.keep(ranks)
        self._shared_peers.keep(ranks)

    def clear(self) -> None:
        """Forget all connections: the job is over."""
        self._bindings.clear()
        self._shared_peers.keep(())

    # -- receiving -----------------------------------------------------------------------------

    def receive(self, frames: list[Any], now: float) -> None:
        """Take a message from a data connection."""
        if not 2 <= len(frames) <= 3:
            raise ProtocolError(f"{len(frames)} frames in a data message")
        sender = frames[0].bytes
        bound = self._bindings.data(sender)
        sealed = intact(*(frame.buffer for frame in frames[1:]))
        if bound is not None and bound.sealed and not sealed:
            self._engine.counters["corrupt"] += 1
            return
        header = decode_header(frames[1].buffer)
        if header.kind == data.ATTACH:
            if header.checksum and not sealed:
                return  # it will be repeated
            if self._engine.owns(header.rank, header.incarnation, header.mask):
                both = self._bindings.bind_data(
                    sender, header.rank, header.generation, sealed, header.present > 1
                )
                self._attached(both, header.rank, header.generation, now)
            return
        if bound is None:
            raw = encode_header(data.stranger(header))
            self._send(self._data, sender, seal(raw) if sealed else raw)
            return
        if bound.rank != header.rank:
            raise ProtocolError(f"rank {bound.rank} sent {header}", peer=f"worker {bound.rank}")
        payload, zeros = frames[2] if len(frames) == 3 else None, 0
        if header.kind == data.PLACED_PUSH:
            header = header._replace(kind=data.PUSH)
            payload = self._read(bound, payload, header.length)
        elif header.kind == data.PACKED_PUSH:
            header = header._replace(kind=data.PUSH)
            packed = b"" if payload is None else payload.buffer
            payload, zeros = unpack(packed, header.length), header.length - len(packed)
        self._step(Frame(bound.rank, header, payload, zeros), now)

    def _read(self, bound: Bound, place: Any, length: int) -> memoryview:
        """A payload in a worker's shared memory; a worker whose memory cannot be read is told."""
        try:
            where = b"" if place is None else place.buffer
            return self._shared_peers.read(bound.rank, where, length)
        except ProtocolError:
            self._engine.counters["unmapped"] += 1
            self.tell(bound.rank, peer.Unmapped())
            raise

    def hear(self, frames: list[Any], now: float) -> None:
        """Take a message from a control connection."""
        if len(frames) != 2:
            raise ProtocolError(f"{len(frames)} frames in a control message")
        sender = frames[0].bytes
        envelope = peer.decode_envelope(frames[1].buffer)
        first = envelope.records[0] if envelope.records else None
        if isinstance(first, peer.Attach):
            if not self._engine.owns(envelope.rank, envelope.incarnation, first.token):
                return
            both = self._bindings.bind_control(sender, envelope.rank, envelope.generation)
            self._shared_peers.greet(envelope.rank, first)
            self._attached(both, envelope.rank, envelope.generation, now)
        bound = self._bindings.control(sender)
        if bound is None:
            self._send_control(sender, envelope.rank, envelope.generation, (peer.Stranger(),))
            return
        if bound.rank != envelope.rank or bound.generation != envelope.generation:
            raise ProtocolError(f"rank {bound.rank} sent an envelope of rank {envelope.rank}")
        plan = self._engine.plan
        if plan is None or (envelope.job, envelope.incarnation) != (
            plan.job,
            plan.incarnation(bound.rank),
        ):
            raise ProtocolError(f"rank {bound.rank} sent an envelope of another incarnation or job")
        self._protocol.serves(now)
        records = tuple(r for r in envelope.records if not isinstance(r, peer.Attach))
        self._step(Records(bound.rank, envelope.epoch, records), now)

    def _attached(self, both: bool, rank: int, generation: int, now: float) -> None:
        if both:
            data_peer = self._bindings.data_peer(rank)
            bound = None if data_peer is None else self._bindings.data(data_peer)
            local = rank in self._shared_peers
            unpacks = not local and bound is not None and bound.unpacks
            self._step(Attached(rank, generation, local, unpacks), now)

    # -- sending -------------------------------------------------------------------------------

    def tell(self, rank: int, *records: Any) -> None:
        """Send records to a worker, in one envelope."""
        target = self._bindings.control_peer(rank)
        bound = None if target is None else self._bindings.control(target)
        if target is not None and bound is not None:
            self._send_control(target, rank, bound.generation, records)

    def send(self, action: SendSum) -> None:
        """Send a sum to a worker."""
        target = self._bindings.data_peer(action.rank)
        if target is None:
            self.tell(action.rank, peer.Stranger())
            return
        header, payload = action.header, action.payload
        place = None if payload is None else self._shared_peers.lay(action.rank, payload)
        if place is not None:
            header, payload = header._replace(kind=data.PLACED_SUM), place
        elif action.packed is not None:
            header, payload = header._replace(kind=data.PACKED_SUM), action.packed
        bound = self._bindings.data(target)
        raw = encode_header(header)
        if bound is not None and bound.sealed:
            raw = seal(raw, b"" if payload is None else payload)
        if not self._send(self._data, target, raw, payload):  # the worker makes a new connection
            self._bindings.drop_data(action.rank)
            self.tell(action.rank, peer.Stranger())

    def _send_control(
        self, target: bytes, rank: int, generation: int, records: tuple[Any, ...]
    ) -> None:
        plan, welcome = self._engine.plan, self._protocol.welcome
        envelope = peer.Envelope(
            PROTOCOL,
            plan.job if plan else "",
            plan.epoch if plan else 0,
            rank,
            plan.incarnation(rank) if plan else 0,
            welcome.incarnation if welcome else 0,
            generation,
            records,
        )
        if not self._send(self._control, target, peer.encode_envelope(envelope)):
            self._bindings.drop_control(rank)

    def _send(self, socket: Socket, target: bytes, first: bytes, second: Any = None) -> bool:
        """Send one or two frames, the second without a copy. False if the connection is closed.

        A message to a peer whose queue is full is dropped: everything is repeated, and a shard may
        not wait for one worker.
        """
        self._poller.used.add(socket)
        try:
            socket.send(target, MORE)
        except zmq.Again:
            return True
        except zmq.ZMQError:
            return False
        if second is None:
            socket.send(first)
        else:
            socket.send(first, MORE)
            socket.send(second, copy=False)
        return True
