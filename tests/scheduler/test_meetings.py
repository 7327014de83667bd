"""Gathers among launchers."""

import pytest

from gradsum.proto.control import Meet
from gradsum.proto.limits import MAX_CONTROL
from gradsum.scheduler.coordinator.meetings import MAX_MEETINGS, VALUE_LIFETIME, Meetings


@pytest.fixture
def send():
    def send(rank, value, now=0.0, name="job"):
        return meetings.answer(Meet(1, name, rank, 2, value), now).values

    meetings = Meetings(is_elastic=False)
    return send


def test_each_start_of_a_job_gets_its_own_values(send):
    for first, second in "ab", "cd":
        assert send(1, second) is send(1, second) is send(0, "x", name="other") is None
        assert send(0, first) == send(1, second) == (first, second)


def test_the_value_of_a_launcher_that_has_gone_lapses(send):
    assert send(0, "old") is send(1, "b", VALUE_LIFETIME + 1) is None
    assert send(0, "new", VALUE_LIFETIME + 2) == ("new", "b")


@pytest.mark.parametrize("size", [0, MAX_CONTROL - 100])
def test_an_empty_or_huge_value_calls_the_gather_off(send, size):
    assert send(0, "x" * size) == send(1, "b") == ()


def test_the_oldest_of_too_many_gathers_is_forgotten(send):
    for number in range(MAX_MEETINGS + 1):
        send(0, "a", name=str(number))
    assert (send(1, "b", name="1"), send(1, "b", name="0")) == (("a", "b"), None)


def test_elastic_jobs_and_invalid_ranks_have_no_gather(send):
    assert Meetings(is_elastic=True).answer(Meet(1, "job", 0, 2, "a"), 0.0).values == ()
    assert send(2, "a") == ()
