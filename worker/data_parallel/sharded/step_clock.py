"""Infers training steps from a rank's gathers. No I/O.

A step ends when a weight changes that was already gathered in it. So accumulation, generation and
evaluation take no time, however much they gather. If no weight changes visibly, as in a model that
is mostly frozen, a step is two passes over the regular pieces.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_MAX_DOUBLINGS: Final = 8  # of the two passes
_MAX_SAVE: Final = 8  # times the gathered model, for float32 weights with an optimizer's state
_INTERLEAVED: Final = 3  # gathers after a rare piece in which no step ends
_LAYER_GATHERS: Final = 8  # that one layer may make


class Time(NamedTuple):
    """The gathers, the steps and the bytes of regular pieces that have passed."""

    gather: int
    step: int
    volume: int


class StepClock:
    """Counts gathers and steps.

    Attributes:
        regular: The size of the pieces that have recurred many times, which the caller maintains.
    """

    def __init__(self) -> None:
        self.gather = self.step = self.regular = 0
        self._volume = self._start = 0  # now, and when the step began
        self._change = 0.0  # the evidence that this step began with an update
        self._rare = self._most_rare = 0  # bytes in this step, and in any
        self._repeated = self._repeated_before = 0
        self._held_until = 0

    @property
    def now(self) -> Time:
        """The present time."""
        return Time(self.gather, self.step, self._volume)

    @property
    def repeated(self) -> int:
        """The bytes that this step or the last has gathered again unchanged."""
        return max(self._repeated, self._repeated_before)

    def count_repeat(self, nbytes: int) -> None:
        """Count a piece that is unchanged since its last use in this step."""
        self._repeated += nbytes

    def count_regular(self, nbytes: int) -> None:
        """Count the use of a regular piece. The clearer the last update, the longer the step."""
        passes = 2 << min(int(self._change), _MAX_DOUBLINGS)
        if self._volume - self._start >= passes * self._pass_bytes:
            self._end_step()
        self._volume += nbytes

    def count_change(self, last_use: Time, evidence: float) -> None:
        """Count a change of a piece. One that changes in every layer ends no step."""
        is_recent = self.gather - last_use.gather <= _LAYER_GATHERS
        since = last_use.volume if is_recent else self._start
        if last_use.step == self.step and 2 * (self._volume - since) >= self._pass_bytes:
            self._end_step()
        if self.regular:
            self._change += evidence

    def count_rare(self, nbytes: int) -> None:
        """Count the use of a piece that seems to recur only after many steps.

        If such pieces alternate with the regular ones or far outweigh them, they are the model, and
        the clock has followed a tensor that every layer gathers. So both cases slow it down.
        """
        self._held_until = self.gather + _INTERLEAVED
        self._rare += nbytes
        self._most_rare = max(self._most_rare, self._rare)

    @property
    def _pass_bytes(self) -> int:
        return max(self.regular, self._most_rare // _MAX_SAVE)

    def _end_step(self) -> None:
        if self.gather > self._held_until:
            self.step += 1
            self._start, self._change, self._rare = self._volume, 0.0, 0
            self._repeated_before, self._repeated = self._repeated, 0
