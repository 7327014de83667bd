"""What a link does to messages, and to whom. No I/O.

A Fault holds for the connections that its rule names; the last rule that fits counts. Whoever
corrupts does so where a checksum must notice: in headers and payloads of data connections.
"""

from __future__ import annotations

import random
from typing import NamedTuple

from tests.chaos.zmtp import Message


class Fault(NamedTuple):
    """Rates are of messages. Nothing set: a good link."""

    drop: float = 0.0
    repeat: float = 0.0
    late: float = 0.0
    """These come up to ``by`` seconds later than others: delay and reordering in one."""
    by: float = 0.05
    corrupt: float = 0.0
    """One bit of these is another one."""
    latency: float = 0.0
    rate: float = 0.0
    """Bytes a second; 0: as fast as it goes."""
    silent: bool = False
    """Nothing passes, and nobody is told: what was sent waits for better days."""
    cut: bool = False
    """No connections: those that are there break, new ones are refused."""
    breaks: float = 0.0
    """The connection is reset after a random part of these messages."""


class Rule(NamedTuple):
    """For whom a fault holds. Empty: everybody; port 0: every port; way: "up", "down" or both."""

    fault: Fault
    client: str = ""
    port: int = 0
    way: str = ""

    def fits(self, client: str, port: int, way: str) -> bool:
        """Whether it holds for this direction of a connection."""
        return self.client in ("", client) and self.port in (0, port) and self.way in ("", way)


class Delivery(NamedTuple):
    """A message, so many seconds later than its turn."""

    raw: bytes
    late: float


def deliveries(message: Message, fault: Fault, rng: random.Random) -> list[Delivery]:
    """What becomes of a message: nothing, itself, or more."""
    if not message.bodies or fault == GOOD:
        return [Delivery(message.raw, 0.0)]
    if rng.random() < fault.drop:
        return []
    raw = message.raw
    if rng.random() < fault.corrupt:
        raw = corrupted(message, rng)
    found = [Delivery(raw, rng.uniform(0.0, fault.by) if rng.random() < fault.late else 0.0)]
    if rng.random() < fault.repeat:
        found.append(Delivery(raw, rng.uniform(0.0, fault.by)))
    return found


def corrupted(message: Message, rng: random.Random) -> bytes:
    """One bit of one frame's content is flipped; the frames keep their lengths."""
    bodies = [body for body in message.bodies if body.stop > body.start]
    raw = bytearray(message.raw)
    if bodies:
        body = rng.choice(bodies)
        raw[rng.randrange(body.start, body.stop)] ^= 1 << rng.randrange(8)
    return bytes(raw)


GOOD = Fault()
