"""The decisions of ``--compare``: its schedule, the steps that count, and the verdict. No I/O."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple


class Path(Enum):
    """The way that a call takes. The exchange of shards counts as the service."""

    SERVICE = "service"
    BACKEND = "backend"


class Block(NamedTuple):
    """Consecutive steps on one path. The first ``warm_up`` of them are not timed."""

    path: Path
    steps: int
    warm_up: int


BLOCKS: Final = (
    Block(Path.SERVICE, 12, 7),  # DDP rebuilds its buckets, and the slice size adapts
    Block(Path.BACKEND, 6, 1),  # NCCL connects at its first call
    Block(Path.SERVICE, 6, 1),
    Block(Path.BACKEND, 6, 1),
)

SHARDED_BLOCKS: Final = (
    Block(Path.SERVICE, 12, 7),  # weights are sent whole until their third gather
    Block(Path.BACKEND, 6, 1),
    Block(Path.SERVICE, 7, 3),
    Block(Path.BACKEND, 5, 1),
)
"""The blocks if gathers change paths too.

The gather cache counts time in its own gathers, so nothing expires while the backend runs them. But
the weights move on meanwhile. Their first differences are larger than usual, and those that the
cache no longer recognizes need three gathers again, which are three steps of ZeRO-2.
"""

MARGIN: Final = 0.01
"""The fraction of a step that the backend must save to be worth giving up encryption."""

MAX_BLIND_LEASE: Final = 256
"""The most calls that a rank decides at once if it cannot tell where steps end."""


class Schedule:
    """One rank's progress through the blocks.

    Attributes:
        total_steps: The steps of all blocks.
        block: The index of the current block, or the number of blocks after the verdict.
        path: The path of that block, or of the verdict.
    """

    def __init__(self, *, covers_shards: bool = False) -> None:
        self._blocks = SHARDED_BLOCKS if covers_shards else BLOCKS
        self.total_steps = sum(block.steps for block in self._blocks)
        self.block, self.path = 0, self._blocks[0].path
        self._steps = 0  # of this block
        self._paths: set[Path] = set()  # of this step
        self._calls: Counter[str] = Counter()  # of this step, by group
        self._earlier = self._calls.copy(), self._calls.copy()  # of the last two steps

    @property
    def is_decided(self) -> bool:
        """Whether ``path`` holds for the rest of the run."""
        return self.block == len(self._blocks)

    @property
    def remaining_steps(self) -> int:
        """The steps that the current block still needs."""
        return max(self._blocks[self.block].steps - self._steps, 0)

    @property
    def next_path(self) -> Path | None:
        """The path of the next block, or None if the verdict is next."""
        return next((block.path for block in self._blocks[self.block + 1 :]), None)

    def advance(self, path: Path) -> None:
        """Enter the next block or, after the last one, adopt the verdict."""
        self.block, self.path, self._steps = self.block + 1, path, 0

    def count_call(self, group: str, path: Path) -> None:
        """Record a call of the current step."""
        self._calls[group] += 1
        self._paths.add(path)

    def end_step(self) -> bool:
        """Record the end of a step, and return whether its time is a sample of ``path``."""
        is_pure, self._paths = self._paths == {self.path}, set()
        self._earlier, self._calls = (self._earlier[1], self._calls), Counter()
        self._steps += is_pure
        return is_pure and self._steps > self._blocks[self.block].warm_up

    def estimate_calls(self, group: str) -> int:
        """Return how many more calls a group makes in this block, rather too few than too many."""
        per_step, made = min(step[group] for step in self._earlier), self._calls[group]
        blind = min(made // 16, MAX_BLIND_LEASE)
        return max(per_step * self.remaining_steps - made, blind, 1)


class StepCounter:
    """Counts the steps of one optimizer, so that a loop with several has one step per iteration."""

    PATIENCE: Final = 8
    """Steps after which another optimizer takes the place of one that has stopped."""

    def __init__(self) -> None:
        self.optimizer: int | None = None
        self._others: Counter[int] = Counter()

    def ends_step(self, optimizer: int) -> bool:
        """Record a step of the optimizer with this ID, and return whether it is the counted one."""
        self._others[optimizer] += 1
        if self.optimizer in (None, optimizer) or self._others[optimizer] >= self.PATIENCE:
            self.optimizer = optimizer
            self._others.clear()
        return self.optimizer == optimizer


Times = Mapping[Path, Sequence[float]]


def choose_path(times: Times) -> Path:
    """Return the faster path. Medians ignore evaluations, checkpoints and skipped steps."""
    service, backend = (statistics.median(times[path]) for path in Path)
    return Path.BACKEND if backend < service * (1 - MARGIN) else Path.SERVICE


def describe_times(times: Times, backend: str) -> str:
    """Return the median and the quartiles of both paths."""
    service, other = (_describe_samples(times[path]) for path in Path)
    return f"step time with gradsum {service}, with {backend} {other}"


def describe_verdict(times: Times, backend: str, *, is_mixed: bool = False) -> str:
    """Return the report of a finished comparison, which ``is_mixed`` if it had sums and shards."""
    lows, _, highs = zip(*(_compute_quartiles(times[path]) for path in Path), strict=True)
    doubt = " The difference is within the spread." if max(lows) <= min(highs) else ""
    if choose_path(times) is Path.SERVICE:
        choice = f"Continuing with gradsum; the steps with {backend} were not encrypted."
    else:
        choice = f"Continuing with {backend}, which is not encrypted."
        if is_mixed:
            choice = (
                f"With --compare instead, {backend} can take the all-reduces while gradsum keeps "
                f"the shards, which may be faster than either. {choice}"
            )
    return f"{describe_times(times, backend)}.{doubt} {choice}"


def _compute_quartiles(samples: Sequence[float]) -> list[float]:
    return statistics.quantiles(samples, method="inclusive") if samples[1:] else [samples[0]] * 3


def _describe_samples(samples: Sequence[float]) -> str:
    if not samples:
        return "unknown"
    low, median, high = (1000 * seconds for seconds in _compute_quartiles(samples))
    spread = f"quartiles {low:.1f} to {high:.1f}, {len(samples)} steps" if samples[1:] else "1 step"
    return f"{median:.1f} ms ({spread})"
