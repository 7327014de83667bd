"""The server side of the connections to workers.

A generation is the set of connections that one handshake opens (I2, C3). Their messages go to the
engine, and its output is sent back. An error resets only the generation in which it occurs (F6). A
ROUTER socket cannot close a single connection, so the worker is sent Reset and its further messages
are dropped.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.log import RateLimited
from gradsum.proto import peer
from gradsum.proto.channel import Channel, UnreadableMemory
from gradsum.proto.ciphers import SealerFactory, create_sealer
from gradsum.proto.data import Frame
from gradsum.proto.handshake import Terms, create_endpoints, issue_permit
from gradsum.proto.limits import MAX_CONNECTIONS
from gradsum.proto.sealing import CorruptFrame
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.acceptor import Acceptor
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.port_guard import PortGuard
from gradsum.server.network.echo import Echo
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Attached, Detached, Event, Records
from gradsum.system import open_files
from gradsum.system.busy_time import BusyTime

log = logging.getLogger("gradsum.server")


@dataclass(eq=False)
class _Generation:
    """The connections opened by one handshake with a worker.

    ``attached`` is set once it completes.
    """

    rank: int
    number: int
    channel: Channel
    connections: int
    control_route: bytes
    step: Callable[[Frame, float], None]  # takes its data frames
    data_routes: dict[int, bytes] = field(default_factory=dict)
    attached: bool = False
    proved_at: float = 0.0  # when this end sent its last proof


class Workers:
    """Manages a server process's connections to workers. Only the thread of its loop may use it.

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
        terms: Terms,
        sealers: SealerFactory = create_sealer,
        on_terms: Callable[[Terms, float], Terms | None] = lambda terms, now: None,
        note: Callable[[str], object] = lambda text: None,
        dump: Callable[[str], object] = lambda reason: None,
        guard: PortGuard | None = None,
        decrypts_ahead: bool = False,
    ) -> None:
        """Create a server's connection manager, with no workers connected yet.

        Args:
            data: The data socket.
            control: The control socket.
            memory: Shared memory for workers on this machine.
            engine: The protocol state of this process.
            step: Passes an event to the engine and executes its actions.
            terms: The protection that this server requires.
            sealers: Creates the sealers of the data socket.
            on_terms: Told what a worker requires, and the time, before it is accepted. A relay
                returns its terms toward the servers, whose ciphers are then the only ones here.
            note: Adds a logged error to the flight record.
            dump: Writes the flight record.
            guard: Closes connections that never complete a handshake.
            decrypts_ahead: Let payload threads decrypt frames on arrival. A single thread does
                better to decrypt each frame just before it adds it, while it is in the cache.
        """
        self.data = data
        self.control = control
        self.heard = float("-inf")
        self._memory = memory
        self._engine = engine
        self._step = step
        self._terms, self._sealers, self._on_terms = terms, sealers, on_terms
        self._note, self._dump = note, dump
        self._decrypts_ahead = decrypts_ahead
        self._acceptor: Acceptor[_Generation] = Acceptor(data, guard)
        self._limited = RateLimited(log, 5.0)
        self._echo = Echo(engine.counters, BusyTime().read)
        self._by_rank: dict[int, _Generation] = {}
        self._by_control: dict[bytes, _Generation] = {}

    # -- receiving -----------------------------------------------------------------------------

    def receive_data(self, now: float) -> None:
        """Process a batch of messages from the data port."""
        messages = self.data.receive()
        for route, head, body in messages:
            generation, index = self._acceptor.bound.get(route, (None, 0))
            if generation is None:
                self._bind_data(route, head, body, now)
                continue
            try:
                if not generation.attached:
                    raise ProtocolError("a data frame arrived before the end of the handshake")
                frames = generation.channel.decode(index, head, body)
            except Exception as error:  # nothing has been counted, so the worker can resend it
                self.disconnect(generation.rank, now, error)
                continue
            for frame in frames:
                generation.step(frame, now)
        if self._decrypts_ahead:
            for route in {route for route, _, _ in messages}:
                self._share_key(route)

    def _share_key(self, route: bytes, *, revokes: bool = False) -> None:
        """Give the poller the key for a connection's next batch, or take it back."""
        generation, index = self._acceptor.bound.get(route, (None, 0))
        state = None if generation is None else generation.channel.read_key_state(index)
        if state is not None:
            cipher, key, last_message, budget = state
            self.data.expect((cipher, key, last_message, 0 if revokes else budget), route)

    def receive_control(self, now: float) -> None:
        """Process a batch of messages from the control port."""
        for route, head, body in self.control.receive():
            generation = self._by_control.get(route)
            try:
                envelope = peer.decode_envelope(head if body is None else b"")
                if generation is None:
                    self._accept(route, envelope.records[0], now)
                    continue
                if generation.rank == peer.PROBER:
                    raise ProtocolError("a probe has sent a control message")
                generation.channel.check_sequence(envelope)
                if len(generation.data_routes) < generation.connections:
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
                channel, latency = generation.channel, now - generation.proved_at
                attached = Attached(generation.rank, channel.local, latency, channel.condensing)
                self._step(attached, now)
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

    def handle_refusal(self, socket: Any, route: bytes, now: float) -> None:
        """Reset the connections of a worker to which a deferred message could not be sent."""
        if socket is self.data.socket:
            generation, _ = self._acceptor.bound.get(route, (None, 0))
        else:
            generation = self._by_control.get(route)
        if generation is not None:
            self.disconnect(generation.rank, now)

    # -- probes (F8) ---------------------------------------------------------------------------

    def expect_probe(self, token: bytes, now: float) -> None:
        """Let the holder of ``token`` probe this server, in place of any earlier one."""
        self.disconnect(peer.PROBER, now)
        self._echo.expect(token, now)

    def expire_probe(self, now: float) -> None:
        """Release the connections of a probe whose time is over."""
        if now >= self._echo.deadline and peer.PROBER in self._by_rank:
            self.disconnect(peer.PROBER, now)

    def _echo_frame(self, frame: Frame, now: float) -> None:
        try:
            self.send_frame(self._echo.answer(frame, now), now)
        except ProtocolError as error:
            self.disconnect(peer.PROBER, now, error)

    def _admits(self, attach: peer.Attach, now: float) -> bool:
        if attach.rank == peer.PROBER:
            return not attach.home and self._echo.admits(attach.token, now)
        return self._engine.admits(attach)

    # -- the handshake -------------------------------------------------------------------------

    def _accept(self, route: bytes, attach: Any, now: float) -> None:
        """Accept or reject the first message of a new control connection."""
        if not isinstance(attach, peer.Attach) or not self._admits(attach, now):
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
        own = self._terms._replace(
            ciphers=(self._on_terms(attach.terms, now) or self._terms).ciphers
        )
        pid = self._memory.accept(rank, attach.home, attach.probe)
        plan = self._engine.plan
        is_probe = rank == peer.PROBER
        most = 1
        if is_probe:  # there is only one, and it may precede the first plan
            most = open_files.data_connections(1)
        elif plan and pid is None:
            most = open_files.data_connections(len(plan.peers))
        permit = issue_permit(own, attach.terms, min(attach.connections, most))
        endpoints = create_endpoints(permit, accepts=True, sealers=self._sealers)
        read = None if pid is None else partial(self._memory.read, rank, pid=pid)
        channel = Channel(rank, endpoints, read, permit.condensing)
        step = self._echo_frame if is_probe else self._step
        generation = _Generation(rank, attach.generation, channel, len(endpoints), route, step)
        generation.attached = is_probe  # the engine never hears of it
        self._acceptor.admit(generation, endpoints, (self.control, route))
        self._by_rank[rank] = self._by_control[route] = generation
        if channel.local:
            self._memory.active = True
        if not self.control.send(
            peer.encode_handshake(peer.Accept(permit, channel.local)), None, route
        ):
            self.disconnect(rank, now)

    def redeem_ticket(self, ticket: bytes, host: str) -> bool:
        """Consume a new data connection's single-use ticket, and return whether it is valid."""
        is_valid = self._acceptor.redeem_ticket(ticket)
        if not is_valid and self._acceptor.is_revoked(ticket):
            self._engine.counters["rejected"] += 1
        elif not is_valid:
            text = "a peer opened a data connection without a valid ticket from the handshake"
            self._report(host, ProtocolError(text))
        return is_valid

    def _bind_data(self, route: bytes, head: bytes, body: memoryview | None, now: float) -> None:
        """Verify the first message of a new data connection and assign it to its worker."""
        try:
            found = self._acceptor.bind(route, head, body)
        except ProtocolError as error:
            self._report("an unknown process", error)
            return
        if found is None:
            self._engine.counters["stale"] += 1
            return
        generation, index = found
        generation.data_routes[index], generation.proved_at = route, now

    # -- the end of a generation ---------------------------------------------------------------

    def disconnect(self, rank: int, now: float, error: Exception | None = None) -> None:
        """Reset a worker's connections, if it has any, and report ``error`` as the reason."""
        sender = "a probe" if rank == peer.PROBER else f"worker {rank}"
        reason = "" if error is None else self._report(sender, error, member=True)
        generation = self._by_rank.pop(rank, None)
        if generation is None:
            return
        del self._by_control[generation.control_route]
        if self._decrypts_ahead:
            for route in generation.data_routes.values():
                self._share_key(route, revokes=True)
        self._acceptor.release(generation, now)
        self._memory.forget(rank)
        self._memory.active = any(each.channel.local for each in self._by_rank.values())
        self._send_reset(generation.control_route, reason, isinstance(error, UnreadableMemory))
        if rank != peer.PROBER:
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
        if isinstance(error, CorruptFrame):
            counters["corrupt"] += 1
        if isinstance(error, UnreadableMemory):
            counters["unmapped"] += 1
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
