"""The numbering with which a lane continues on a new connection. No I/O.

Both ends count the lane's ZeroMQ messages, and no message carries its number. The receiver reports
its count in receipts, and in the handshake of each connection. From then on it must ignore the
earlier connections, since the sender repeats exactly the messages beyond that count.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from gradsum.errors import ProtocolError

RECEIPT_BYTES: Final = 1 << 20
"""Bytes of a lane after which a receipt is sent at once, and its sender looks for one."""
RECEIPT_DELAY: Final = 0.2
"""Seconds after which fewer bytes get their receipt."""
OVERHEAD: Final = 512
"""Bytes that keeping a message costs besides its body."""
MAX_REJECTIONS: Final = 5
"""Times in a row that one message may arrive damaged. Beyond that it is no accident."""


class Backlog[Message]:
    """The messages that a sender keeps.

    Attributes:
        messages: Those that are not acknowledged, oldest first. The sender appends each new one.
    """

    def __init__(self) -> None:
        self.messages: deque[Message] = deque()
        self._acknowledged = 0

    def acknowledge(self, count: int) -> None:
        """Forget the lane's first ``count`` messages. An outdated receipt changes nothing."""
        if count > (sent := self._acknowledged + len(self.messages)):
            raise ProtocolError(f"it has acknowledged {count} messages, but only {sent} were sent")
        while self._acknowledged < count:
            self.messages.popleft()
            self._acknowledged += 1


class Tally:
    """What a receiver has taken.

    Attributes:
        count: The messages that have arrived intact.
    """

    def __init__(self) -> None:
        self.count = 0
        self._unreported = self._rejections = 0

    def accept(self, nbytes: int) -> bool:
        """Count a message, and return whether a receipt is due at once."""
        self.count += 1
        self._rejections = 0
        self._unreported += nbytes + OVERHEAD
        return self._unreported >= RECEIPT_BYTES

    def reject(self) -> bool:
        """Note that the next message has arrived damaged, and return whether it may be repeated."""
        self._rejections += 1
        return self._rejections < MAX_REJECTIONS

    def report(self) -> int:
        """Return the count for a receipt or a handshake."""
        self._unreported = 0
        return self.count
