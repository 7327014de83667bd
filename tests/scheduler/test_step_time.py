"""Step times from fence points that were passed."""

from __future__ import annotations

from gradsum.scheduler.tuning.step_time import StepTimes
from gradsum.scheduler.tuning.tuner import StepsMeasured


def test_the_slowest_ranks_mean_counts_once_all_have_moved() -> None:
    paces = StepTimes()
    assert paces.take({0: (1, 10.0), 1: (1, 900.0)}) is None
    assert paces.take({0: (5, 12.0), 1: (1, 900.0)}) is None
    assert paces.take({0: (5, 12.0), 1: (4, 903.0)}) == StepsMeasured(1.0, 3)
    assert paces.take({0: (5, 12.0), 1: (4, 903.0)}) is None, "nobody has moved"
    assert paces.take({0: (9, 14.0), 1: (8, 905.0)}) == StepsMeasured(0.5, 4)


def test_steps_before_the_reset_do_not_count() -> None:
    paces = StepTimes()
    paces.take({0: (3, 1.0)})
    paces.reset(after=11)
    assert paces.take({0: (10, 2.0)}) is None
    assert paces.take({0: (11, 60.0)}) is None
    assert paces.take({0: (13, 61.0)}) == StepsMeasured(0.5, 2)


def test_a_departed_rank_is_not_awaited_but_a_silent_one_is() -> None:
    paces = StepTimes()
    paces.take({0: (1, 1.0), 1: (1, 1.0)})
    assert paces.take({0: (2, 3.0), 1: None}) is None
    assert paces.take({0: (2, 3.0)}) == StepsMeasured(2.0, 1)
    assert paces.take({}) is None
