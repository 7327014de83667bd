"""The sending half of a mailbox, for the ranks that admit this one's connections."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import Any

from gradsum.proto.handshake import Terms
from gradsum.proto.parcels import Parcels
from gradsum.proto.transport.descriptors import has_unacknowledged_bytes
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.listeners import LINGER
from gradsum.proto.transport.pipes import Pipe
from gradsum.worker.exchange.dials import Dial, Dials

Early = list[tuple[Any, list[bytes]]]
"""The headers and payloads of the messages that wait for a connection's proof."""


def send_parcel(
    pipe: Pipe, parcels: Parcels, header: Any, payloads: Sequence[Any], route: bytes = b""
) -> bool:
    """Queue a copy of a message, and return False if the connection is known to have failed."""
    for head, body in parcels.encode(header, payloads):
        if not parcels.is_encrypting and body:
            body = memoryview(bytes(body))
        if not pipe.send(head, body, route):
            return False
    return True


class Outbox(Dials):
    """Sends for any thread, and shares no lock, queue or TCP stream with another outbox."""

    def __init__(self, dialer: Dialer, terms: Terms, disconnected: dict[int, float]) -> None:
        super().__init__(dialer, terms, disconnected)
        self._early: dict[int, Early] = {}
        self._descriptors: dict[int, int] = {}
        self._lock = threading.Lock()
        self._is_closed = False

    def dial(self, rank: int, dial: Dial) -> None:
        with self._lock:
            if not self._is_closed:
                super().dial(rank, dial)

    def check_connections(self) -> None:
        """Verify the proofs that have arrived, and note the connections that have failed."""
        with self._lock:
            ready = () if self._is_closed or not self.connections else self._dialer.poller.poll(0)
            for rank, connections in self.connections.items() if ready else ():
                (pipe,) = connections.pipes
                if pipe.socket not in ready:
                    continue
                for _, proof, _ in pipe.receive():
                    self._verify_proof(rank, proof)
                    self._descriptors[rank] = pipe.find_descriptor(b"")
                    for message in self._early.pop(rank, ()):
                        self._send_parcel(rank, *message)
                if pipe.broken:
                    self._retry_or_give_up(rank)

    def send(self, rank: int, header: Any, payloads: Sequence[Any]) -> None:
        """Queue a copy of a message without blocking."""
        with self._lock:
            if rank not in self.proven:
                self._early.setdefault(rank, []).append((header, list(map(bytes, payloads))))
            elif not self._is_closed:
                self._send_parcel(rank, header, payloads)

    def _send_parcel(self, rank: int, header: Any, payloads: Sequence[Any]) -> None:
        (pipe,) = self.connections[rank].pipes
        if not send_parcel(pipe, self.proven[rank], header, payloads):
            self._disconnected.setdefault(rank, time.monotonic())
        self._dialer.poller.flush()

    def take_early(self, rank: int) -> Early:
        """Return and forget the messages for a rank that has not been dialed."""
        with self._lock:
            return self._early.pop(rank, [])

    def is_sending(self, rank: int) -> bool:
        """Return whether a message has not yet reached the machine of a rank."""
        with self._lock:
            if rank not in self._descriptors:
                return rank in self._early
            return has_unacknowledged_bytes(self._descriptors[rank])

    def close(self) -> None:
        """Close all sockets."""
        with self._lock:
            self._is_closed = True
            for rank, connections in self.connections.items():
                is_open = rank in self.proven and rank not in self._disconnected
                connections.close(LINGER if is_open else 0)
            self._dialer.close()
            self._dialer.poller.close()
