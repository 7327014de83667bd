"""Connection: the two sockets between this worker and one server.

- Data frames (pushes out, sums in) and control envelopes have a socket each, so that grants never
  wait behind queued data (F4).
- Each generation of a connection has new sockets. The old ones are closed with linger 0 (F6).
- With a server on this host payloads stay in shared memory, and frames refer to them.
- A server whose host name cannot be resolved counts as silent. The coordinator is told, and decides
  whether the job continues without it.
"""

from __future__ import annotations

from typing import Any

import zmq

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.address import parse_address
from gradsum.proto.codings.blocks import unpack
from gradsum.proto.data import Header, decode_header, encode_header, intact, seal
from gradsum.proto.plans import ServerInfo
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.dealer import Dealer
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import CONTROL_LIMIT, DATA_LIMIT, MORE, NOW, Context

Received = tuple[Header, memoryview | None, int]
"""A data frame, and how many bytes of its payload were zeros that did not travel."""


class Connection:
    """Used by the I/O thread only. ``generation`` is higher than that of all earlier sockets."""

    __slots__ = (
        "_checksum",
        "_context",
        "_dealers",
        "_heartbeat",
        "_keys",
        "_memory",
        "_names",
        "_poller",
        "_role",
        "control",
        "corrupt",
        "data",
        "generation",
        "info",
        "local",
        "remote",
    )

    def __init__(
        self,
        context: Context,
        info: ServerInfo,
        heartbeat: float,
        memory: SharedMemory,
        keys: Keys | None,
        names: NameLookup,
        poller: Poller,
        checksum: bool = False,
        role: str = "server",
    ) -> None:
        self._context = context
        self._heartbeat = heartbeat
        self._memory = memory
        self._keys = keys
        self._checksum = checksum
        self._names = names
        self._poller = poller
        self._role = role
        self._dealers: tuple[Dealer, ...] = ()
        self.info = info
        self.generation = 0
        self.corrupt = 0
        """Number of messages with a wrong checksum. They are dropped, and the protocol resends
        them."""
        self.data: Any = None
        self.control: Any = None
        self.local = False
        self.remote = False
        """Whether shared memory with this server was tried and has failed."""

    def renew(self, generation: int) -> None:
        """Close the sockets and connect again. The new ones are polled."""
        self.close()
        self.generation = generation
        self.local = False
        data, control = self._dealers = (
            self._connect(self.info.data, DATA_LIMIT),
            self._connect(self.info.control, CONTROL_LIMIT),
        )
        self.data, self.control = data.socket, control.socket
        self._poller.register(self.data)
        self._poller.register(self.control)

    def _connect(self, endpoint: str, limit: int) -> Dealer:
        return Dealer(
            self._context,
            (parse_address(endpoint),),
            self._names,
            max_message=limit,
            heartbeat=self._heartbeat,
            keys=self._keys,
            to=self._role,
        )

    def follow(self, *, silent: bool) -> None:
        """Connect to the server's new address, if its host name resolves to another one."""
        for dealer in self._dealers:
            dealer.follow(silent=silent)

    def send(
        self,
        header: Header,
        payload: memoryview | None,
        kept: Any = None,
        packed: bytes | None = None,
    ) -> Any:
        """Send a data frame. packed: the payload without its zeros, if that is to be sent.

        Returns an object to keep until the sum has arrived, and to pass as ``kept`` if the frame is
        sent again: the payload's copy in shared memory. ZeroMQ itself keeps a payload that it
        sends.
        """
        if payload is None:
            self._send(header)
            return None
        place: Any = None
        if self.local and payload.nbytes and header.kind == data.PUSH:
            place, kept = self._share(payload, kept)
        if place is not None:
            header = header._replace(kind=data.PLACED_PUSH)
        elif packed is not None:
            header = header._replace(kind=data.PACKED_PUSH)
        self._send(header, place or packed or payload)
        return kept

    def _send(self, header: Header, content: Any = None) -> None:
        raw = encode_header(header)
        if self._checksum:
            raw = seal(raw, b"" if content is None else content)
        self._pass_on(self.data, raw, content)

    def _share(self, payload: memoryview, kept: Any) -> tuple[bytes | None, Any]:
        """The payload's place in shared memory, where it is copied if necessary; None if there is
        no room."""
        place = self._memory.lay(payload if kept is None else kept)
        if place is None:
            copied = self._memory.copy(payload)
            if copied is not None:
                kept, place = copied
        return place, kept

    def tell(self, envelope: peer.Envelope) -> None:
        """Send a control envelope."""
        self._pass_on(self.control, peer.encode_envelope(envelope))

    def receive(self) -> Received | None:
        """The next data frame, or None. The payload is a view of ZeroMQ's memory."""
        frames = self._poller.take(self.data)
        while self._checksum and frames and not intact(*(frame.buffer for frame in frames[:2])):
            self.corrupt += 1
            frames = self._poller.take(self.data)
        if frames is None:
            return None
        if len(frames) > 2:
            raise ProtocolError(f"server {self.info.number}: {len(frames)} frames in a message")
        header = decode_header(frames[0].buffer)
        payload = frames[1].buffer if len(frames) == 2 else None
        if header.kind == data.PACKED_SUM:
            packed = payload or b""
            whole = unpack(packed, header.length)
            return header._replace(kind=data.SUM), whole, header.length - len(packed)
        return header, payload, 0

    def hear(self) -> peer.Envelope | None:
        """The next control envelope, or None."""
        frames = self._poller.take(self.control)
        return None if frames is None else peer.decode_envelope(frames[-1].buffer)

    def close(self) -> None:
        """Close both sockets. Unsent messages are lost, which the protocol tolerates."""
        for socket in (self.data, self.control):
            if socket is not None:
                self._poller.unregister(socket)
                socket.close(0)
        self.data = self.control = None
        self._dealers = ()

    def _pass_on(self, socket: Any, first: bytes, second: Any = None) -> None:
        self._poller.used.add(socket)
        _send(socket, first, second)


def _send(socket: Any, first: bytes, second: Any = None) -> None:
    """Send a message of one or two frames, the second one without a copy. Never blocks: if the
    socket is full or was refused, the message is dropped, and the protocol resends it."""
    try:
        if second is None:
            socket.send(first, NOW)
        else:
            socket.send(first, MORE)
            socket.send(second, copy=type(second) is bytes)
    except zmq.Again:
        return
