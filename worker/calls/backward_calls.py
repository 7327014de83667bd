"""Remembers whether this process has called a collective of its own within a backward pass."""

from __future__ import annotations

from typing import Final

from gradsum.worker.compat.autograd import is_in_backward


class BackwardCalls:
    """``were_made`` excludes the sums of DDP, whose order against such calls may vary by rank."""

    were_made = False

    def note_call(self) -> None:
        """Record that the program is starting a collective."""
        self.were_made = self.were_made or is_in_backward()


backward_calls: Final = BackwardCalls()
