"""The pauses and the deadline of ``poll``, on a clock that the test controls."""

import pytest

from gradsum.worker import polling
from gradsum.worker.polling import poll


class Clock:
    def __init__(self):
        self.now = 100.0
        self.pauses = []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.pauses.append(seconds)
        self.now += seconds


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(polling, "time", clock)
    return clock


@pytest.mark.parametrize("timeout", [0.0, -1.0])
def test_one_attempt_is_made_even_without_time(clock, timeout):
    assert list(poll(timeout)) == [0.0]
    assert clock.pauses == []


def test_pauses_are_an_eighth_of_the_wait_up_to_the_longest(clock):
    attempts = []
    for waited in poll(30.0, longest_pause=2.0):
        attempts.append(waited)
        clock.now += 8.0
    assert clock.pauses == [1.0, 2.0, 2.0]
    assert attempts == [0.0, 9.0, 19.0, 29.0]


def test_a_short_wait_is_noticed_soon_and_a_long_one_makes_few_attempts(clock):
    attempts = []
    for waited in poll(1.0):
        attempts.append(waited)
        clock.now += 1e-6
    assert next(waited for waited in attempts if waited >= 0.0004) < 0.00046
    assert len(attempts) < 1100
    assert 1.0 <= clock.now - 100.0 < 1.002
