"""The accumulation window of one optimizer: when to push each gradient (V1, V3-V5). No I/O.

Events go in (a hook has fired, the window closes), and decisions come out (push now, push at the
end, declare ABSENT). Tensors are identified by their index in registration order. Invariants:

- The window number is the version of every tensor in it.
- Each tensor is pushed or declared ABSENT exactly once per window.
- No gradient is pushed early before window 1 of every rank is known.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple


class WindowEnd(NamedTuple):
    """What to do at the end of a window: indices of tensors to submit under ``version``."""

    version: int
    push: list[int]
    absent: list[int]


class FirstWindow(NamedTuple):
    """What window 1 has shown: hook firings per tensor, and the order of the last firings."""

    counts: dict[int, int]
    order: list[int]


class Window:
    """The open window of one optimizer.

    passes: backward passes per step, as promised by the user. No tensor is pushed early before its
    hook has fired that often.
    """

    def __init__(self, passes: int = 1) -> None:
        self.version = 1
        self.passes = passes
        self.synchronized = False
        self._size = 0
        self._expected: dict[int, int] | None = None
        self._recounting = False
        self._continued = False
        self._count: dict[int, int] = {}
        self._ready: dict[int, None] = {}
        self.pushed: set[int] = set()

    def grow(self, count: int) -> None:
        """``count`` more tensors take part from this window on (V3)."""
        self._size += count

    @property
    def touched(self) -> bool:
        """Whether a hook has fired since the last close."""
        return bool(self._ready)

    @property
    def fired(self) -> list[int]:
        """Tensors whose hooks have fired since the last close, ordered by their last firing."""
        return list(self._ready)

    @property
    def needs_counts(self) -> bool:
        """Whether window 1 has ended, but ``set_counts`` was not called yet."""
        return self._expected is None and not self._recounting and self.version > 1

    def set_counts(self, needs: Mapping[int, int]) -> None:
        """Set the firings per window, merged over all ranks. From now on pushes may start early."""
        self._expected = dict(needs)

    def filter_counts(self, needs: Mapping[int, int]) -> dict[int, int]:
        """``needs`` without tensors that fire more often than ``passes`` promises. Their last
        firing cannot be recognised, so they are pushed at the end of the window."""
        return {index: count for index, count in needs.items() if count <= self.passes}

    def change_passes(self, passes: int) -> None:
        """Change the number of passes. The next window is counted and pushes at its end.

        Afterwards this rank's own count is used. Tensors that did not fire in the counted window
        are always pushed at the end.
        """
        self.passes = passes
        if self.version > 1:
            self._expected = None
            self._recounting = True

    def continue_step(self) -> None:
        """The window was closed before its step. The open one continues it and pushes at its end;
        the one after it is counted."""
        self._expected = None
        self._recounting = self._continued = True

    def forget(self) -> None:
        """Ignore all firings since the last close."""
        self._count.clear()
        self._ready.clear()

    def first_window(self) -> FirstWindow | None:
        """Call it before ``close``: what window 1 has shown; None in every other window."""
        return FirstWindow(dict(self._count), list(self._ready)) if self.version == 1 else None

    def has_all_passes(self, index: int) -> bool:
        """Whether the tensor's hook has fired ``passes`` times."""
        return self._count.get(index, 0) >= self.passes

    def is_complete(self, index: int) -> bool:
        """Whether all expected firings have happened. Another one would change bytes in flight
        (V4), on this rank or on ranks that have learnt the counts earlier."""
        need = 0 if self._expected is None else self._expected.get(index, 0)
        return need > 0 and self._count.get(index, 0) >= max(need, self.passes)

    def fire(self, index: int, no_sync: bool = False) -> bool:
        """A gradient was accumulated. True if it is complete and must be pushed now. held: the pass
        is inside ``no_sync``."""
        self.synchronized = False
        self._ready.pop(index, None)
        self._ready[index] = None
        if no_sync:
            return False
        count = self._count[index] = self._count.get(index, 0) + 1
        need = self._expected  # is_complete, without a call: this runs in every hook
        return need is not None and count >= self.passes and 0 < need.get(index, 0) <= count

    def mark_pushed(self, index: int) -> None:
        """The tensor was pushed before the end of this window."""
        self.pushed.add(index)

    def unsent(self, modified: Collection[int] = ()) -> list[int]:
        """Tensors with a gradient that was not pushed yet, ordered by their last firing."""
        given = [*self._ready, *(i for i in sorted(modified) if i not in self._ready)]
        return [i for i in given if i not in self.pushed]

    def close(self, push: list[int]) -> WindowEnd:
        """End the window. Of the tensors that were not pushed yet, those in ``push`` are pushed now
        and the others are ABSENT."""
        present = self.pushed.union(push)
        absent = [i for i in range(self._size) if i not in present]
        end = WindowEnd(self.version, push, absent)
        if self._recounting and self._count and not self._continued:
            self._expected = self.filter_counts(self._count)
            self._recounting = False
        self._continued = False
        self.version += 1
        self.synchronized = True
        self._count.clear()
        self._ready.clear()
        self.pushed.clear()
        return end
