"""Reply cache: a retried request gets the first reply and is not executed again.

Any message can be lost, so members retry a request with the same ``req`` until it is answered.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

MAX_REPLIES: Final = 16  # replies kept per sender, which has one or two requests open at a time


class ReplyCache:
    """Recent replies by sender, identified by token or, for non-members, by ZeroMQ routing ID."""

    def __init__(self, limit: int = 4096) -> None:
        self._senders: OrderedDict[bytes, OrderedDict[int, Any]] = OrderedDict()
        self._limit = limit

    def get(self, sender: bytes, req: int) -> Any | None:
        """Return the cached reply to a retried request, or None if there is none."""
        mine = self._senders.get(sender)
        return None if mine is None else mine.get(req)

    def keep(self, sender: bytes, req: int, answer: Any) -> Any:
        """Cache a reply for retried requests and return it, evicting the oldest if the cache is
        full.
        """
        mine = self._senders.setdefault(sender, OrderedDict())
        self._senders.move_to_end(sender)
        mine[req] = answer
        if len(mine) > MAX_REPLIES:
            mine.popitem(last=False)
        if len(self._senders) > self._limit:
            self._senders.popitem(last=False)
        return answer
