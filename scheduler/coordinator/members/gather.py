"""Gather, barrier and join: collect one value from every rank and send all values to all of them.

- A gather is identified by (tag, turn). It is complete when every rank that has not exhausted its
  data (E7) has sent its value.
- The coordinator may replace the values with its own answer, and keep the ranks waiting for that.
- If a rank leaves without sending, the gather fails for all ranks that wait.
- The last result of a tag is kept, since any rank may have missed it. A rank that sends turn t+1
  has received turn t.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Container, Mapping, Set
from typing import Final

from gradsum.errors import GradsumError, PeerLost, ProtocolError
from gradsum.proto.control import Failed, Gather, Gathered
from gradsum.proto.limits import MAX_CONTROL, MAX_GATHER
from gradsum.ranges import format_ranges

MAX_RESULTS: Final = 64  # results kept over all tags; each is at most one control message

MAX_ERROR: Final = 8192  # maximum characters per field of an error

Replies = list[tuple[int, Gathered | Failed]]

FillIn = Callable[[str, dict[int, bytes]], dict[int, bytes] | None]
"""Takes the tag and values of a complete gather, and returns its result, or None for "not yet"."""


def failed(req: int, error: GradsumError) -> Failed:
    """Return the message that raises ``error`` in the receiver.

    Strings are truncated, because they may quote a member's input and control messages have a size
    limit.
    """
    texts = (error.message, error.peer or "", error.tensor or "", error.hint or "")
    return Failed(req, type(error).__name__, *(text[:MAX_ERROR] for text in texts))


def ranks_left_error(left: Set[int], doing: str) -> PeerLost:
    """Return the error of an operation that cannot complete because these ranks have left."""
    ranks = f"rank{'s' if len(left) > 1 else ''} {format_ranges(left)}"
    return PeerLost(
        f"{ranks} {'have' if len(left) > 1 else 'has'} left the job; {doing} cannot complete",
        peer=f"worker {min(left)}",
        hint="call join() on ranks that run out of data first",
    )


class Gathers:
    """The pending and recent all-gathers of a job. Replies are returned as (rank, message)."""

    def __init__(self, fill_in: FillIn = lambda tag, values: values) -> None:
        self._fill_in = fill_in
        self._open: dict[tuple[str, int], dict[int, Gather]] = {}
        self._due: dict[tuple[str, int], float] = {}  # when the next stall warning is due
        self._done: dict[str, int] = {}
        self._answers: OrderedDict[tuple[str, int], dict[int, bytes]] = OrderedDict()

    def add(self, rank: int, message: Gather, needed: Set[int], left: Set[int]) -> Replies:
        """Add a rank's value to a gather, and return the replies once all ``needed`` have sent."""
        key = (message.tag, message.turn)
        if key in self._answers:
            return [(rank, Gathered(message.req, self._answers[key]))]
        if message.turn <= self._done.get(message.tag, -1):
            return []
        if len(message.value) > MAX_GATHER:
            text = (
                f"the value for gather {message.tag!r} has {len(message.value)} bytes, limit "
                f"{MAX_GATHER}"
            )
            hint = "broadcast large objects as tensors"
            return [(rank, failed(message.req, ProtocolError(text, hint=hint)))]
        self._open.setdefault(key, {})[rank] = message
        return self._try_complete(key, needed, left)

    def complete_pending(self, needed: Set[int], left: Set[int]) -> Replies:
        """Return replies for the gathers that a membership change has completed or failed."""
        replies: Replies = []
        for key in list(self._open):
            replies += self._try_complete(key, needed, left)
        return replies

    @property
    def answers(self) -> Mapping[tuple[str, int], dict[int, bytes]]:
        """The results of recent gathers, by tag and sequence number."""
        return self._answers

    def restore(self, tag: str, turn: int, values: dict[int, bytes]) -> None:
        """Restore the result of a gather from the journal."""
        self._done[tag] = turn
        self._answers[tag, turn] = values

    def stalled(self, needed: Set[int], now: float, every: float) -> list[tuple[list[int], str]]:
        """Return (waiting ranks, warning) for each gather stalled for another ``every`` seconds.

        Call this on every event: it also starts the timers.
        """
        self._due = {key: self._due.get(key, now + every) for key in self._open}
        found = []
        for key, due in self._due.items():
            awaited = needed - self._open[key].keys()
            if now >= due and awaited:
                self._due[key] = now + every
                ranks = f"rank{'s' if len(awaited) > 1 else ''} {format_ranges(awaited)}"
                found.append((sorted(self._open[key]), f"gather {key[0]!r} waits for {ranks}"))
        return found

    def waiting(self, needed: Set[int]) -> dict[str, list[int]]:
        """Return the missing ranks of each gather that lacks some, by tag."""
        missing = {tag: needed - sent.keys() for (tag, _), sent in self._open.items()}
        return {tag: sorted(ranks) for tag, ranks in missing.items() if ranks}

    def list_incomplete(self, needed: Set[int]) -> dict[tuple[str, int], Set[int]]:
        """Return the missing ranks of each gather that lacks some, by tag and turn."""
        missing = {key: needed - sent.keys() for key, sent in self._open.items()}
        return {key: ranks for key, ranks in missing.items() if ranks}

    def list_open(self, tags: Container[str]) -> dict[tuple[str, int], set[int]]:
        """Return the ranks that wait in each pending gather with one of ``tags``."""
        return {key: set(sent) for key, sent in self._open.items() if key[0] in tags}

    def cancel(self, key: tuple[str, int], error: GradsumError) -> Replies:
        """Fail a pending gather for the ranks that wait in it. Its turn can be used again."""
        return [(rank, failed(sent.req, error)) for rank, sent in self._open.pop(key).items()]

    def _try_complete(self, key: tuple[str, int], needed: Set[int], left: Set[int]) -> Replies:
        sent = self._open[key]
        if left - sent.keys():
            del self._open[key]
            lost = ranks_left_error(left - sent.keys(), f"gather {key[0]!r}")
            return [(rank, failed(gather.req, lost)) for rank, gather in sent.items()]
        if not sent.keys() >= needed:
            return []
        values = self._fill_in(key[0], {rank: each.value for rank, each in sorted(sent.items())})
        if values is None:
            return []
        del self._open[key]
        self._done[key[0]] = key[1]
        if sum(map(len, values.values())) + 16 * len(values) > MAX_CONTROL - 1024:
            total = sum(map(len, values.values()))
            error = ProtocolError(
                f"the values for gather {key[0]!r} are too large: {total} bytes over all ranks, "
                f"limit {MAX_CONTROL}",
                hint="send less from each rank",
            )
            return [(rank, failed(gather.req, error)) for rank, gather in sent.items()]
        self._keep(key, values)
        replies = {it.req: Gathered(it.req, values) for it in sent.values()}  # each is encoded once
        return [(rank, replies[gather.req]) for rank, gather in sent.items()]

    def _keep(self, key: tuple[str, int], values: dict[int, bytes]) -> None:
        self._answers.pop((key[0], key[1] - 1), None)
        self._answers[key] = values
        if len(self._answers) > MAX_RESULTS:
            self._answers.popitem(last=False)


class Joins:
    """The ranks that have exhausted their data and called ``join()``, in call order (E7)."""

    def __init__(self) -> None:
        self._requests: dict[int, int] = {}
        self._closed: dict[int, int] = {}

    def close(self, rank: int, req: int) -> None:
        """Forget a rank's answered ``join()``: with request ``req`` it asks to sum again."""
        if self._requests.get(rank, 0) < req:
            self._requests.pop(rank, None)
        self._closed[rank] = max(req, self._closed.get(rank, 0))

    def is_stale(self, rank: int, req: int) -> bool:
        """Return whether a request is a late copy of a ``join()`` that has been answered."""
        return req < self._closed.get(rank, 0)

    def add(self, rank: int, req: int) -> None:
        """Record a rank's ``join()`` call. A retry keeps its original position."""
        self._requests[rank] = req

    def complete_pending(self, needed: Set[int]) -> list[tuple[int, Gathered]]:
        """Return the replies to ``join()``, naming its last caller, once all have called it."""
        if needed or not self._requests:
            return []
        last = {list(self._requests)[-1]: b"last"}
        return [(rank, Gathered(req, last)) for rank, req in self._requests.items()]
