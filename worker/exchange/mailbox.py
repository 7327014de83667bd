"""Ordered messages between workers over ZeroMQ, which transfers them while both sides compute.

A message is a small header and any number of binary frames. The thread that waits for a message
reads the socket itself, which saves a thread switch per message.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

import zmq

from gradsum.proto.address import Address
from gradsum.proto.codec import pack, unpack

_TOKEN_BYTES: Final = 16
_LINGER_MS: Final = 200
_MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
_LAST: Final = int(zmq.NOBLOCK)


class Mailbox:
    """A listening socket and a connection to each peer. All methods are thread-safe.

    Args:
        host: The numeric address to listen on.
        peers: The maximum number of peers.
        deliver: Called by ``read`` with the header and the frames of each message.
    """

    def __init__(self, host: str, peers: int, deliver: Callable[[Any, list[Any]], None]) -> None:
        self.token = secrets.token_bytes(_TOKEN_BYTES)
        """The prefix of all messages to this mailbox. Others, as from another job, are dropped."""
        self.disconnected: dict[int, float] = {}
        """The time at which a send to a rank first failed."""
        self._deliver = deliver
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, peers + 1)
        self._inbox = self._create_socket(zmq.PULL, host)
        self._inbox.bind(Address(host, 0).endpoint)
        self.port = int(self._inbox.getsockopt_string(zmq.LAST_ENDPOINT).rpartition(":")[2])
        self._outboxes: dict[int, tuple[zmq.Socket[bytes], bytes]] = {}
        self._send_lock = threading.Lock()
        self._read_lock = threading.Lock()
        self._timeout = -1.0

    def _create_socket(self, kind: int, host: str) -> zmq.Socket[bytes]:
        socket = self._context.socket(kind)
        socket.set(zmq.IPV6, ":" in host)
        socket.set(zmq.SNDHWM, 0)
        socket.set(zmq.RCVHWM, 0)
        socket.set(zmq.BACKLOG, 4096)
        socket.set(zmq.LINGER, _LINGER_MS)
        socket.set(zmq.RECONNECT_IVL, -1)  # a reconnect would hide the loss of messages
        return socket

    def connect(self, rank: int, address: Address, token: bytes) -> None:
        """Start connecting to the mailbox of ``rank``."""
        socket = self._create_socket(zmq.PUSH, address.host)
        socket.connect(address.endpoint)
        self._outboxes[rank] = socket, token

    def send(self, rank: int, header: Any, frames: Sequence[Any] = ()) -> None:
        """Queue a copy of a message without blocking."""
        socket, token = self._outboxes[rank]
        *parts, last = token + pack(header), *frames
        with self._send_lock:
            try:
                for part in parts:
                    socket.send(part, _MORE)
                socket.send(last, _LAST)
            except zmq.ZMQError:
                self.disconnected.setdefault(rank, time.monotonic())

    def read(self, ready: Callable[[], object], timeout: float) -> bool:
        """Pass one incoming message to the delivery callback, unless ``ready()`` is already true.

        Return False if the mailbox is closed or ``timeout`` seconds pass.
        """
        if not self._read_lock.acquire(timeout=timeout):
            return False
        try:
            if ready():
                return True
            if self._inbox.closed:
                return False
            if timeout != self._timeout:
                self._timeout = timeout
                self._inbox.set(zmq.RCVTIMEO, int(1000 * timeout))
            frames = [self._inbox.recv(copy=False)]
            while frames[-1].more:
                frames.append(self._inbox.recv(copy=False))
            first = frames[0].bytes
            if secrets.compare_digest(first[:_TOKEN_BYTES], self.token):
                header = unpack(first[_TOKEN_BYTES:], limit=len(first))
                self._deliver(header, [memoryview(cast(Any, frame)) for frame in frames[1:]])
        except zmq.Again:
            return False
        finally:
            self._read_lock.release()
        return True

    def close(self) -> None:
        """Close all sockets."""
        with self._read_lock, self._send_lock:
            self._context.destroy()
