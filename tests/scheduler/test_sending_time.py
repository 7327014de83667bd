"""Only connections that carry payloads count toward the time in flight."""

from gradsum.system import sending_time


def test_small_messages_and_closed_connections_change_nothing(monkeypatch):
    sockets = {1: (5 << 20, 0.25), 2: (1000, 0.5)}  # bytes and seconds, by descriptor
    monkeypatch.setattr(sending_time, "list_sockets", lambda: {str(it): it for it in sockets})
    monkeypatch.setattr(sending_time, "read_socket_bytes", lambda it: sockets[it][0])
    monkeypatch.setattr(sending_time, "read_sending_seconds", lambda it: sockets[it][1])
    meter = sending_time.SendingTime()
    assert meter.read() == 0.25
    sockets = {2: (2000, 1.0), 3: (5 << 20, 0.5)}
    assert meter.read() == meter.read() == 0.75
