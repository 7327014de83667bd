"""Pairs the sums of the ranks, and decides which pieces to send and to add. No I/O, no clock.

1. A rank announces each sum with its name and a number of its own. The sums of one name are
   paired in the order of their announcements, so ranks may start different names in any order.
2. A small sum whose data is ready travels with its announcement. The pieces of any other follow
   once the other ranks have announced it too, and carry the receiver's number.
3. A rank adds a piece when it has sent its own and has received all others. The sum then
   overwrites its own.

A rank has at most a window of pieces that it has sent but not added, which bounds the receivers'
memory. Ranks could fill their windows with different sums. So a rank may always answer a piece that
has arrived, and when nothing moves, it may send one more batch of every sum.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

ABSENT: Final = 0
"""The number with which a rank announces that it neither contributes to a sum nor reads it."""


class Announcement(NamedTuple):
    """What a rank says when it starts a sum. ``bodies`` has its only piece, or nothing."""

    rank: int
    name: str
    number: int
    bodies: Sequence[Any]


class Progress:
    """The state of one sum on this rank.

    Args:
        others: The other ranks of the sum.
        count: Its pieces, or 0 if this rank is absent.
        is_small: Whether it is exempt from the window.

    Attributes:
        numbers: Those with which the other ranks have announced it.
        arrived: The bodies that have not been added, by piece and rank.
    """

    __slots__ = (
        "added",
        "arrived",
        "count",
        "is_small",
        "name",
        "number",
        "numbers",
        "others",
        "sent",
    )

    def __init__(
        self, number: int, name: str, others: Sequence[int], count: int, *, is_small: bool
    ) -> None:
        self.number = number
        self.name = name
        self.others = others
        self.count = count
        self.is_small = is_small
        self.numbers: dict[int, int] = {}
        self.arrived: dict[int, dict[int, Any]] = {}
        self.sent = 0
        self.added = 0

    @property
    def is_announced(self) -> bool:
        """Whether all other ranks have started this sum."""
        return len(self.numbers) == len(self.others)

    @property
    def is_complete(self) -> bool:
        return self.added == self.count and self.is_announced

    def list_present(self) -> list[int]:
        """Return the other ranks that are not known to be absent."""
        return [rank for rank in self.others if self.numbers.get(rank) != ABSENT]

    def list_missing(self) -> tuple[int, ...]:
        """Return the ranks that have not started the sum, or else those that owe it a piece."""
        if not self.is_announced:
            return tuple(rank for rank in self.others if rank not in self.numbers)
        due = [bodies for index, bodies in self.arrived.items() if index < self.sent]
        return tuple(rank for rank in self.list_present() if any(rank not in it for it in due))


class Matching:
    """The open sums of one rank.

    Args:
        window: The pieces that may have been sent, but not added.
        batch: The pieces of one message.
    """

    def __init__(self, window: int, batch: int) -> None:
        self._window = window
        self._batch = batch
        self._in_flight = 0
        self._open: dict[int, Progress] = {}
        self._unpaired: dict[tuple[int, str], deque[Progress]] = {}
        self._early: dict[tuple[int, str], deque[Announcement]] = {}
        self._unsent: dict[Progress, None] = {}  # oldest first
        self._urgent: dict[Progress, None] = {}  # those of them that need no room in the window
        self._changed: dict[Progress, None] = {}

    def open_sum(self, progress: Progress, *, is_sent: bool) -> None:
        """Add a sum that this rank has announced, with its only piece if it ``is_sent``."""
        self._open[progress.number] = progress
        self._changed[progress] = None
        if progress.count:
            self._unsent[progress] = None
            if progress.is_small:
                self._urgent[progress] = None
        if is_sent:
            self._record_sent(progress, 1)
        for rank in progress.others:
            key = rank, progress.name
            if key in self._early:
                self._pair(progress, _take_first(self._early, key))
            else:
                self._unpaired.setdefault(key, deque()).append(progress)

    def receive_announcement(self, announcement: Announcement) -> None:
        key = announcement.rank, announcement.name
        if key in self._unpaired:
            self._pair(_take_first(self._unpaired, key), announcement)
        else:
            self._early.setdefault(key, deque()).append(announcement)

    def _pair(self, progress: Progress, announcement: Announcement) -> None:
        progress.numbers[announcement.rank] = announcement.number
        self.receive_pieces(announcement.rank, progress.number, 0, announcement.bodies)

    def receive_pieces(self, rank: int, number: int, first: int, bodies: Sequence[Any]) -> None:
        """Keep pieces for this rank's sum ``number``, unless that has been closed."""
        progress = self._open.get(number)
        if progress is None:
            return
        self._changed[progress] = None
        for index, body in zip(range(first, progress.count), bodies, strict=False):
            progress.arrived.setdefault(index, {})[rank] = body
            if index >= progress.sent:
                self._urgent[progress] = None

    def take_unanswered(self) -> list[Announcement]:
        """Return and forget the announcements of sums that this rank has not started."""
        early, self._early = self._early, {}
        return [announcement for queue in early.values() for announcement in queue]

    def choose_pieces(
        self, is_ready: Callable[[Progress], bool], *, is_stalled: bool
    ) -> tuple[Progress, range] | None:
        """Return the next pieces to send, if any, and count them as sent."""
        for progress in self._list_candidates(is_stalled):
            if progress.is_announced and is_ready(progress):
                first = progress.sent
                self._record_sent(progress, min(self._batch, progress.count - first))
                return progress, range(first, progress.sent)
        return None

    def _list_candidates(self, is_stalled: bool) -> Iterator[Progress]:
        yield from self._urgent
        if self._in_flight < self._window:
            yield from self._unsent
        elif is_stalled:
            yield from (each for each in self._unsent if each.sent == each.added)

    def _record_sent(self, progress: Progress, count: int) -> None:
        for index in range(progress.sent, progress.sent + count):
            progress.arrived.setdefault(index, {})
        progress.sent += count
        self._changed[progress] = None
        if not progress.is_small:
            self._in_flight += count
        if max(progress.arrived) < progress.sent:
            self._urgent.pop(progress, None)
        if progress.sent == progress.count:
            del self._unsent[progress]

    def take_changed(self) -> list[Progress]:
        """Return the sums that may have pieces to add, or be complete."""
        changed = list(self._changed)
        self._changed.clear()
        return changed

    def take_pieces(self, progress: Progress) -> dict[int, dict[int, Any]]:
        """Return the bodies of the pieces that can be added, and count those as added."""
        if not progress.is_announced:
            return {}
        present = len(progress.list_present())
        indices = [
            index
            for index, bodies in progress.arrived.items()
            if index < progress.sent and len(bodies) == present
        ]
        progress.added += len(indices)
        if not progress.is_small:
            self._in_flight -= len(indices)
        return {index: progress.arrived.pop(index) for index in indices}

    def close_sum(self, progress: Progress) -> None:
        """Forget a sum that is complete or has failed. It still takes its late announcements."""
        del self._open[progress.number]
        for table in (self._unsent, self._urgent, self._changed):
            table.pop(progress, None)
        if not progress.is_small:
            self._in_flight -= progress.sent - progress.added
        progress.arrived.clear()


def _take_first[T](queues: dict[tuple[int, str], deque[T]], key: tuple[int, str]) -> T:
    """Return the oldest item of a queue. An empty one is removed, since names are unbounded."""
    queue = queues[key]
    if len(queue) == 1:
        del queues[key]
    return queue.popleft()
