"""Uplink: rates of a link while it is busy, and the slices that follow from them."""

from __future__ import annotations

import pytest

from gradsum.scheduler.transfer.bandwidth import (
    FALLBACK_RATE,
    MAX_TIMEOUT,
    MIN_TIMEOUT,
    TIMEOUT_FACTOR,
    Uplink,
)

MB = 1_000_000


def run(
    uplink: Uplink,
    rate: float,
    start: float,
    seconds: float,
    window: int = MB,
    frame: int = 250_000,
) -> float:
    """A busy spell at a rate: frames that arrive one after the other. Returns its end."""
    count = int(seconds * rate / frame)
    now = start
    uplink.departed(now)
    for number in range(count):
        now = start + (number + 1) * frame / rate
        left = min(window, (count - number - 1) * frame)
        if left:
            uplink.departed(now)
        uplink.arrived(frame, left, now)
    return now


def test_a_busy_link_is_measured() -> None:
    uplink = Uplink()
    assert uplink.rate == 0.0
    run(uplink, 25 * MB, 100.0, 1.0)
    assert uplink.rate == pytest.approx(25 * MB, rel=0.02)


def test_the_wait_on_a_dead_connection_does_not_count() -> None:
    uplink = Uplink()
    now = 0.0
    for _ in range(8):
        now = run(uplink, 50 * MB, now, 0.1)
        uplink.departed(now)  # and does not arrive
        uplink.interrupt()
        now += 1.0
    assert uplink.rate == pytest.approx(50 * MB, rel=0.02)


def test_c2_the_timeout_follows_the_speed_of_the_link() -> None:
    uplink = Uplink()
    assert uplink.timeout(0) == MIN_TIMEOUT
    assert uplink.timeout(int(FALLBACK_RATE)) == MIN_TIMEOUT + TIMEOUT_FACTOR
    assert uplink.timeout(1000 * MB) == MAX_TIMEOUT
    run(uplink, 50 * MB, 0.0, 1.0)
    assert uplink.timeout(50 * MB) == pytest.approx(MIN_TIMEOUT + TIMEOUT_FACTOR, rel=0.02)


def test_an_interrupted_sample_is_not_measured() -> None:
    uplink = Uplink()
    for second in range(20):
        uplink.departed(second)
        uplink.interrupt()
        uplink.arrived(MB, 0, second + 0.5)
    assert uplink.rate == 0.0


def test_pauses_between_bursts_do_not_count() -> None:
    uplink = Uplink()
    now = 0.0
    for _ in range(8):
        now = run(uplink, 50 * MB, now, 0.1) + 5.0
    assert uplink.rate == pytest.approx(50 * MB, rel=0.02)


def test_a_few_bytes_give_no_measurement() -> None:
    uplink = Uplink()
    for number in range(100):
        uplink.departed(float(number))
        uplink.arrived(1000, 0, number + 0.001)
    assert uplink.rate == 0.0


def test_one_sample_is_not_trusted_and_an_odd_one_does_not_move_the_median() -> None:
    uplink = Uplink()
    run(uplink, 25 * MB, 0.0, 0.045)
    assert uplink.rate == 0.0
    run(uplink, 25 * MB, 10.0, 0.5)
    run(uplink, 2_000 * MB, 20.0, 0.03)
    assert uplink.rate == pytest.approx(25 * MB, rel=0.02)


def test_a_changed_link_is_followed() -> None:
    uplink = Uplink()
    now = run(uplink, 60 * MB, 0.0, 1.0)
    run(uplink, 12 * MB, now, 2.0)
    assert uplink.rate == pytest.approx(12 * MB, rel=0.02)


def test_the_capacity_is_what_the_link_carries_when_nobody_holds_it_back() -> None:
    """A slow receiver keeps something under way most of the time."""
    uplink = Uplink()
    now = 0.0
    for _ in range(6):
        now = run(uplink, 60 * MB, now, 0.1, frame=50_000)
        now = run(uplink, 12 * MB, now, 0.5, frame=50_000)
    assert uplink.rate < 20 * MB
    assert uplink.capacity == pytest.approx(60 * MB, rel=0.1)
    measured = {"uplink": uplink.rate, "capacity": uplink.capacity, "burst": uplink.burst}
    assert uplink.describe() == measured


def test_one_odd_sample_does_not_make_the_capacity() -> None:
    uplink = Uplink()
    now = run(uplink, 25 * MB, 0.0, 0.5, frame=50_000)
    assert uplink.rate and uplink.capacity == 0.0
    now = run(uplink, 25 * MB, now, 1.0, frame=50_000)
    run(uplink, 2_000 * MB, now, 0.03, frame=50_000)
    assert uplink.capacity == pytest.approx(25 * MB, rel=0.02)


def test_large_frames_that_come_in_together_are_no_capacity() -> None:
    """Four lanes of one frame each, whose last bytes come within a moment."""
    uplink = Uplink()
    uplink.cycle = 8 * (4 << 20)
    for number in range(200):
        uplink.departed(number * 0.7)
        for lane in range(4):
            uplink.arrived(4 << 20, (3 - lane) << 22, number * 0.7 + 0.6 + 0.03 * lane)
    assert uplink.rate > 0 and uplink.capacity == 0.0


def test_a_small_step_is_measured_as_a_whole():
    uplink = Uplink()
    for start, (nbytes, seconds) in enumerate([(60_000, 0.03), (60_000, 0.5), (100, 1e-6)]):
        uplink.departed(start)
        uplink.arrived(nbytes, 0, start + seconds)
    assert (uplink.rate, uplink.burst) == (0, pytest.approx(2 * MB))


def test_slices_that_are_answered_together_are_one_sample():
    uplink = Uplink()
    uplink.cycle = 8 * MB
    uplink.departed(0.0)
    for turn in range(40):
        uplink.arrived(MB, MB, 1 + turn // 4 + 0.03 * (turn % 4), has_queue=True)
    assert uplink.rate == pytest.approx(4 * MB)


@pytest.mark.parametrize(("zeros", "burst"), [(2_000_000, 1e8), (3_000_000, 0)])
def test_zeros_discard_a_burst_only_if_they_outweigh_it(zeros: int, burst: float) -> None:
    uplink = Uplink()
    for start in 1.0, 2.0:
        uplink.departed(start)
        uplink.arrived(1_000_000, 4_000_000, start + 0.01)
        uplink.record_zeros(zeros, 4_000_000)
        uplink.record_zeros(zeros, 4_000_000)
        uplink.arrived(4_000_000, 0, start + 0.05)
    assert uplink.burst == pytest.approx(burst)
