"""Table servers are found although the coordinator is away for a while."""

import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from gradsum.config import load
from gradsum.errors import Unreachable
from gradsum.worker.network import table_connections
from tests.support.polling import until

REPLY = table_connections.TableServers(1, ("a server",))


def open_network(monkeypatch, replies, **settings):
    monkeypatch.setattr(table_connections, "_POLL_SECONDS", 0.0)
    monkeypatch.setattr(table_connections, "request", Mock(side_effect=replies))
    return closing(
        table_connections.TableNetwork(load({"coordinator": "127.0.0.1:1"} | settings, {}))
    )


def test_listing_waits_for_a_restart_but_not_forever(monkeypatch):
    with open_network(monkeypatch, [Unreachable("away")] * 2 + [REPLY]) as network:
        assert network.list_servers() == REPLY.servers
    with open_network(monkeypatch, Unreachable("away"), request_timeout=0.05) as network:
        with pytest.raises(Unreachable, match="away"):
            network.list_servers()


def test_polling_never_blocks_and_returns_each_reply_once(monkeypatch):
    may_answer = threading.Event()

    def reply():
        assert may_answer.wait(60.0)
        yield from (Unreachable("away"), REPLY)
        while True:
            yield Unreachable("away")

    found = []

    def has_polled_enough():
        found.extend(network.poll_servers())
        return table_connections.request.call_count > 4

    with open_network(monkeypatch, reply()) as network:
        assert [network.poll_servers() for _ in range(3)] == [()] * 3
        may_answer.set()
        until(has_polled_enough)
    assert found == ["a server"]
