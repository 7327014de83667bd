"""The processes that the flags of ``gradsum server`` allow, and when its agent starts them."""

import pytest

from gradsum.config import load
from gradsum.proto import control, shard_limits
from gradsum.proto.shard_limits import MAX_JOBS, Layout, choose_layout
from gradsum.server import agent
from gradsum.server.protocol.coordinator_protocol import (
    ALONE,
    SERVES,
    WELCOME_WAIT,
    ServerProtocol,
)
from tests.scheduler.driver import hello


@pytest.mark.parametrize(
    ("settings", "flags", "layout"),
    [
        ({}, {}, (1, MAX_JOBS, 8, 8 * MAX_JOBS)),
        ({"http": "127.0.0.1:0"}, {}, (1, MAX_JOBS, 8, 8 * MAX_JOBS)),
        ({"port_range": "7710-7717"}, {}, (1, 4, 4, 4)),
        ({}, {"jobs": 2}, (1, 2, 8, 16)),
        ({"port_range": "7710-7717"}, {"jobs": 2}, (1, 2, 2, 4)),
        ({"port_range": "7710-7717"}, {"jobs": 4}, (1, 4, 1, 4)),
        ({}, {"shards": 3}, (3, 0, 1, 3)),
        ({}, {"shards": None}, (8, 0, 1, 8)),
        ({}, {"shards": 3, "jobs": 2}, (3, 2, 1, 6)),
        ({}, {"relay": True}, (1, 0, 1, 1)),
        ({}, {"once": True}, (1, 0, 1, 1, "--once")),
        ({}, {"has_port_file": True}, (1, 0, 1, 1, "--port-file")),
        ({"http": "127.0.0.1:7781"}, {}, (1, 0, 1, 1, "the port of --http")),
        ({"port_range": "7710-7712"}, {}, (1, 0, 1, 1, "--port-range")),
    ],
)
def test_flags_are_limits(monkeypatch, settings, flags, layout):
    monkeypatch.setattr(shard_limits.machine_limits, "cores", lambda: 16)
    monkeypatch.delenv(shard_limits.OFFER_VARIABLE, raising=False)
    found = choose_layout(load(settings, {}), **({"shards": 0, "jobs": 0} | flags))
    assert found == Layout(*layout)


@pytest.mark.parametrize(
    ("state", "processes", "shards"), [(ALONE, 8, 8), (SERVES, 8, 4), (SERVES, 2, 1)]
)
def test_a_job_of_a_service_leaves_ports_to_the_next(state, processes, shards):
    parent = agent.Agent(None, Layout(1, processes, processes, processes))
    child = agent._Child(0, 0, agent.Place(0, 0, "team"), state)
    parent._children.append(child)
    assert parent._limit_shards(child, processes) == shards


def create_protocol(shard):
    protocol = ServerProtocol(hello("server"), "host:7700", 30.0, False, 0.0, start=300.0)
    protocol.offer_processes("team", shard, 2)
    return protocol


def test_a_server_warns_once_and_soon_of_a_coordinator_that_does_not_answer():
    protocol = create_protocol(0)
    for second in range(60):
        protocol.tick(second, 0, 0, b"", {})
        assert len(protocol.warnings) == (second >= 5)
    assert "gradsum status --coordinator host:7700" in protocol.warnings[0]


@pytest.mark.parametrize("end", [control.JobEnd("a", False), control.Refusal("unknown", "", "id")])
def test_a_further_shard_never_registers_again(end):
    """The next coordinator may be an older one, which would count it as a server."""
    protocol = create_protocol(1)
    protocol.receive(control.Welcome("id", 0, 2, 1, b"token", 1.0, 10.0), 0, 0, 0.0)
    protocol.receive(end, 0, 0, 0.0)
    protocol.outbox.clear()
    protocol.tick(5.0, 0, 0, b"", {})
    assert protocol.is_dismissed and not protocol.outbox


def test_a_further_shard_that_no_job_takes_gives_up():
    protocol = create_protocol(1)
    protocol.receive(control.Waiting("this server waits for a job"), 0, 0, WELCOME_WAIT - 1)
    protocol.tick(WELCOME_WAIT, 0, 0, b"", {})
    assert protocol.is_dismissed and not protocol.warnings
