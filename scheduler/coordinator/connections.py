"""Presents all connections of one process to the cores as a single one. No I/O.

A member connects to every address in its list and uses the connections in turn, so it has several
if those addresses lead to one coordinator.

- Connections belong together if they have shown the same token, or the same Hello. Once a
  process has sent more than Hellos, a Hello without its token cannot displace its connection.
- The newest one is the *main* connection, since the others may be left over from an outage. The
  cores see all messages as coming from it, and reply on it.
- Another one takes its place if it closes, or if it falls silent while the others are in use.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from gradsum.proto.control import Heartbeat, Hello
from gradsum.scheduler.coordinator.members.events import Disconnected, Event, Received

MAX_MISSED: Final = 3  # heartbeats or Hellos for each other connection, while the main one has none


@dataclass(slots=True, eq=False)
class _Process:
    main: bytes
    peers: set[bytes]
    proofs: dict[type, Any] = field(default_factory=dict)  # the latest, by the kind of message
    missed: int = 0
    is_welcomed: bool = False  # whether it has sent anything but Hellos


class Connections:
    """The connections on which a Hello or heartbeat has arrived, grouped by process."""

    def __init__(self) -> None:
        self._by_peer: dict[bytes, _Process] = {}
        self._by_proof: dict[Any, _Process] = {}

    def receive(self, peer: bytes, message: Any) -> list[Event]:
        """Return the events for the cores that result from a message."""
        process, proof = self._by_peer.get(peer), _read_proof(message)
        if proof is not None:
            known = self._by_proof.get(proof)
            if known is not None and known is not process:
                if message.token and message.token != known.proofs.get(Heartbeat):
                    return [Received(peer, message)]  # only the cores can check this token
                self.close(peer)
                known.peers.add(peer)
                process = self._by_peer[peer] = known
                if message.token or not known.is_welcomed:
                    return _take_over(known, peer, message)
            if process is None:
                process = self._by_peer[peer] = _Process(peer, {peer})
            if known is None:
                self._by_proof.pop(process.proofs.get(type(message)), None)
                self._by_proof[proof] = process
                process.proofs[type(message)] = proof
        if process is None:
            return [Received(peer, message)]
        if not isinstance(message, Hello):
            process.is_welcomed = True
        if peer == process.main:
            process.missed = 0
        elif proof is not None:
            process.missed += 1
            if not process.main or process.missed > MAX_MISSED * (len(process.peers) - 1):
                return _take_over(process, peer, message)
        return [Received(process.main or peer, message)]

    def close(self, peer: bytes) -> Disconnected:
        """Forget a closed connection, and return the event for the cores."""
        if (process := self._by_peer.pop(peer, None)) is not None:
            process.peers.remove(peer)
            if process.main == peer:
                process.main = b""
            if not process.peers:
                for proof in process.proofs.values():
                    del self._by_proof[proof]
        return Disconnected(peer)


def _read_proof(message: Any) -> Any:
    """Return the random value by which a message identifies its sender, or None."""
    if isinstance(message, Heartbeat) and message.token:
        return message.token
    if isinstance(message, Hello) and message.pulse:
        process = message.host, message.pid, message.protocol
        return message.pulse, message.role, message.job, message.data, *process
    return None


def _take_over(process: _Process, peer: bytes, message: Any) -> list[Event]:
    """Make ``peer`` the main connection. To the cores, the process has reconnected."""
    former = process.main
    process.main = peer
    process.missed = 0
    if not former:
        return [Received(peer, message)]
    if isinstance(message, Hello):  # without a token, it may take only a disconnected place
        return [Disconnected(former), Received(peer, message)]
    return [Received(peer, message), Disconnected(former)]
