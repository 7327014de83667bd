"""The server side of the connections to workers.

A generation is the set of connections that one handshake opens (I2, C3). Their messages go to the
engine, and its output is sent back. An error resets only the generation in which it occurs (F6). A
ROUTER socket cannot close a single connection, so the worker is sent Reset and its further messages
are dropped.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.log import RateLimited
from gradsum.proto import peer
from gradsum.proto.channel import Channel, UnreadableMemory
from gradsum.proto.data import Frame
from gradsum.proto.limits import MAX_CONNECTIONS
from gradsum.proto.sealing import SECRET_BYTES, TICKET_BYTES, CorruptFrame
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.port_guard import PortGuard
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Attached, Detached, Event, Records
from gradsum.system import open_files

log = logging.getLogger("gradsum.server")


@dataclass(eq=False)
class _Generation:
    """The connections opened by one handshake with a worker.

    ``attached`` is set once it completes.
    """

    rank: int
    number: int
    channel: Channel
    tickets: list[bytes]
    control_route: bytes
    data_routes: dict[int, bytes] = field(default_factory=dict)
    attached: bool = False
    proved_at: float = 0.0  # when this end sent its last proof


class Workers:
    """Manages a shard's connections to workers. Only the shard's thread may use it.

    Attributes:
        heard: Time of the last control message from any worker.
    """

    def __init__(
        self,
        data: Pipe,
        control: Pipe,
        memory: SharedMemory,
        engine: Engine,
        step: Callable[[Event, float], None],
        *,
        keys: bool,
        encrypt: bool,
        note: Callable[[str], object] = id,
        dump: Callable[[str], object] = id,
        guard: PortGuard | None = None,
    ) -> None:
        """Create a server's connection manager, with no workers connected yet.

        Args:
            data: The data socket.
            control: The control socket.
            memory: Shared memory for workers on this machine.
            engine: The shard's protocol state.
            step: Passes an event to the engine and executes its actions.
            keys: Whether control connections use CURVE.
            encrypt: Whether this server requires encrypted payloads.
            note: Adds a logged error to the flight record.
            dump: Writes the flight record.
            guard: Closes connections that never complete a handshake.
        """
        self.data = data
        self.control = control
        self.heard = float("-inf")
        self._memory = memory
        self._engine = engine
        self._step = step
        self._keys, self._encrypt = keys, encrypt
        self._note, self._dump = note, dump
        self._guard = guard
        self._limited = RateLimited(log, 5.0)
        self._by_rank: dict[int, _Generation] = {}
        self._by_control: dict[bytes, _Generation] = {}
        self._by_data: dict[bytes, tuple[_Generation, int]] = {}
        self._issued: dict[bytes, tuple[_Generation, int]] = {}  # by ticket
        self._redeemed: dict[bytes, tuple[_Generation, int]] = {}  # until the proof arrives

    # -- receiving -----------------------------------------------------------------------------

    def receive_data(self, now: float) -> None:
        """Process a batch of messages from the data port."""
        for route, head, body in self.data.receive():
            generation, index = self._by_data.get(route, (None, 0))
            if generation is None:
                self._bind_data(route, head if body is None else b"", now)
                continue
            try:
                if not generation.attached:
                    raise ProtocolError("a data frame arrived before the end of the handshake")
                frames = generation.channel.decode(index, head, body)
            except Exception as error:  # nothing has been counted, so the worker can resend it
                self.disconnect(generation.rank, now, error)
                continue
            for frame in frames:
                self._step(frame, now)

    def receive_control(self, now: float) -> None:
        """Process a batch of messages from the control port."""
        for route, head, body in self.control.receive():
            generation = self._by_control.get(route)
            try:
                envelope = peer.decode_envelope(head if body is None else b"")
                if generation is None:
                    self._accept(route, envelope.records[0], now)
                    continue
                generation.channel.check_sequence(envelope)
                if generation.channel.unproven:
                    raise ProtocolError("a control message arrived before the end of the handshake")
            except Exception as error:
                if generation is None:
                    self._send_reset(route, self._report("an unknown process", error))
                else:
                    self.disconnect(generation.rank, now, error)
                continue
            self.heard = now
            if not generation.attached:
                generation.attached = True
                latency = now - generation.proved_at
                self._step(Attached(generation.rank, generation.channel.local, latency), now)
            self._step(Records(generation.rank, envelope.epoch, envelope.records), now)

    # -- sending -------------------------------------------------------------------------------

    def send_frame(self, frame: Frame, now: float) -> None:
        """Send a data frame to its worker, and reset the connection if that fails."""
        generation = self._by_rank.get(frame.peer)
        if generation is not None:
            channel = generation.channel
            place = self._memory.locate(frame.payload) if channel.local and frame.payload else None
            index, head, body = channel.encode(frame, place)
            if not self.data.send(head, body, generation.data_routes[index]):
                self.disconnect(frame.peer, now)

    def send_records(self, rank: int, records: Sequence[Any], now: float) -> None:
        """Send control records to a worker in a single message."""
        generation = self._by_rank.get(rank)
        if generation is not None and records:
            message = generation.channel.encode_records(self._engine.state.epoch, records)
            if not self.control.send(message, None, generation.control_route):
                self.disconnect(rank, now)

    # -- the handshake -------------------------------------------------------------------------

    def _accept(self, route: bytes, attach: Any, now: float) -> None:
        """Accept or reject the first message of a new control connection."""
        if not isinstance(attach, peer.Attach) or not self._engine.admits(attach):
            self._send_reset(route, "")
            return
        rank, known = attach.rank, self._by_rank.get(attach.rank)
        if known is not None and known.number >= attach.generation:
            self._send_reset(route, "")  # a late message of a connection that has been replaced
            return
        if not 1 <= attach.connections <= MAX_CONNECTIONS:
            raise ProtocolError(
                f"rank {rank} requested {attach.connections} data connections, expected 1 to "
                f"{MAX_CONNECTIONS}"
            )
        self.disconnect(rank, now)
        pid = self._memory.accept(rank, attach.home, attach.probe)
        plan = self._engine.plan
        most = open_files.data_connections(len(plan.peers)) if plan and pid is None else 1
        sizes = (TICKET_BYTES, SECRET_BYTES, SECRET_BYTES)
        accept = peer.Accept(
            tickets=tuple(
                peer.Ticket(*map(secrets.token_bytes, sizes))
                for _ in range(min(attach.connections, most))
            ),
            encrypt=self._keys and (self._encrypt or attach.encrypt),
            checksum=attach.checksum,
            local=pid is not None,
        )
        read = partial(self._memory.read, rank, pid=pid)
        channel = Channel(rank, accept, read, server=True)
        tickets = [each.ticket for each in accept.tickets]
        generation = _Generation(rank, attach.generation, channel, tickets, route)
        self._by_rank[rank] = self._by_control[route] = generation
        self._issued |= {ticket: (generation, index) for index, ticket in enumerate(tickets)}
        self._memory.active |= accept.local
        if self._guard is not None:
            self._guard.trust(rank, self.control.find_descriptor(route))
        if not self.control.send(peer.encode_handshake(accept), None, route):
            self.disconnect(rank, now)

    def redeem_ticket(self, ticket: bytes, host: str) -> bool:
        """Consume a new data connection's single-use ticket, and return whether it is valid."""
        if ticket not in self._issued:
            self._report(
                host,
                ProtocolError(
                    "a peer opened a data connection without a valid ticket from the handshake"
                ),
            )
            return False
        self._redeemed[ticket] = self._issued.pop(ticket)
        return True

    def _bind_data(self, route: bytes, proof: bytes, now: float) -> None:
        """Verify the first message of a new data connection and assign it to its worker."""
        generation, index = self._redeemed.get(proof[:TICKET_BYTES], (None, 0))
        if generation is None:
            self._engine.counters["stale"] += 1
            return
        try:
            generation.channel.verify_proof(index, proof)
        except ProtocolError as error:
            self._report("an unknown process", error)  # tickets are sent in clear
            return
        self._by_data[route] = self._redeemed.pop(proof[:TICKET_BYTES])
        generation.data_routes[index], generation.proved_at = route, now
        if self._guard is not None:
            self._guard.trust(generation.rank, self.data.find_descriptor(route))
        if not self.data.send(generation.channel.proofs[index], None, route):
            self.disconnect(generation.rank, now)

    # -- the end of a generation ---------------------------------------------------------------

    def disconnect(self, rank: int, now: float, error: Exception | None = None) -> None:
        """Reset a worker's connections, if it has any, and report ``error`` as the reason."""
        reason = "" if error is None else self._report(f"worker {rank}", error, member=True)
        generation = self._by_rank.pop(rank, None)
        if generation is None:
            return
        del self._by_control[generation.control_route]
        for route in generation.data_routes.values():
            del self._by_data[route]
        for ticket in generation.tickets:
            self._issued.pop(ticket, None)
            self._redeemed.pop(ticket, None)
        if self._guard is not None:
            self._guard.release(rank, now)
        self._memory.forget(rank)
        self._memory.active = any(each.channel.local for each in self._by_rank.values())
        self._send_reset(generation.control_route, reason, isinstance(error, UnreadableMemory))
        self._step(Detached(rank), now)

    def disconnect_all(self, now: float) -> None:
        """Reset the connections of all workers."""
        for rank in list(self._by_rank):
            self.disconnect(rank, now)

    def _send_reset(self, route: bytes, reason: str, unmapped: bool = False) -> None:
        self.control.send(peer.encode_handshake(peer.Reset(reason, unmapped)), None, route)

    def _report(self, sender: str, error: Exception, *, member: bool = False) -> str:
        """Count and log an error, and return its description.

        Job members have a separate rate limit, so that unknown peers cannot crowd out their errors.
        """
        counters = self._engine.counters
        counters["rejected"] += 1
        counters["corrupt"] += isinstance(error, CorruptFrame)
        counters["unmapped"] += isinstance(error, UnreadableMemory)
        if isinstance(error, ProtocolError):
            reason = str(error)
            logged = self._limited.log(
                logging.WARNING,
                type(error).__name__ if member else "stranger",
                "the connection of %s is reset: %s",
                sender,
                reason,
            )
        else:
            reason = f"a bug in the server: {type(error).__name__}"
            logged = self._limited.bug("a message", error)
        if logged:
            self._note(f"{sender}: {reason}")
            if not isinstance(error, ProtocolError):
                self._dump(reason)
        return reason
