"""``compression="auto"`` on slow links, one of whose handshakes ends late."""

import itertools
from unittest.mock import Mock

import pytest

from gradsum.errors import StallTimeout
from gradsum.scheduler.transfer.link_rate import UNKNOWN, Verdict
from gradsum.worker.calls import auto_compression
from gradsum.worker.tensors.compression import Compression


def choose(monkeypatch, transports, timeout):
    monkeypatch.setattr(auto_compression, "_connect", lambda client: None)
    monkeypatch.setattr(auto_compression, "_judge", lambda *_: Verdict(True, 1e4, "it is slow"))
    session = Mock(alone=False, elastic=False, gather=lambda tag, value: {0: value})
    session.settings.stall_timeout = timeout
    session.transports.side_effect = ({0: "shm", 1: how} for how in transports)
    return auto_compression._choose(Mock(session=session))[0]


@pytest.mark.parametrize(("transport", "choice"), [("shm", "none"), ("tcp", "int8")])
def test_the_choice_waits_for_every_handshake(monkeypatch, transport, choice):
    assert choose(monkeypatch, ["pending", "pending", transport], 60).name == choice


def test_a_handshake_that_never_ends_is_named(monkeypatch):
    with pytest.raises(StallTimeout, match="no handshake with server 1 after"):
        choose(monkeypatch, itertools.repeat("pending"), 0.001)


def test_a_choice_that_busy_processors_prevent_is_a_warning(monkeypatch):
    monkeypatch.setattr(auto_compression, "TimedSums", Mock())
    monkeypatch.setattr(auto_compression, "judge_links", lambda *_: UNKNOWN)
    monkeypatch.setattr(auto_compression, "_log", log := Mock())
    for rank in 0, 1:
        session = Mock(rank=rank, gather=lambda tag, value: {0: value})
        assert not auto_compression._judge(Mock(session=session), {0: "a", 1: "b"}).is_slow
    assert log.warning.call_count == 1
    assert 'pass compression="int8"' in log.warning.call_args.args[0]


def test_an_elastic_job_is_not_measured():
    client = Mock(session=Mock(alone=False, elastic=True))
    assert auto_compression._choose(client) == (Compression.none, "the job is elastic")
    assert client.mock_calls == []
