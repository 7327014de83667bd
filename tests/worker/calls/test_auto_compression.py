"""``compression="auto"`` on slow links, one of whose handshakes ends late."""

from unittest.mock import Mock

import pytest

from gradsum.errors import StallTimeout
from gradsum.worker.calls import auto_compression


def choose(monkeypatch, transports, timeout):
    monkeypatch.setattr(auto_compression, "_time_sum", lambda client, nbytes: nbytes / 1e4)
    session = Mock(alone=False, elastic=False, gather=lambda tag, value: {0: value})
    session.settings.stall_timeout = timeout
    session.transports.side_effect = [{0: "shm", 1: how} for how in transports]
    return auto_compression._choose(Mock(session=session))[0]


@pytest.mark.parametrize(("transport", "choice"), [("shm", "none"), ("tcp", "int8")])
def test_the_choice_waits_for_every_handshake(monkeypatch, transport, choice):
    assert choose(monkeypatch, ["pending", "pending", transport], 60).name == choice


def test_a_handshake_that_never_ends_is_named(monkeypatch):
    with pytest.raises(StallTimeout, match="no handshake with server 1 after"):
        choose(monkeypatch, ["pending"] * 2, 0.001)
