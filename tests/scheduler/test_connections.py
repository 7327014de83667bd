"""A member whose addresses lead to one coordinator, and who uses its connections in turn."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.proto.control import (
    Gather,
    Gathered,
    Heartbeat,
    HeartbeatReply,
    Leave,
    Refusal,
    Welcome,
)
from gradsum.scheduler.coordinator.connections import MAX_MISSED, Connections
from gradsum.scheduler.coordinator.members.events import Received

from .driver import CoreDriver, hello
from .service_driver import ServiceDriver


class Network:
    """Passes messages to a core as the coordinator process does."""

    def __init__(self, driver: CoreDriver) -> None:
        self.driver = driver
        self.connections = Connections()

    def send(self, peer: bytes, message: Any) -> None:
        for event in self.connections.receive(peer, message):
            self.driver.step(event)

    def beat(self, *peers: bytes) -> None:
        for peer in peers:
            self.send(peer, Heartbeat(self.token, 0, 0, 0, b"", 0.0, {}))


@pytest.fixture(params=["one job", "several jobs"])
def network(request: pytest.FixtureRequest) -> Network:
    """A running job of one worker, which has sent heartbeats on the connections x and y."""
    if request.param == "one job":
        driver, worker = CoreDriver(1, 1), b"w0"
        driver.start()
    else:
        driver, worker = ServiceDriver(), b"a0"
        driver.server(0)
        driver.run("a", 1)
    found = Network(driver)
    found.token = driver.tokens[worker]
    found.beat(b"x", b"y")
    driver.clear()
    return found


def test_requests_on_both_connections_are_answered_on_one(network: Network) -> None:
    for turn in range(10):
        network.beat(b"x")
        network.send((b"x", b"y")[turn % 2], Gather(turn + 1, "barrier", turn, b""))
    assert [reply.req for reply in network.driver.got(b"y", Gathered)] == list(range(1, 11))
    assert not network.driver.got(b"y", Welcome) and not network.driver.got(b"x", HeartbeatReply)


def test_a_silent_main_connection_is_replaced(network: Network) -> None:
    network.beat(*[b"x"] * (MAX_MISSED + 1))
    assert len(network.driver.got(b"x", HeartbeatReply)) == 1
    network.send(b"y", Gather(1, "barrier", 0, b""))
    assert network.driver.last(b"x", Gathered).req == 1


def test_a_closed_main_connection_is_replaced_and_forgotten(network: Network) -> None:
    network.driver.step(network.connections.close(b"y"))
    network.beat(b"x")
    assert network.driver.got(b"x", HeartbeatReply)
    network.connections.close(b"x")
    assert not any(vars(network.connections).values())


def test_an_idle_server_waits_once() -> None:
    network = Network(driver := ServiceDriver())
    for peer in (b"x", b"y") * 3:
        network.send(peer, hello("server", 0, pulse=b"pulse 0"))
    network.send(b"z", hello("server", 1, pulse=b"pulse 1"))
    assert len(driver.core.idle_servers) == 2


def test_a_worker_that_repeats_its_hello_keeps_its_rank() -> None:
    network = Network(driver := CoreDriver())
    for peer in (b"x", b"y") * 3:
        network.send(peer, hello("worker", None, pulse=b"pulse 0"))
    assert list(driver.core.members.workers) == [0]
    assert driver.last(b"y", Welcome).token == driver.last(b"x", Welcome).token
    assert not driver.got(b"y", Refusal)


@pytest.mark.parametrize("token", [b"guess", b""])
@pytest.mark.parametrize("has_beaten", [True, False])
def test_a_copy_of_a_hello_does_not_displace_its_sender(token: bytes, has_beaten: bool) -> None:
    connections, greeting = Connections(), hello("worker", 0)._replace(pulse=b"random")
    later = Heartbeat(b"token", 0, 0, 0, b"", 0.0, {}) if has_beaten else Leave("done")
    connections.receive(b"x", greeting)
    connections.receive(b"x", later)
    copy = greeting._replace(token=token)
    assert connections.receive(b"y", copy) == [Received(b"y" if token else b"x", copy)]
    connections.close(b"y")
    assert connections.receive(b"x", later) == [Received(b"x", later)]
