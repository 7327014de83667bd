"""The seconds that a rank reports for its all-gathers and reduce-scatters."""

import socket
from collections import defaultdict
from types import SimpleNamespace

import pytest

from gradsum.worker.data_parallel.sharded import meter


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, ran=0.0, thread="", RLock=meter.threading.RLock)
    clock.monotonic, clock.thread_time = lambda: clock.now, lambda: clock.ran
    clock.get_ident = lambda: clock.thread
    monkeypatch.setattr(meter, "time", clock)
    monkeypatch.setattr(meter, "threading", clock)
    return clock


@pytest.mark.parametrize(
    ("events", "waited", "host"),
    [
        ("a:script 1 a:device 2 a: a:exchange 4 a:receive 8 a: a: a: 16", 13, 5),
        ("b:exchange 1 a:script 2 b:receive 4 b: b: a:", 6, 2),
        ("b:device a:script 1 b: b:exchange 2 b: a:", 2, 2),
        ("b:exchange a:script a:device 1 a: a: b:", 0, 0),
        ("b:exchange b:yield a:script a:exchange a:receive 1 a: a: a: b: b:", 1, 0),
        ("b:device a:script a:receive 1 a: a: b:", 1, 0),
        ("a:script a:script b:script 1 a: a: 2 b:", 3, 3),
        ("a:script a:receive 4 decrypt a: a:", 4, 1),
        ("b:receive 4 decrypt b:", 0, 0),
        ("b:confirm b:device a:script 1 b: b:receive 2 a: b: b:", 3, 3),
    ],
)
def test_only_the_waiting_of_the_script_counts(clock, events, waited, host):
    """An event is a number of seconds, or a thread that begins an activity or ends its last."""
    notes, blocks = {}, defaultdict(list)
    measure = meter.Meter(notes, ()).measure
    for event in events.split():
        clock.thread, _, activity = event.partition(":")
        if event.isdigit():
            clock.now += int(event)
        elif event == "decrypt":
            clock.ran += 1
        elif activity:
            blocks[clock.thread].append(measure(activity))
            blocks[clock.thread][-1].__enter__()
        else:
            blocks[clock.thread].pop().__exit__(None, None, None)
    assert notes == {"shards_waited": waited, "shards_host": host, "shards_sending": 0}


def test_the_connections_to_a_rank_add_up_also_if_they_are_dialed_later(clock, monkeypatch):
    monkeypatch.setattr(meter, "read_sending_seconds", lambda descriptor: clock.now / 4)
    with socket.create_server(("127.0.0.1", 0)) as server:
        notes, address = {}, server.getsockname()
        measure = meter.Meter(notes, {address}).measure
        with socket.create_connection(address, 10), socket.create_connection(address, 10):
            for _ in range(3):
                with measure("exchange"):
                    clock.now += 4
    assert notes["shards_sending"] == 4
