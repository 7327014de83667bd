"""Buffering of messages that arrive before the plan or tensor they refer to (C4). No I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from gradsum.errors import ProtocolError
from gradsum.proto.data import Frame
from gradsum.server.protocol.events import Records
from gradsum.server.protocol.slot import ByteBudget

MAX_MESSAGES: Final = 1 << 17  # per peer
TIMEOUT: Final = 10.0  # seconds a message may wait for its plan before the connection resets


class Backlog:
    """Buffers each peer's messages that arrive before the plan or tensor that they refer to.

    Args:
        parking: Memory budget for the buffered payloads.
        fetch: Requests the plan and the tensor table from the coordinator.
    """

    def __init__(self, parking: ByteBudget, fetch: Callable[[], None]) -> None:
        self.messages: dict[int, list[Frame | Records]] = {}
        self._parking = parking
        self._fetch = fetch
        self._since: dict[int, float] = {}

    def park(self, rank: int, message: Frame | Records) -> None:
        """Buffer a message whose plan or tensor is unknown, and request these from the coordinator.

        A data frame that exceeds the memory budget is kept without its payload.
        """
        parked = self.messages.setdefault(rank, [])
        if len(parked) >= MAX_MESSAGES:
            raise ProtocolError(
                f"rank {rank} sent more than {MAX_MESSAGES} messages for an unknown plan or tensor"
            )
        if isinstance(message, Frame) and not self._parking.reserve(len(message.payload or b"")):
            message = replace(message, payload=None)
        parked.append(message)
        self._fetch()

    def pop(self, rank: int) -> list[Frame | Records]:
        """Remove and return a peer's buffered messages, in order of arrival."""
        self._since.pop(rank, None)
        parked = self.messages.pop(rank, [])
        self._parking.release(sum(len(m.payload or b"") for m in parked if isinstance(m, Frame)))
        return parked

    def check_deadline(self, rank: int, now: float) -> None:
        """Request the plan again while a peer has buffered messages.

        Raises:
            ProtocolError: If the messages have waited for more than TIMEOUT seconds.
        """
        if rank in self.messages:
            self._fetch()
            if now - self._since.setdefault(rank, now) > TIMEOUT:
                raise ProtocolError(
                    f"rank {rank} sent messages for a plan or tensor that is still unknown to "
                    f"this server after {TIMEOUT:g} s"
                )
