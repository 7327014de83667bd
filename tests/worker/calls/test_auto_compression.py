"""What ``compression="auto"`` makes of the coordinator's answer."""

from unittest.mock import Mock

import pytest

from gradsum.scheduler.links.survey_query import NO_LINKS, NO_RATE, SurveyRate
from gradsum.worker.calls import auto_compression
from gradsum.worker.tensors.compression import Compression


def choose(answers, rank=0):
    session = Mock(alone=False, elastic=False, rank=rank)
    session.settings.stall_timeout = 60
    session.gather_async.return_value = lambda limit: answers
    compressor, why = auto_compression._choose(Mock(session=session))
    return f"{compressor.name}, because {why}"


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (SurveyRate(12.5e6, True), "int8, because the slowest link carries 12.5 MB/s"),
        (SurveyRate(1e9), "none, because links are faster than a core compresses"),
        (NO_LINKS, "none, because all gradients stay within one machine"),
    ],
)
def test_only_a_slow_link_is_compressed(monkeypatch, answer, expected):
    monkeypatch.setattr(auto_compression, "_log", log := Mock())
    assert choose({0: list(answer), 1: list(answer)}) == expected
    assert log.mock_calls == []


@pytest.mark.parametrize("answer", [NO_RATE, SurveyRate(12.5e6)], ids=["none", "uncertain"])
def test_without_a_certain_rate_one_rank_warns(monkeypatch, answer):
    monkeypatch.setattr(auto_compression, "_log", log := Mock())
    for rank in 1, 2:  # rank 0 has called join()
        assert choose({1: list(answer), 2: list(answer)}, rank).startswith("none, because")
    assert log.warning.call_count == 1
    assert 'pass compression="int8"' in log.warning.call_args.args[0]


def test_an_elastic_job_is_not_measured():
    client = Mock(session=Mock(alone=False, elastic=True))
    assert auto_compression._choose(client) == (Compression.none, "the job is elastic")
    assert client.mock_calls == []
