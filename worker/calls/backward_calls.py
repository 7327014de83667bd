"""Remembers whether this process has called a collective of its own within a backward pass."""

from __future__ import annotations

import weakref
from typing import Final, Protocol

from gradsum.worker.compat.autograd import is_in_backward


class Postponable(Protocol):
    """A series of sums for which other ranks may already be waiting."""

    def postpone_pass(self) -> None:
        """Tell those ranks that this one makes another collective first."""


class BackwardCalls:
    """The program's own collectives, whose order against the sums of DDP may vary by rank.

    Attributes:
        expected: The series to postpone at the first such call, since they may start NCCL early.
    """

    def __init__(self) -> None:
        self.were_made = False
        self.expected: weakref.WeakSet[Postponable] = weakref.WeakSet()

    def note_call(self) -> None:
        """Record that the program is starting a collective."""
        if self.were_made or not is_in_backward():
            return
        self.were_made = True
        for series in list(self.expected):
            series.postpone_pass()


backward_calls: Final = BackwardCalls()
