"""How workers agree on a network. Network N of machine M is the loopback address 127.0.N.M."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from gradsum.config import load
from gradsum.proto.address import Address
from gradsum.proto.transport import interfaces, own_ports, reach
from gradsum.settings.table import Settings
from gradsum.worker.exchange import network


@pytest.fixture
def agree(monkeypatch):
    def agree(numbers, closed, *, is_gloo=False, **flags):
        """Return the network of two machines with two ranks each, and the number of probes."""
        values, barrier, probed = {}, threading.Barrier(4, timeout=60), []

        def probe(address, token, _, probe=reach.probe):
            probed.append(address)
            return "timed out" if address.host[6:] in closed.split() else probe(address, token, 60)

        def choose(rank):
            def gather(_, value):
                values[rank] = json.loads(json.dumps(value))
                barrier.wait()
                found = dict(values)
                barrier.wait()
                return found

            session = SimpleNamespace(rank=rank, gather=gather, settings=load(flags, {}))
            networks = [network.Network([f"127.0.{n}.{1 + rank // 2}"]) for n in numbers]
            return numbers[network._agree(session, "it", networks, is_gloo=is_gloo).network]

        monkeypatch.setattr(reach, "probe", probe)
        with ThreadPoolExecutor(4) as threads:
            (chosen,) = set(threads.map(choose, range(4)))
        return chosen, len(probed)

    return agree


@pytest.mark.parametrize(
    ("numbers", "closed", "expected", "warns"),
    [
        ("3333", "3.1 3.2", ("3", 0), False),
        ("1234", "", ("1", 2), False),
        ("1234", "1.2", ("2", 4), False),
        ("1133", "1.2", ("3", 4), True),
        ("3334", "3.1 3.2", ("4", 4), False),
        ("1133", "1.2 3.2", ("3", 4), True),  # other addresses might need the other direction
        ("1133", "1.2 3.1 3.2", ("1", 4), False),
        ("1133", "1.1 1.2 3.1 3.2", ("3", 4), True),
    ],
)
def test_gloo_takes_the_first_network_that_connects(
    agree, monkeypatch, numbers, closed, expected, warns
):
    warnings = []
    monkeypatch.setattr(network.log, "warning", lambda *words: warnings.append(words))
    assert agree(numbers, closed, is_gloo=True) == expected
    assert len(warnings) == warns


@pytest.mark.parametrize(
    ("numbers", "closed", "expected"),
    [
        ("333", "3.2", ("3", 2)),
        ("1133", "1.2", ("3", 4)),
        ("1133", "1.2 3.2", ("1", 4)),
        ("3334", "3.1 3.2 4.1", ("4", 4)),
        ("1133", "1.1 1.2 3.1 3.2", ("3", 4)),
    ],
)
def test_the_exchange_needs_only_one_direction(agree, numbers, closed, expected):
    assert agree(numbers, closed) == expected


@pytest.mark.parametrize(
    ("variables", "flags", "expected"),
    [
        ({}, {"port_range": None}, []),
        ({}, {"port_range": "7710-7712"}, [7712, 7711, 7710]),
        ({}, {"port_range": "7710-7712", "local_rank": 1}, [7711, 7710, 7712]),
        ({"MASTER_PORT": "7712"}, {"port_range": "7710-7712", "coordinator": "a:7710"}, [7711]),
        ({own_ports.RESERVED: "7701"}, {"port_range": "7700-7702"}, [7702]),
        ({own_ports.LISTENERS: "1"}, {"port_range": "7710-7711"}, []),
        ({own_ports.LISTENERS: "1"}, {"port_range": "7710-7712"}, []),
        ({own_ports.LISTENERS: "2"}, {"port_range": "7710-7716"}, [7715, 7714]),
        ({own_ports.LISTENERS: "1"}, {"port_range": "7710-7715", "table_servers": 1}, [7714]),
        ({own_ports.LISTENERS: "1"}, {"port_range": "7700-7705"}, [7704]),
    ],
)
def test_workers_leave_the_ports_of_daemons_and_store(monkeypatch, variables, flags, expected):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    settings = Settings(**{"table_servers": 0, **flags})
    assert own_ports.list_worker_ports(settings) == expected


def test_only_the_users_own_variable_of_gloo_is_a_selection():
    led = interfaces.lead_gloo("eth0")
    assert interfaces.read_gloo_variable(led) == interfaces.read_gloo_variable({}) == ""
    assert interfaces.read_gloo_variable(led | {interfaces.GLOO: "wg0"}) == "wg0"


@pytest.mark.parametrize(
    ("advertise", "port_range", "port", "expected"),
    [
        ("gateway", None, 5000, "10.0.0.1:5000"),
        ("gateway", None, 5001, "192.0.2.1:5001"),
        ("gateway", "7710-7711", 7711, "10.0.0.1:7711"),
        ("gateway", "7710-7711", 7712, "192.0.2.1:7712"),
        ("gateway:41877,41052", "7710-7711", 41052, "10.0.0.1:7711"),
        ("gateway:41877,41052", "7710-7711", 7711, "192.0.2.1:7711"),
    ],
)
def test_only_a_machines_own_ports_bypass_its_gateway(
    monkeypatch, advertise, port_range, port, expected
):
    variables = own_ports.declare_mapping("10.0.0.1", "192.0.2.1", advertise, port_range)
    monkeypatch.setattr(own_ports, "can_listen", lambda host, port: port != 5000)
    monkeypatch.setenv(*variables.popitem())
    assert str(own_ports.bypass_gateway(Address("192.0.2.1", port))) == expected
    assert own_ports.bypass_gateway(Address("192.0.2.2", port)) == ("192.0.2.2", port)
