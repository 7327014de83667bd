"""The connections between a worker and one server, including handshake and reconnection.

Each connection attempt is a generation. It begins with a handshake (C3): Attach on a new control
connection, the server's Accept with tickets, then proofs in both directions on each data
connection. Any fault ends it, and the next generation uses new sockets (F6). The core is notified
of both events and sees only ordered messages.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any, Final

from gradsum.errors import ConfigError, ProtocolError
from gradsum.log import RateLimited
from gradsum.proto import peer
from gradsum.proto.channel import Channel, UnreadableMemory
from gradsum.proto.data import Frame
from gradsum.proto.handshake import Terms
from gradsum.proto.plans import ServerInfo
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.dialer import DataConnections, Dialer
from gradsum.proto.transport.pipes import Pipe
from gradsum.settings.table import Settings
from gradsum.system.allocator import raise_dynamic_thresholds
from gradsum.worker.protocol.events import Connected, Disconnected, Records

RETRY: Final = 0.02  # seconds before reconnecting; doubles after each early failure
RETRY_LATEST: Final = 0.5
HANDSHAKE: Final = 1.0  # seconds per handshake step; grows with each timeout

_generations: Final = itertools.count(1)  # global, since a server may return under another index
log = logging.getLogger("gradsum.worker")


class Connection:
    """The control and data sockets to one server. Not thread-safe.

    ``heard`` is the time of the server's last message, and ``due`` is when to call ``expire``.
    """

    def __init__(
        self,
        info: ServerInfo,
        role: str,
        attach: peer.Attach,
        settings: Settings,
        dialer: Dialer,
        memory: SharedMemory,
        feed: Callable[[Any, float], None],
        now: float,
    ) -> None:
        """Prepare a connection to a server, which must authenticate with the key of ``role``.

        ``feed`` passes events to the protocol core.
        """
        self.info = info
        self.open = False
        self.local = False
        self.heard = self.due = now
        self._role = role
        self._attach = attach
        self._settings = settings
        self._dialer = dialer
        self._memory = memory
        self._feed = feed
        self._name = f"server {info.number}"
        self._limited = RateLimited(log, 5.0)
        # The coordinator drops a member after a whole lease of silence (E9).
        self._silence = max(settings.lease / 2, 4 * settings.heartbeat)
        self._failures = 0
        self._timeouts = 0  # of handshakes, since the last open generation
        self._opened: float | None = None
        self._accepted = False  # whether Accept has arrived since the last open generation
        self._channel: Channel | None = None
        self._control: Pipe | None = None
        self._data = DataConnections(dialer, self._name)

    # -- generations ---------------------------------------------------------------------------

    def expire(self, now: float) -> None:
        """Handle an expired timer: reset an open or opening connection, else start a new one."""
        if self._control is not None:
            self._timeouts += not self.open
            self.reset(now)
            self.due = now + RETRY  # the timeout was the backoff
            return
        address = self._dialer.resolve(self.info.control, refresh=self._failures > 0)
        if address is None:
            self.reset(now)
            return
        self._control = self._dialer.dial_control(address, self._role)
        self._extend_handshake(now)
        attach = self._attach._replace(generation=next(_generations))
        if not self._control.send(peer.encode_handshake(attach)):
            self.reset(now)

    def _extend_handshake(self, now: float) -> None:
        """Set the deadline of the next handshake step.

        The first connection gets longer: all workers connect at once, and retrying would only add
        to the server's load.
        """
        limit = math.inf if self._opened is None else HANDSHAKE * (1 + self._timeouts / 2)
        self.due = now + min(limit, self._silence)

    def reset(self, now: float, error: ProtocolError | None = None) -> None:
        """Close the connection and schedule a reconnect with backoff. Log ``error`` if given."""
        if isinstance(error, UnreadableMemory):
            self._attach = self._attach._replace(home="", probe=b"")
            log.warning(
                "cannot read shared memory of %s: using TCP from now on (%s)", self._name, error
            )
        elif error is not None:
            self._limited.log(
                logging.WARNING,
                "reset",
                "reconnecting to %s at %s: %s; if this repeats, check the network path",
                self._name,
                self.info.data,
                error,
            )
        if self.open and now - (self._opened or now) > RETRY_LATEST:
            self._failures = 0
        self.due = now + min(RETRY * 2**self._failures, RETRY_LATEST)
        self._failures = min(self._failures + 1, 64)
        was_open = self.open
        self.close()
        if was_open:
            self._feed(Disconnected(self.info.number), now)

    def close(self) -> None:
        """Close all sockets. Sums in the server's shared memory stay readable (E5)."""
        if self._control is not None:
            self._control.close()
        self._data.close()
        self._memory.forget(self._name)
        self._channel, self._control, self.open = None, None, False

    @property
    def count(self) -> int:
        """The number of data connections."""
        return len(self._data.pipes)

    @property
    def is_new(self) -> bool:
        """Whether no handshake has completed yet."""
        return self._opened is None

    @property
    def transport(self) -> str:
        """The last handshake's result, "shm" or "tcp", or "pending" before the first has ended."""
        if self.is_new:
            return "pending"
        return "shm" if self.local else "tcp"

    def change_terms(self, terms: Terms, now: float) -> None:
        """Reconnect with other terms, so that no further frame has the former protection."""
        self._attach = self._attach._replace(terms=terms)
        if self._control is not None:
            self.reset(now)

    def follow_address(self, now: float) -> None:
        """Reconnect if the host name of a silent server resolves to another address."""
        if self._control is not None and now - self.heard > self._settings.suspect:
            if self._dialer.resolve(self.info.control, refresh=True) != self._control.address:
                self.reset(now)

    def _handle_handshake(self, record: Any, now: float) -> None:
        if isinstance(record, peer.Reset):
            kind = UnreadableMemory if record.unmapped else ProtocolError
            self.reset(now, kind(f"it reports {record.reason[:300]!r}") if record.reason else None)
            return
        if not isinstance(record, peer.Accept) or self._channel is not None:
            raise ProtocolError(
                f"the server sent an unexpected {type(record).__name__} record during the "
                "handshake, expected a single Accept or a Reset"
            )
        attach, address = self._attach, self._dialer.resolve(self.info.data)
        if not record.local and self._settings.transport == "shm":
            raise ConfigError(
                f"{self._name} shares no memory with this process (transport shm)",
                peer=self._name,
                hint="run it on this host, in the same namespaces and as the same user, or set "
                "transport=auto, which uses TCP otherwise",
            )
        if address is None:
            self.reset(now)
            return
        if not self._accepted:  # only once, so that a blocked data port shows as silence (E9)
            self._accepted, self.heard = True, now
        is_open = self._data.open(address, record.permit, attach.terms, attach.connections)
        read = partial(self._memory.read, self._name) if record.local else None
        level = record.permit.condensing
        self._channel = Channel(self.info.number, self._data.endpoints, read, level)
        self._extend_handshake(now)
        if not is_open:
            self.reset(now)

    # -- receiving -----------------------------------------------------------------------------

    def receive(self, events: Container[Any], now: float) -> None:
        """Process incoming messages on the sockets that ``events`` lists as readable."""
        if self._control is not None and self._control.socket in events:
            self._receive_control(self._control, now)
        for index, pipe in enumerate(self._data.pipes):
            if pipe.socket in events and self._channel is not None:
                self._receive_data(self._channel, index, pipe, now)

    def _receive_control(self, pipe: Pipe, now: float) -> None:
        messages = pipe.receive()
        if not messages and pipe.broken:
            self.reset(now)
        for _, head, _ in messages:
            if self._control is None:
                return
            try:
                envelope = peer.decode_envelope(head)
                if self._channel is None or not self.open or not envelope.seq:
                    self._handle_handshake(envelope.records[0], now)
                    continue
                self._channel.check_sequence(envelope)
            except ProtocolError as error:
                self.reset(now, error)
                return
            self.heard, self.due, self._accepted = now, now + self._silence, False
            self._feed(Records(self.info.number, envelope.epoch, envelope.records), now)

    def _receive_data(self, channel: Channel, index: int, pipe: Pipe, now: float) -> None:
        messages = pipe.receive()
        if not messages and pipe.broken:
            self.reset(now)
        for _, head, body in messages:
            events: Sequence[Frame | Connected]
            try:
                if self.open:
                    events = channel.decode(index, head, body)
                    self.heard, self._accepted = now, False
                else:
                    events = self._verify_proof(channel, index, head, now)
            except ProtocolError as error:
                self.reset(now, error)
                return
            for event in events:
                self._feed(event, now)
                if not self.open:
                    return
        if self.open and (state := channel.read_key_state(index)) is not None:
            pipe.expect(state)

    def _verify_proof(
        self, channel: Channel, index: int, proof: bytes, now: float
    ) -> list[Connected]:
        if not self._data.verify_proof(index, proof):
            return []
        self.open, self.local = True, channel.local
        self._opened, self.due, self._timeouts = now, now + self._silence, 0
        if channel.local:
            self._memory.active = True
        else:
            raise_dynamic_thresholds()
        return [Connected(self.info.number, channel.local, channel.condensing)]

    # -- sending -------------------------------------------------------------------------------

    def send_frame(self, frame: Frame, now: float) -> None:
        """Send a data frame to the server, and reset the connection if that fails."""
        if self._channel is not None:
            place = self._share(frame) if self.local and frame.origin and frame.payload else None
            index, head, body = self._channel.encode(frame, place)
            if not self._data.pipes[index].send(head, body):
                self.reset(now)

    def send_records(self, epoch: int, records: Sequence[Any], now: float) -> None:
        """Send control records to the server in a single message."""
        if self._channel is not None and self._control is not None:
            if not self._control.send(self._channel.encode_records(epoch, records)):
                self.reset(now)

    def _share(self, frame: Frame) -> bytes | None:
        """Return a payload's place in shared memory, copying it if necessary, or None if full.

        The copy is kept until the slice's sum arrives.
        """
        flight, payload, defer_writes = (
            frame.origin,
            frame.payload,
            self._dialer.poller.defer_writes,
        )
        place = self._memory.locate(payload if flight.kept is None else flight.kept)
        if place is None and (copied := defer_writes(self._memory.copy, payload)):
            flight.kept, place = copied
        return place
