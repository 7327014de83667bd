"""Jobs through tunnels, NAT, mapped ports and firewalls, with keys."""

import json
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.deploy.run.routes import list_other_hosts
from gradsum.deploy.service.daemons import ServicePlan
from gradsum.proto.address import Address
from tests.nodes.rented import public, rent, tunneled
from tests.support import ROOT
from tests.support.daemons import QUICK
from tests.support.polling import until
from tests.support.processes import LIMIT

pytestmark = pytest.mark.netns
long = pytest.mark.long

WORKER = Path(__file__).with_name("rented_worker.py")
BARRIERS = ROOT / "tests/deploy/barrier_worker.py"
TUNNEL = {"NCCL_SOCKET_IFNAME": "wg0"}
TUNNELED = {tunneled(0), tunneled(1)}


def run(net, node, master, options="", backend="nccl", **env):
    place = f"--nnodes 2 --node-rank {node} --master-addr {master}"
    return net.start(node, f"run {place} {options} {WORKER} {backend}", **env)


def serve(net, node, coordinator, options="", backend="nccl", **env):
    place = f"--nnodes 2 --node-rank {node} --coordinator {coordinator} --job j"
    options += " --override-backend" * (backend == "nccl")
    return net.start(node, f"launch --serve {place} {options} -- python {WORKER} {backend}", **env)


def read_results(net):
    return [json.loads(path.read_text()) for path in sorted(net.folder.glob("result-*"))]


def finish(net, nodes, size=2):
    """Check the sums, and return the addresses to which each rank has had connections."""
    for node in nodes:
        assert node.wait() == 0, "\n".join(each.tail for each in nodes)
    results = read_results(net)
    assert [each["sums"] for each in results] == [[size * (size + 1) / 2]] * size
    return [set(each["peers"]) for each in results]


def test_nccls_variable_leads_everything_into_a_tunnel(tmp_path):
    with rent(tmp_path, link="nat") as net:
        nodes = [run(net, i, public(0), "--collectives all", **TUNNEL) for i in range(2)]
        assert finish(net, nodes) == [TUNNELED | {net.private(0)}, TUNNELED]
        assert f"gradsum server --coordinator {tunneled(0)}:7700" in nodes[0].err


def test_serve_follows_that_variable_and_gloo_stays_where_it_connects(tmp_path):
    with rent(tmp_path) as net:
        for i in range(2):
            net.refuse_connections(i, "wg0", but="7710-7799")
        options = "--port-range 7710-7799"
        nodes = [serve(net, i, f"{net.private(0)}:7700", options, **TUNNEL) for i in range(2)]
        assert finish(net, nodes)[1] == TUNNELED | {net.private(0)}
        assert "Gloo does not use the chosen network, since host0 cannot reach" in nodes[0].err


@long
def test_serve_leaves_a_selected_network_that_does_not_connect(tmp_path):
    with rent(tmp_path) as net:
        net.refuse_connections(1, "wg0")
        nodes = [serve(net, i, f"{net.private(0)}:7700", **TUNNEL) for i in range(2)]
        assert finish(net, nodes) == [{net.private(0), net.private(1)}] * 2
        assert "is not followed: host0 cannot reach wg0" in nodes[1].err


@long
def test_bind_leads_gloo_between_containers_with_equal_addresses(tmp_path):
    with rent(tmp_path, link="closed", overlap=True) as net:
        nodes = [serve(net, i, f"{tunneled(0)}:7700", f"--bind {tunneled(i)}") for i in range(2)]
        assert finish(net, nodes) == [TUNNELED] * 2


@long
def test_a_script_may_select_the_only_network_that_connects(tmp_path):
    with rent(tmp_path, link="closed") as net:
        net.map_ports(0, {29500: 29500})
        nodes = [run(net, i, public(0), backend="wg0") for i in range(2)]
        assert finish(net, nodes)[1] == TUNNELED


@long
def test_gloos_own_variable_wins(tmp_path):
    with rent(tmp_path) as net:
        nodes = [run(net, i, tunneled(0), **TUNNEL, GLOO_SOCKET_IFNAME="eth0") for i in range(2)]
        assert finish(net, nodes) == [TUNNELED | {net.private(1)}, TUNNELED | {net.private(0)}]


@long
@pytest.mark.parametrize("options", ["", f"--coordinator {public(0)}:7701"])
def test_a_floating_address_names_the_first_machine(tmp_path, options):
    with rent(tmp_path, (0, 0), "nat") as net:
        nodes = [run(net, i, public(0), options) for i in range(2)]
        assert finish(net, nodes) == [{net.private(0), net.private(1)}] * 2


def test_the_endpoint_is_the_outer_address_and_a_closed_machine_sums_nothing(tmp_path):
    with rent(tmp_path, link="nat", overlap=True) as net:
        net.remove_tunnel()
        nodes = [run(net, i, public(0), backend="service") for i in range(2)]
        assert finish(net, nodes) == [{net.private(0)}, {public(0)}]
        assert f"node 0 (host0) cannot reach node 1 (host1) at {net.private(1)}:" in nodes[0].err
        assert "so that machine sums nothing" in nodes[1].err


@long
def test_local_addr_may_be_an_outer_address(tmp_path):
    with rent(tmp_path, link="nat") as net:
        net.remove_tunnel()
        nodes = [run(net, i, public(0), f"--local-addr {public(i)}", "service") for i in range(2)]
        assert finish(net, nodes) == [{net.private(i), public(1 - i)} for i in range(2)]


@long
def test_the_coordinator_leaves_a_machine_that_admits_only_torchrun(tmp_path):
    with rent(tmp_path) as net:
        net.refuse_connections(0, but="29500")
        nodes = [run(net, i, net.private(0), backend="service") for i in range(2)]
        assert finish(net, nodes) == [{net.private(1)}] * 2


@long
def test_a_start_that_cannot_connect_names_machines_address_and_remedy(tmp_path):
    with rent(tmp_path) as net:
        net.remove_tunnel()
        for i in range(2):
            net.refuse_connections(i, but="29500")
        nodes = [run(net, i, net.private(0), GRADSUM_CONNECT_TIMEOUT="15") for i in range(2)]
        text = "node 1 (host1) cannot reach the coordinator on node 0 (host0) at 10.82.0.2:7700; op"
        for node in nodes:
            assert node.wait() != 0 and text in node.err and "?  hint" not in node.err, node.tail


@pytest.mark.parametrize(
    ("options", "action"),
    [
        ("", "reject with tcp reset"),
        pytest.param("--nproc-per-node 2", "drop", marks=long),
        pytest.param("--insecure --collectives all", "reject", marks=long),
    ],
)
def test_a_closed_machine_carries_all_calls_on_its_own_connections(tmp_path, options, action):
    with rent(tmp_path) as net:
        net.refuse_connections(1, action=action)
        env = {"GRADSUM_KEYS": ""} if "--insecure" in options else {}
        nodes = [run(net, i, net.private(0), options, **env) for i in range(2)]
        finish(net, nodes, 4 if "--nproc" in options else 2)
        assert all(each["shards"] for each in read_results(net))


@long
def test_workers_take_the_ports_that_their_servers_leave(tmp_path):
    with rent(tmp_path) as net:
        options = "--nproc-per-node 2 --local off --port-range 7710-7715"
        finish(net, [run(net, i, net.private(0), options) for i in range(2)], 4)
        ports = [each["port"] for each in read_results(net)]
        for machine in ports[:2], ports[2:]:
            assert min(machine) in range(7712, 7715) and 7715 not in machine, ports


@long
@pytest.mark.parametrize("options", ["", "--no-encrypt"])
def test_workers_without_any_direction_never_fall_back_to_plain_text(tmp_path, options):
    with rent(tmp_path) as net:
        for i in range(2):
            net.refuse_connections(i, but="7700-7741, 29500")
        options += " --port-range 7710-7712 --local off"
        env = {"GRADSUM_CONNECT_TIMEOUT": "15"}
        nodes = [run(net, i, net.private(0), options, "hidden", **env) for i in range(2)]
        if "--no-encrypt" in options:
            finish(net, nodes)
            assert not any(each["shards"] for each in read_results(net))
            assert "neither of ranks 0 and 1 admits a connection" in nodes[0].err
            return
        for node in nodes:
            assert node.wait() == 1 and "--no-encrypt leaves" in node.err, node.tail


def map_ports(net, node, count, address=None):
    """Map a range of ports to unrelated ones, and return the options that declare that."""
    outer = [21877 + node - 825 * number for number in range(count)]
    net.map_ports(node, {port: 7710 + number for number, port in enumerate(outer)}, address)
    ports = ",".join(map(str, outer))
    return f"--port-range 7710-{7709 + count} --advertise {address or public(node)}:{ports}"


@pytest.mark.parametrize("hairpin", [False, pytest.param(True, marks=long)])
def test_serve_behind_unrelated_mapped_ports(tmp_path, hairpin):
    with rent(tmp_path, link="closed", overlap=True, hairpin=hairpin) as net:
        net.map_ports(0, {41310: 7700})
        options = [f"{map_ports(net, i, 2)} --local relay" for i in range(2)]
        nodes = [serve(net, i, f"{public(0)}:41310", options[i], "service") for i in range(2)]
        assert finish(net, nodes) == [{"127.0.0.1", net.private(0)}, {"127.0.0.1", public(0)}]
        assert not any("sums nothing" in node.err for node in nodes)


@long
def test_run_puts_its_coordinator_on_a_spare_mapped_port(tmp_path):
    with rent(tmp_path, link="closed") as net:
        net.map_ports(0, {29500: 29500})
        options = [map_ports(net, i, 3) for i in range(2)]
        nodes = [run(net, i, public(0), options[i], "service") for i in range(2)]
        assert finish(net, nodes) == [{net.private(i), public(1 - i)} for i in range(2)]


@long
def test_a_coordinator_that_is_started_by_hand_behind_the_same_gateway_is_awaited(tmp_path):
    with rent(tmp_path, (0, 1, 0), "closed") as net:
        net.map_ports(2, {7700: 7700}, public(0))
        where, env = f"{public(0)}:7700", {"GRADSUM_STALL_WARNING": "1"}
        nodes = [serve(net, i, where, map_ports(net, i, 2), "service", **env) for i in range(2)]
        nodes[0].wait_for_log("waiting for the coordinator", LIMIT)
        net.start(2, f"coordinator --bind {net.private(2)}:7700 --workers 2 --servers 2")
        assert public(0) in finish(net, nodes)[0]


@long
def test_another_coordinator_on_the_selected_network_is_passed_over(tmp_path):
    with rent(tmp_path) as net:
        other = net.start(0, f"coordinator --bind {tunneled(0)}:7700 --workers 2 --servers 2")
        wait_for_output(other, "coordinator ready")
        options = f"--coordinator {net.private(0)}:7700"
        nodes = [run(net, i, net.private(0), options, **TUNNEL) for i in range(2)]
        assert finish(net, nodes)[1] == TUNNELED | {net.private(0)}


@long
def test_another_coordinator_behind_the_same_gateway_is_passed_over(tmp_path):
    with rent(tmp_path, (0, 0, 0), "closed") as net:
        net.map_ports(2, {7700: 7700}, public(0))
        other = net.start(2, f"coordinator --bind {net.private(2)}:7700 --workers 2 --servers 2")
        wait_for_output(other, "coordinator ready")
        nodes = [run(net, i, net.private(0), map_ports(net, i, 2), "service") for i in range(2)]
        assert net.private(0) in finish(net, nodes)[1]


@long
def test_serve_does_not_wait_for_a_launcher_without_servers(tmp_path):
    with rent(tmp_path) as net:
        where, env = f"{net.private(0)}:7700", TUNNEL | {"GRADSUM_CONNECT_TIMEOUT": "3600"}
        place = f"--nnodes 2 --node-rank 1 --coordinator {where} --job j"
        nodes = [serve(net, 0, where, backend="service", **env)]
        nodes.append(net.start(1, f"launch {place} -- python {WORKER} service", **env))
        assert finish(net, nodes) == [{net.private(0)}] * 2


@pytest.mark.parametrize(
    ("ports", "hosts"), [(None, ("b",)), ("7700-7701", ()), ("7700-7703", ("b",))]
)
def test_the_coordinator_takes_no_port_that_a_server_needs(ports, hosts):
    plan, settings = ServicePlan(servers=1, spread=("b",)), load({"port_range": ports}, {})
    assert list_other_hosts(settings, plan, Address("a", 7700)) == hosts


def wait_for_output(launcher, text):
    def has_printed():
        assert launcher.running, launcher.tail
        return text in launcher.out

    until(has_printed, LIMIT, lambda: f"{text}: {launcher.tail}")


@pytest.mark.parametrize("kind", ["1:1", pytest.param("one gateway", marks=long)])
def test_a_job_behind_nat_outlives_its_listed_machines(tmp_path, kind):
    def launch(node, rank, listed):
        place = f"--failover {listed} --nnodes 2 --node-rank {rank} --min-workers 2 --job j"
        command = f"launch --serve {place} {options[node]} -- python {BARRIERS}"
        return net.start(node, command, **QUICK)

    is_shared = kind != "1:1"
    sites, link = ((0,) * 4, "closed") if is_shared else ((0, 1, 2, 3), "nat")
    with rent(tmp_path, sites, link, hairpin=is_shared) as net:
        if is_shared:  # one coordinator's port is among the advertised ones, and one is not
            options = [map_ports(net, i, 3, public(0)) for i in range(4)]
            net.map_ports(0, {41310: 7700}, public(0))
            listed, last = f"{public(0)}:41310,{public(0)}:21878", f"{public(0)}:20229"
        else:
            options = [f"--advertise {public(i)}" for i in range(4)]
            listed, last = f"{public(0)}:7700,{public(1)}:7700", f"{public(2)}:7700"
        first, second = listed.split(",")
        launch(0, 0, listed)
        survivor = launch(1, 1, listed)
        wait_for_output(survivor, f"running 0 with 2 of 2 at {first}")
        net.kill(0)
        replacement = launch(2, 0, listed)
        wait_for_output(replacement, f"of 2 at {second}")
        survivor.wait_for_log(last, LIMIT)  # in the list to use
        net.kill(1)
        newcomer = launch(3, 1, last)
        wait_for_output(newcomer, "with 2 of 2")
        (tmp_path / "finish").touch()
        assert (replacement.wait(), newcomer.wait()) == (0, 0), replacement.tail + newcomer.tail
