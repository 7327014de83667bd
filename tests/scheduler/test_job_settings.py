"""Config: what follows from the number of members."""

from __future__ import annotations

import pytest

from gradsum.scheduler.coordinator.members.job_settings import HEARTBEATS_PER_SECOND, Config


def times(**given: float) -> tuple[float, float, float]:
    config = Config(**given)  # type: ignore[arg-type]
    return config.beat, config.silence, config.tick


def test_members_of_large_jobs_beat_less_often_and_are_suspected_later() -> None:
    assert times(workers=4, servers=4) == (0.5, 2.0, 0.25)
    assert times(workers=1_150, servers=50) == (1_200 / HEARTBEATS_PER_SECOND, 4.0, 1.0)
    assert times(workers=5_000, servers=500) == pytest.approx((10 / 3, 20 / 3, 5 / 3))


@pytest.mark.parametrize("workers", [1, 1_000, 100_000])
@pytest.mark.parametrize("lease", [2.5, 10.0, 60.0])
def test_a_member_is_suspected_before_it_is_lost(workers: int, lease: float) -> None:
    beat, silence, tick = times(workers=workers, servers=1, lease=lease)
    assert tick < beat < silence < lease


def test_an_elastic_job_is_as_large_as_it_can_become() -> None:
    assert times(workers=2, servers=1, min_workers=1, max_workers=4_000)[0] == pytest.approx(10 / 3)
