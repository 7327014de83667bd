"""Ports that are chosen some time before they are bound."""

from gradsum.proto.transport import ports


def test_a_lasting_port_is_not_returned_twice(monkeypatch):
    first = ports.find_lasting_port()
    monkeypatch.setattr(ports.secrets, "choice", lambda _: first)
    assert ports.find_lasting_port() != first
