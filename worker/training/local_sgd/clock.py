"""Clock: after which steps a rank sends its changes, and when it must have the mean of a round.

One formula covers local SGD, DiLoCo, bounded staleness and lock-step. Before step p begins, all
rounds are applied that were sent ``behind`` steps before it or earlier. With ``behind = (slack + 1)
* every - 1`` these are ``floor(p / every) - 1 - slack`` rounds, the usual bound for stale values.
"""

from __future__ import annotations

from typing import NamedTuple


class Clock(NamedTuple):
    """every: steps in a round. behind: steps that a rank may begin after a round was sent, and
    before its mean is applied. first: the step that ends the first round, by default ``every``."""

    every: int
    behind: int = 0
    first: int = 0

    @classmethod
    def stale(cls, window: int, slack: int) -> Clock:
        """Bounded staleness: ``slack + 1`` rounds of ``window`` steps may be open."""
        return cls(window, (slack + 1) * window - 1)

    def sent(self, step: int) -> int:
        """Rounds that have been sent when ``step`` steps are done."""
        first = self.first or self.every
        return 0 if step < first else (step - first) // self.every + 1

    def due(self, step: int) -> int:
        """Rounds that must be applied when ``step`` steps are done, before the next one begins."""
        return self.sent(step - self.behind)

    def covered(self, rounds: int) -> int:
        """Steps of each rank that so many rounds contain."""
        return 0 if rounds == 0 else (self.first or self.every) + (rounds - 1) * self.every

    @property
    def open(self) -> int:
        """Rounds that may be open at once."""
        return self.behind // self.every + 1
