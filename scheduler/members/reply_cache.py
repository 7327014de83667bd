"""Reply cache: a retried request gets the first reply and is not executed again.

Any message can be lost, so members retry a request with the same ``req`` until it is answered.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

KEEP: Final = 16  # replies kept per sender, which has one or two requests open at a time


class ReplyCache:
    """Recent replies by sender, identified by token or, for non-members, by routing ID."""

    def __init__(self, limit: int = 4096) -> None:
        self._askers: OrderedDict[bytes, OrderedDict[int, Any]] = OrderedDict()
        self._limit = limit

    def get(self, asker: bytes, req: int) -> Any | None:
        """Return the reply to this request, or None."""
        mine = self._askers.get(asker)
        return None if mine is None else mine.get(req)

    def keep(self, asker: bytes, req: int, answer: Any) -> Any:
        """Store and return a reply; the oldest ones are dropped beyond the limits."""
        mine = self._askers.setdefault(asker, OrderedDict())
        self._askers.move_to_end(asker)
        mine[req] = answer
        if len(mine) > KEEP:
            mine.popitem(last=False)
        if len(self._askers) > self._limit:
            self._askers.popitem(last=False)
        return answer
