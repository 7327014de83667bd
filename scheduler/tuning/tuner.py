"""Online search for the slice size, credit window and packing size that minimize step time.

``step(event, now)`` returns proposals. The caller applies a proposal with a new plan, reports that,
and discards the first step after it. No I/O.

- A setting is scored by its median step time. The next one is proposed after STEPS_PER_TRIAL steps;
  steps before its fence still count for the old one.
- The search stops after a fixed number of trials. A gain that is small or within the noise is
  ignored.
- The first steps after the search set a baseline. A lasting deviation from it means that the link
  has changed: all trials are discarded, and a shorter search starts from the current setting.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from statistics import median
from typing import Final, NamedTuple

import numpy as np

from gradsum.scheduler.tuning.surrogate import Array, Posterior, expected_gain, predict

SLICES: Final = tuple(1 << power for power in range(16, 23))  # grid: bytes of a slice
WINDOWS: Final = (2, 4, 8, 16, 32)  # grid: slices that one sender may have in flight
PACKS: Final = tuple(1 << power for power in range(18, 23))  # grid: bytes of a shared buffer

STEPS_PER_TRIAL: Final = 2  # steps with a setting before the next one is proposed

NOISE: Final = 0.01  # minimum relative deviation of a step time: two equal steps prove nothing

INITIAL_DESIGN: Final = ((1, 3, 2), (4, 1, 2), (3, 3, 1), (2, 1, 3))
"""Grid indices that a search tries before it uses the surrogate model."""

TRIALS: Final = 10  # settings tried by the first search
RETUNE_TRIALS: Final = 5  # settings tried by a search after the link has changed

MIN_GAIN: Final = 0.03  # minimum relative gain for which the setting is changed

SHIFT: Final = 0.15  # relative change of the step time that starts another search
SHIFT_SAMPLES: Final = 3  # samples in a row that must show it, or it may be chance

BASELINE_SAMPLES: Final = 5  # samples that set the baseline after a search
MAX_REGRESSION: Final = 0.3  # search again if the baseline is 30% slower than the search measured

RETRY_DELAY: Final = 10.0  # seconds before an abandoned proposal is retried


class Setting(NamedTuple):
    """A configuration that the autotuner can try: sizes in bytes, the send window in slices."""

    slice_bytes: int
    window: int
    pack_bytes: int


class StepsMeasured(NamedTuple):
    """Event: ``steps`` training steps took ``seconds`` each on the slowest rank."""

    seconds: float
    steps: int = 1


class Applied(NamedTuple):
    """Event: the job has switched to this setting."""

    setting: Setting


class ProposalAbandoned(NamedTuple):
    """Event: the proposed setting could not be applied."""


Event = StepsMeasured | Applied | ProposalAbandoned


class SearchState(enum.Enum):
    """The phase of the autotuner's search, as shown in the job's status."""

    SEARCHING = "searching"
    SETTLED = "settled"
    LEFT_ALONE = "left alone"


@dataclass(frozen=True, slots=True)
class Trial:
    """The measurement of one setting: median step time, relative deviation and number of steps."""

    setting: Setting
    seconds: float
    noise: float
    steps: int


@dataclass(slots=True)
class _Sample:
    """The step times measured with the current setting."""

    steps: int = 0
    seconds: list[float] = field(default_factory=list)


GRID: Final = tuple(Setting(*it) for it in itertools.product(SLICES, WINDOWS, PACKS))


class Tuner:
    """Searches for a job's fastest setting by Bayesian optimization."""

    def __init__(self, current: Setting, guess: Setting | None = None) -> None:
        """Create an autotuner whose search starts from the job's ``current`` setting.

        ``guess``, the result of a similar earlier job, is tried first.
        """
        self.state = SearchState.SEARCHING
        self._current = self._first = current
        self._guess = guess
        packs = PACKS if current.pack_bytes else (0,)  # 0: packing is switched off
        grid = itertools.product(SLICES, WINDOWS, packs)
        self._grid = tuple(itertools.starmap(Setting, grid))
        self._points: dict[Setting, Trial] = {}
        self._budget = TRIALS
        self._sample = _Sample()
        self._asked: Setting | None = None
        self._not_before = 0.0
        self._recent: deque[float] = deque(maxlen=SHIFT_SAMPLES)
        self._baseline: list[float] = []
        self._chosen: Trial | None = None

    @property
    def asked(self) -> bool:
        """Whether a proposed setting is waiting to be applied."""
        return self._asked is not None

    @property
    def points(self) -> tuple[Trial, ...]:
        """The settings measured in the current autotuning search, with their step times, in
        order.
        """
        return tuple(self._points.values())

    @property
    def best(self) -> Setting:
        """The tried setting with the lowest predicted step time, or the current one if none was
        tried.
        """
        if not self._points:
            return self._current
        guess = self.guess(tuple(self._points))
        return list(self._points)[int(np.argmin(guess.mean))]

    @property
    def chosen(self) -> Trial:
        """The result of the last search. Raises LookupError until a search has finished."""
        if self._chosen is None:
            raise LookupError("the first tuning search has not finished")
        return self._chosen

    def guess(self, settings: tuple[Setting, ...]) -> Posterior:
        """Predict the log step times of these settings. Requires at least one trial."""
        points = self.points
        return predict(
            _normalize(tuple(p.setting for p in points)),
            [math.log(p.seconds) for p in points],
            [p.noise for p in points],
            _normalize(settings),
        )

    def step(self, event: Event, now: float) -> list[Setting]:
        """Process an event and return a list with the setting to apply next, if any."""
        match event:
            case Applied(setting):
                self._current, self._asked, self._sample = setting, None, _Sample()
                self._recent.clear()
                return []
            case ProposalAbandoned():
                self._asked, self._not_before = None, now + RETRY_DELAY
                return []
            case StepsMeasured(seconds, steps):
                return self._record_steps(seconds, steps, now)

    def _record_steps(self, seconds: float, steps: int, now: float) -> list[Setting]:
        if not (seconds > 0 and math.isfinite(seconds)) or steps < 1:
            return []
        if self.state is not SearchState.SEARCHING:
            if self._asked is None:
                self._detect_shift(seconds)
            return []
        self._sample.steps += steps
        self._sample.seconds.append(seconds)
        if self._sample.steps < STEPS_PER_TRIAL or now < self._not_before:
            return []
        self._record_trial()
        return [] if self._asked is not None else self._propose(self._next())

    def _record_trial(self) -> None:
        """Store the current setting's step times as a trial, replacing any earlier one for it."""
        seconds = sorted(self._sample.seconds)
        middle = median(seconds)
        spread = 1.4826 * median(abs(it - middle) for it in seconds) / middle
        noise = max(spread, NOISE) / math.sqrt(self._sample.steps)
        self._points[self._current] = Trial(self._current, middle, noise, self._sample.steps)

    def _next(self) -> Setting:
        """Return the next setting to try, or the final choice once all trials are used."""
        tried = len(self._points)
        if tried >= self._budget:
            return self._finish_search()
        for setting in self._design():
            if setting not in self._points:
                return setting
        rest = tuple(it for it in self._grid if it not in self._points)
        guess, lowest = self.guess(rest), float(self.guess(tuple(self._points)).mean.min())
        if tried == self._budget - 1:  # the last point does not have to explore
            return rest[int(np.argmin(guess.mean))]
        return rest[int(np.argmax(expected_gain(guess, lowest)))]

    def _design(self) -> Iterator[Setting]:
        """Yield the initial settings: an earlier job's result, then points spread over the grid."""
        if self._guess is not None and bool(self._guess.pack_bytes) == bool(self._first.pack_bytes):
            yield self._guess
        for size, window, pack in INITIAL_DESIGN:
            packed = PACKS[pack] if self._first.pack_bytes else 0
            yield Setting(SLICES[size], WINDOWS[window], packed)

    def _finish_search(self) -> Setting:
        """Stop searching.

        Return the best setting, or the initial one if the gain is insignificant.
        """
        best, first = self._points[self.best], self._points[self._first]
        gain = math.log(first.seconds / best.seconds)
        worth = gain >= max(MIN_GAIN, math.hypot(first.noise, best.noise))
        self.state = SearchState.SETTLED if worth else SearchState.LEFT_ALONE
        self._chosen = best if worth else first
        self._baseline = []
        return self._chosen.setting

    def _propose(self, setting: Setting) -> list[Setting]:
        if setting == self._current:
            return []
        self._asked = setting
        return [setting]

    def _detect_shift(self, seconds: float) -> None:
        """Restart the search if step times deviate persistently from the baseline."""
        if len(self._baseline) < BASELINE_SAMPLES:
            self._baseline.append(seconds)
            broken = median(self._baseline) > (1 + MAX_REGRESSION) * self.chosen.seconds
            if broken and len(self._baseline) == BASELINE_SAMPLES:
                self._restart_search()
            return
        self._recent.append(math.log(seconds / median(self._baseline)))
        if len(self._recent) < SHIFT_SAMPLES:
            return
        slower = min(self._recent) > math.log1p(SHIFT)
        faster = max(self._recent) < -math.log1p(SHIFT)
        if slower or faster:
            self._restart_search()

    def _restart_search(self) -> None:
        """Start a shorter search from the current setting."""
        self.state = SearchState.SEARCHING
        self._points = {}
        self._first, self._guess = self._current, None
        self._budget = RETUNE_TRIALS
        self._sample = _Sample()
        self._recent.clear()


def _normalize(settings: tuple[Setting, ...]) -> Array:
    """Map settings to points in the unit cube, on a logarithmic scale."""
    low = np.log2(np.asarray(GRID[0], dtype=np.float64))
    high = np.log2(np.asarray(GRID[-1], dtype=np.float64))
    values = np.maximum(np.asarray(settings, dtype=np.float64), 1.0)
    points: Array = (np.log2(values) - low) / (high - low)
    return points
