"""The ranks of a job learn the survey's rate from the real coordinator."""

import pytest

from gradsum.proto.codec import pack, unpack
from gradsum.proto.control import Gather, Gathered
from gradsum.scheduler.members.survey_query import QUESTION, TAG, read_answer
from gradsum.scheduler.transfer.link_rate import NO_SURVEY

from .unequal_job import RATE, UnequalJob

FAST = dict.fromkeys("abcx", 1e9)


def ask(job, tag=TAG):
    """Return the values that all ranks get."""
    for peer in job.workers:
        job.driver.send(peer, Gather(9, tag, 1, pack(QUESTION if peer == b"w0" else None)))
    first, *others = (job.driver.last(peer, Gathered).values for peer in job.workers)
    assert all(other == first for other in others)
    return [unpack(value) for value in first.values()]


@pytest.mark.parametrize(
    ("options", "rate", "is_certain"),
    [
        ({}, RATE, True),
        ({"rates": FAST}, 1e9, False),
        ({"rates": FAST | {"b": RATE}}, RATE, True),
        ({"rates": FAST | {"x": 1e6}}, 1e9, False),
        ({"busy": (True, False)}, RATE, False),
        ({"probe_links": False}, 0, False),
    ],
    ids=["slow", "fast", "slow worker", "slow spare", "busy", "no probes"],
)
def test_all_ranks_get_the_rate_of_the_slowest_link_in_use(options, rate, is_certain):
    answer = read_answer(ask(UnequalJob("abc", "abcx", **options)))
    assert answer == (pytest.approx(rate), is_certain)


def test_a_question_that_comes_back_is_no_rate():
    values = ask(UnequalJob("ab", "ab"), tag="another")
    assert values == [QUESTION, None]
    assert read_answer(values) == NO_SURVEY
