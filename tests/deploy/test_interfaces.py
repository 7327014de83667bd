"""The interfaces on which servers listen. The interfaces are mocks, and all sockets on loopback."""

import socket
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import psutil
import pytest
from torch.distributed import HashStore

from gradsum.config import load
from gradsum.deploy.launch import serve
from gradsum.deploy.run.machines import Round
from gradsum.deploy.service import addresses, network
from gradsum.proto.address import Address
from gradsum.proto.transport import interfaces
from gradsum.proto.transport.beacon import Beacon, probe
from gradsum.proto.transport.interfaces import GLOO, NCCL, Interface, Selection
from gradsum.proto.transport.ports import find_lasting_port

DEFAULT = "10.0.0.1"
MACHINE = {  # speed, and addresses
    "lo": (0, "127.0.0.1", "::1"),
    "eth0": (1000, "10.0.9.1", DEFAULT),
    "eth1": (1000, "fe80::1%eth1", "fd00::1"),
    "eth10": (1000, "fd00::10", "10.0.10.1"),
    "ib0": (100_000, "10.1.0.1"),
    "ib1": (100_000, "10.1.1.1"),
    "ib2": (None, "10.1.2.1"),  # down
    "ib3": (100_000, "fe80::3%ib3"),
    "docker0": (10_000, "172.17.0.1"),
    "fast0": (0, "127.0.0.2"),
    "fast1": (0, "127.0.0.3"),
}


@pytest.fixture(autouse=True)
def machine(monkeypatch, tmp_path):
    def entry(address):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        return SimpleNamespace(family=family, address=address)

    entries = {name: [*map(entry, each[1:])] for name, each in MACHINE.items()}
    states = {
        name: SimpleNamespace(isup=each[0] is not None, speed=each[0])
        for name, each in MACHINE.items()
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: entries)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    monkeypatch.setattr(addresses, "find_source", lambda _: DEFAULT)
    monkeypatch.setattr(interfaces, "NCCL_FILE", tmp_path / "nccl.conf")
    monkeypatch.setattr(interfaces, "RDMA_DEVICES", tmp_path / "infiniband")
    monkeypatch.setenv("HOME", str(tmp_path))


def select(env):
    return [each.address for each in interfaces.select(interfaces.read_selections(env), DEFAULT)[1]]


@pytest.mark.parametrize(
    ("env", "expected"),
    [
        ({}, []),
        ({NCCL: "ib"}, ["10.1.0.1", "10.1.1.1"]),
        ({NCCL: "eth1"}, ["fd00::1", "10.0.10.1"]),
        ({NCCL: "=eth1"}, ["fd00::1"]),
        ({NCCL: "ib1,,eth0:1"}, [DEFAULT, "10.1.1.1"]),
        ({NCCL: "^eth,docker"}, ["10.1.0.1", "10.1.1.1"]),
        ({NCCL: "^=eth0,eth1,ib,ib0,docker0"}, ["10.0.10.1", "10.1.1.1"]),
        ({NCCL: "eth", "NCCL_SOCKET_FAMILY": "AF_INET6"}, ["fd00::1", "fd00::10"]),
        ({NCCL: "eth", "NCCL_SOCKET_FAMILY": "AF_INET"}, [DEFAULT, "10.0.10.1"]),
        ({NCCL: "lo"}, []),
        ({NCCL: "ib2,ib3"}, []),
        ({GLOO: "ib"}, []),
        ({GLOO: "eth1,ib0"}, ["fd00::1", "10.1.0.1"]),
        ({NCCL: "ib1", GLOO: "ib0"}, ["10.1.1.1"]),
        ({NCCL: "lo", GLOO: "ib0"}, ["10.1.0.1"]),
        ({NCCL: "", GLOO: "ib0"}, ["10.1.0.1"]),
    ],
)
def test_the_syntax_of_nccl_and_gloo(env, expected):
    assert select(env) == expected


def test_nccls_files_come_after_the_variables(tmp_path):
    (tmp_path / "nccl.conf").write_text(
        f"#{NCCL}=ib1\n{NCCL}==eth10\nNCCL_SOCKET_FAMILY=AF_INET6\n"
    )
    assert select({}) == ["fd00::10"]
    assert select({GLOO: "ib0"}) == ["10.1.0.1"]
    (tmp_path / ".nccl.conf").write_bytes(b"\xff\n" + f"{NCCL}==eth1".encode())
    assert select({}) == ["fd00::1"]
    assert select({"NCCL_CONF_FILE": str(tmp_path)}) == ["fd00::10"]


@pytest.mark.parametrize("name", ["GRADSUM_BIND", "GRADSUM_ADVERTISE"])
def test_an_explicit_address_wins(name):
    assert network.read_selections(load({}, {name: "127.0.0.1"}), {NCCL: "ib"}) == []


def test_faster_networks_are_named(tmp_path):
    assert interfaces.describe(["10.1.0.1"]) == ["servers listen on ib0 (10.1.0.1, 100 Gbit/s)"]
    (tmp_path / "infiniband" / "mlx5_0").mkdir(parents=True)
    where, faster, rdma = interfaces.describe([DEFAULT])
    assert where == "servers listen on eth0 (10.0.0.1, 1 Gbit/s)"
    assert "ib0 (10.1.0.1, 100 Gbit/s) is much faster" in faster and "RDMA (mlx5_0)" in rdma


@pytest.mark.parametrize(
    ("failures", "problem", "expected", "warning"),
    [
        ({}, "", ("10.1.0.1", "10.1.1.1"), "much slower"),
        ({"ib0": "no route"}, "", ("10.1.1.1",), "left out: no route"),
        ({"ib1": "no route"}, "", (DEFAULT,), "not followed: no route; using 10.0.0.1"),
        ({}, "it is down", (DEFAULT,), "on c, it is down; using 10.0.0.1"),
    ],
)
def test_all_machines_leave_out_what_one_cannot_use(failures, problem, expected, warning):
    text, found, _ = interfaces.select([Selection(NCCL, "ib,eth0")], DEFAULT)
    offers = [
        network.Offer("a", text, "", found, [], ""),
        network.Offer("b", text, "", [Interface("ib1", "10.1.1.2")], [], ""),
        network.Offer("c", "", problem, [], [], ""),
    ]
    choice = network.decide(offers[0], offers, failures, DEFAULT)
    assert choice.addresses == expected and warning in " ".join(choice.warnings)


def choose_on_two_machines(**flags):
    store, settings = HashStore(), load(flags, {})

    def choose(rank):
        selections = [Selection(NCCL, f"fast{rank}")]
        return network.choose(settings, selections, "127.0.0.1", Round(store, rank, 2).gather)

    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(choose, range(2)))


def test_machines_probe_each_other_within_the_port_range(monkeypatch):
    port = find_lasting_port()
    flags = {"port_range": f"{port}-{port + 1}"}
    choices = choose_on_two_machines(**flags)
    assert [each.addresses for each in choices] == [("127.0.0.2",), ("127.0.0.3",)]
    monkeypatch.setattr(network, "probe", lambda to, *_: "timed out" * (to.host == "127.0.0.3"))
    for choice in choose_on_two_machines(**flags):
        assert choice.addresses == ("127.0.0.1",)
        assert f"at port {port} (timed out)" in choice.warnings[0]


def test_a_machine_with_an_equal_address_is_not_taken_for_the_other():
    beacon = Beacon()
    address = Address("127.0.0.1", beacon.listen("127.0.0.1", [0]))
    assert probe(address, beacon.token, 30) is None
    assert probe(address, "0" * 16, 30) == "another machine has the same address"
    beacon.close()


@pytest.mark.parametrize("flags", [{}, {"insecure": True}])
def test_without_keys_nothing_leaves_loopback(flags):
    choice = network.choose(load(flags, {}), [Selection(NCCL, "ib")], "127.0.0.1")
    assert choice == network.Choice(("127.0.0.1",))
    spare = network.choose_for_spare(
        load(flags | {"coordinator": "10.0.0.9:1"}, {}), {NCCL: "ib"}, 1
    )
    assert spare.addresses == ("127.0.0.1",) and "--bind 10.1.0.1" in spare.warnings[0]


def test_a_spare_spreads_its_shards_unless_its_coordinator_is_on_loopback(tmp_path):
    def choose(coordinator, shards, text="ib"):
        settings = load({"coordinator": coordinator, "keys": str(tmp_path)}, {})
        return network.choose_for_spare(settings, {NCCL: text}, shards)

    assert choose("10.0.0.9:1", 4).addresses == ("10.1.0.1", "10.1.1.1")
    assert choose("10.0.0.9:1", 1).addresses == ("10.1.0.1",)
    assert choose("10.0.0.9:1", 4, "docker,eth0").addresses == (DEFAULT,)
    assert choose("10.0.0.9:1", 4, "docker").addresses == ("127.0.0.1",)
    assert choose("127.0.0.1:1", 4) is None


def test_serve_names_a_selection_that_it_cannot_test():
    choice = serve._choose_addresses(load({}, {}), [Selection(NCCL, "ib")], DEFAULT, False)
    assert choice.addresses == (DEFAULT,) and "pass --bind 10.1.0.1" in choice.warnings[0]


@pytest.mark.parametrize(
    ("env", "bind", "expected"),
    [
        ({}, None, [DEFAULT]),
        ({NCCL: "ib"}, None, ["10.1.0.1"]),
        ({NCCL: "eth"}, None, [DEFAULT]),
        ({NCCL: "docker,eth10"}, None, ["10.0.10.1"]),
        ({GLOO: "eth10"}, None, ["10.0.10.1"]),
        ({NCCL: "missing"}, None, [DEFAULT]),
        ({NCCL: "ib"}, "10.0.9.1", ["10.0.9.1"]),
        ({NCCL: "eth", interfaces.CHOSEN: "10.1.0.1,10.1.1.1"}, None, ["10.1.0.1", "10.1.1.1"]),
    ],
)
def test_workers_listen_for_shards_on_the_selected_network(env, bind, expected):
    assert interfaces.list_addresses(env, bind, DEFAULT) == expected
