import socket

import pytest

from gradsum.proto.address import Address, Advertised
from gradsum.proto.transport.reach import Failure
from gradsum.worker.exchange import exchange, open_exchange
from gradsum.worker.exchange.reachability import Reachability, list_targets
from tests.worker.exchange.faults import HOST
from tests.worker.naive import NaiveCluster

PARTNERS = [[1], [0, 2], [1]]


@pytest.fixture
def run(monkeypatch):
    """Run three ranks on a machine each. The ``closed`` ones announce a port that refuses."""

    def run(work, closed=(), ports=(), **settings):
        def choose(session):
            targets = list_targets([HOST], Advertised(), ports)
            failures = [
                Failure(source, owner, number, refusing, "refused")
                for source in range(3)
                for owner in closed
                for number in range(len(targets))
            ]
            found = Reachability(session.rank, 0, targets, failures, {n: n for n in range(3)})
            if session.rank in closed:
                describe = found.describe_port
                found.describe_port = lambda _: describe(refusing)
            return found

        monkeypatch.setattr(exchange, "choose_exchange_network", choose)
        cluster = NaiveCluster(3, **{"keys": "unread", **settings})
        return cluster.run(lambda it: work(open_exchange(it, PARTNERS[it.session.rank]).links[0]))

    with socket.socket() as unused:
        unused.bind((HOST, 0))
        refusing = Address(*unused.getsockname())
        yield run
