"""What a worker knows about a hang: its own wait, and where the awaited ranks are.

Every fact expires unless it is repeated, so no caller has to withdraw one, and none is outdated for
long. Any thread may call these methods.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Final

from gradsum import errors
from gradsum.errors import GradsumError, StallTimeout
from gradsum.proto.hang_reports import BEFORE, SHORT_WAIT, WAITS_FOR, CallWait, Notice
from gradsum.proto.limits import MAX_WAIT_NAME, MAX_WAIT_RANKS
from gradsum.tracing.places import clean_name

MACHINE_SUM: Final = "the sum within its machine"

_WAIT_LIFETIME: Final = 1.0  # seconds after which a call that has not noted its wait again is over


class HangNotes:
    """Collects the waits that only this worker sees, and adds places to its warnings and errors.

    Attributes:
        group_call: When the last call of a process group began, and the other ranks of that group.
        has_warned: Whether a warning has named the awaited ranks of the current wait.
        asked_until: Until when this rank reports its place, since others wait for it.
    """

    def __init__(self) -> None:
        self.group_call: tuple[float, Collection[int]] = -math.inf, ()
        self.has_warned = False
        self.asked_until = -math.inf
        self._wait: tuple[CallWait, float] | None = None  # with the time at which it was noted
        self._awaited = "", -math.inf  # with the time until which it holds
        self._watched: tuple[str, float, weakref.WeakMethod[Callable[[], bool]]] | None = None
        self._blocks: dict[object, tuple[str, float, Collection[int]]] = {}
        self._seconds = 0  # of the last notice
        self._is_observing = False

    def note_wait(
        self, what: str, seconds: float, ranks: Collection[int], *, is_exact: bool = True
    ) -> None:
        """Note that a call has waited for ranks. Repeat this at least twice a second meanwhile."""
        if seconds < SHORT_WAIT:
            return
        now = time.monotonic()
        known = self.find_wait(now)
        if known is not None and known.seconds > seconds + _WAIT_LIFETIME:
            return  # another thread has waited longer
        listed = tuple(sorted(ranks)) if len(ranks) <= MAX_WAIT_RANKS else ()
        what = clean_name(what[:MAX_WAIT_NAME])
        self._wait = CallWait(round(seconds, 3), what, listed, is_exact and bool(listed)), now

    def watch_call(self, what: str, is_pending: Callable[[], bool]) -> None:
        """Report a wait for as long as a method, which must not block, says that its call does.

        It is for a call for which no thread of Python waits, and replaces the previous one.
        """
        self._watched = what, time.monotonic(), weakref.WeakMethod(is_pending)

    @contextmanager
    def watch_block(self, what: str, ranks: Collection[int]) -> Iterator[None]:
        """Report a wait for those of ``ranks`` that are not in such a block, while it lasts."""
        key = object()
        self._blocks[key] = what, time.monotonic(), ranks
        try:
            yield
        finally:
            del self._blocks[key]

    def check_watched(self, now: float) -> None:
        """Note the waits of ``watch_block`` and ``watch_call`` that have not ended."""
        for what, since, ranks in self._blocks.copy().values():
            self.note_wait(what, now - since, ranks, is_exact=False)
        if (watched := self._watched) is None:
            return
        what, since, reference = watched
        if now - since >= SHORT_WAIT and (is_pending := reference()) and is_pending():
            self.note_wait(what, now - since, (), is_exact=False)

    def find_wait(self, now: float) -> CallWait | None:
        """Return the longest wait that a call has just noted."""
        noted = self._wait
        return noted[0] if noted is not None and now - noted[1] <= _WAIT_LIFETIME else None

    def record_notice(self, notice: Notice, until: float) -> None:
        """Keep what the coordinator says about the awaited ranks."""
        if not self.describe() or notice.seconds < self._seconds:  # it is about a new wait
            self.has_warned = False
        self._seconds = notice.seconds
        self._awaited = notice.awaited, until
        if not self._is_observing:
            self._is_observing = True
            errors._observers.append(self._explain_timeout)

    def describe(self) -> str:
        """Return text like "; the job waits for rank 2 on gpu3, which is in ...", or ""."""
        awaited, until = self._awaited
        return f"; {WAITS_FOR}{awaited}" if awaited and time.monotonic() < until else ""

    def explain_warning(self) -> str:
        """Return the end of a warning about a wait."""
        text = self.describe()
        self.has_warned |= bool(text)
        return text

    def explain_end(self, error: GradsumError) -> GradsumError:
        """Add the place to the hint of an error that ends the job while it hangs, and return it."""
        text = self.describe()
        if text and WAITS_FOR not in error.message and BEFORE not in error.message:
            error.hint = f"{error.hint or ''}{text}".removeprefix("; ")
        return error

    def _explain_timeout(self, error: GradsumError) -> None:
        """Add the place to each new StallTimeout, whichever wait has ended with it."""
        if isinstance(error, StallTimeout) and WAITS_FOR not in str(error.message):
            if text := self.describe():
                error.message = f"{error.message}{text}"
                error.args = (error.message,)
