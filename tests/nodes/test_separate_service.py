"""``gradsum coordinator``, ``gradsum server`` and ``gradsum run --coordinator``, on four machines.

host0 and host1 train. host2 and host3 have only CPUs, and their links suffice for all sums.
"""

import json
import os
import signal
import sys
import time
from contextlib import ExitStack, closing

import pytest

from benchmarks.harness.errors import Unavailable
from gradsum.config import load
from gradsum.deploy.service import addresses, network, separate_service
from gradsum.proto.address import Address, AddressUnavailable, parse_address
from gradsum.proto.transport.keys import generate
from tests.nodes import torchrun_worker
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.machines import emulate_machines
from tests.support.polling import until
from tests.support.processes import LIMIT

long = pytest.mark.long
netns = pytest.mark.netns
SCRIPT = f"-m {torchrun_worker.__name__}"
WAIT = "--no-python sh -c 'touch waiting-$RANK; exec sleep 600'"


class Site:
    def __init__(self, machines, processes):
        self.machines = machines
        self.processes = processes
        self.folder = processes.folder

    def start(self, machine, command, **env):
        line = f"exec {sys.executable} -m gradsum {command.replace(' ', ' --keys keys ', 1)}"
        words = self.machines[machine].command(["sh", "-c", line], self.folder)
        return self.processes.spawn(words, name=command.split()[0], **env)

    def start_service(self, machine, address, workers=2):
        self.address = address
        self.daemons = [
            self.start(machine, f"coordinator --bind {address} --workers {workers} --servers 2"),
            self.start(2, f"server --coordinator {address}"),
            self.start(3, f"server --coordinator {address}"),
        ]

    def wait_for_service(self):
        for server, machine in zip(self.daemons[1:], self.machines[2:], strict=True):
            server.wait_for_log(f" ready on tcp://{machine.address}:", START)

    def start_job(self, words, **env):
        for pattern in "result-*", "checkpoint", "waiting-*":
            for file in self.folder.glob(pattern):
                file.unlink()
        shared = "run --nnodes 2 --master-addr host0"
        return [self.start(node, f"{shared} --node-rank {node} {words}", **env) for node in (0, 1)]

    def wait_for_workers(self):
        until(lambda: len([*self.folder.glob("waiting-*")]) == 2, LIMIT, "the workers wait")

    def read_status(self):
        query = self.start(2, f"status --json --timeout {START} --coordinator {self.address}")
        assert query.wait() == 0, query.tail
        return json.loads(query.out)

    def finish_job(self, nodes, ranks=2, first_step=0):
        """Check that the job ends with the weights of one process, and leaves the service."""
        for node in nodes:
            assert node.wait() == 0, node.tail
        model = torchrun_worker.make_model()
        for step in range(torchrun_worker.STEPS):
            torchrun_worker.take_step(model, step)
        weights = pytest.approx(model.weight.flatten().tolist(), abs=1e-6)
        results = [json.loads(file.read_text()) for file in self.folder.glob("result-*")]
        assert results == [["gradsum", first_step, weights]] * ranks
        assert all(daemon.running for daemon in self.daemons)


@pytest.fixture
def processes(tmp_path):
    generate(tmp_path / "keys")
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    with closing(Daemons(tmp_path, PYTHONPATH=path, OMP_NUM_THREADS="1")) as daemons:
        yield daemons


@pytest.fixture
def site(tmp_path, processes):
    with ExitStack() as stack:
        try:
            machines = stack.enter_context(emulate_machines(tmp_path, 4))
        except Unavailable as why:
            pytest.skip(str(why))
        stack.callback(processes.close)
        yield Site(machines, processes)


@netns
@pytest.mark.parametrize(
    ("machine", "address", "has_second_job"),
    [
        (0, "host0:7700", False),
        pytest.param(0, "10.83.0.1:7700", True, marks=long),
        pytest.param(1, "10.83.0.2:7700", True, marks=long),
        pytest.param(2, "host2:7700", True, marks=long),
    ],
)
def test_the_cpu_machines_sum_wherever_the_coordinator_runs(site, machine, address, has_second_job):
    site.start_service(machine, address)
    site.wait_for_service()
    nodes = site.start_job(f"--coordinator {address} {SCRIPT} pause", GRADSUM_ONE_HOP="0")
    site.wait_for_workers()

    def count_bytes():
        counts = {machine.name: 0 for machine in site.machines}
        for server in site.read_status()["servers"]:
            counts[server["host"]] += server["info"].get("bytes_in_plain", 0)
        return counts

    two_steps = 2 * 2 * 8 * 4  # of two ranks, with eight parameters of four bytes
    until(lambda: sum(count_bytes().values()) >= two_steps, LIMIT, "the servers report")
    counts = count_bytes()
    assert counts["host2"] + counts["host3"] == sum(counts.values()) == two_steps, counts
    (site.folder / "resume").touch()
    site.finish_job(nodes)
    if not has_second_job:
        return

    nodes = site.start_job(f"--max-restarts 1 {SCRIPT} crash", GRADSUM_COORDINATOR=address)
    site.finish_job(nodes, first_step=2)
    counts = site.read_status()["service"]["finished_counts"]
    assert counts == {"done": 2, "failed": 1, "stopped": 0}


@netns
@long
@pytest.mark.parametrize("machine", [1, 2])
def test_the_service_may_start_just_after_machines_with_relays(site, machine):
    address = f"host{machine}:7700"
    nodes = site.start_job(f"--coordinator {address} --nproc-per-node 2 {SCRIPT}")
    time.sleep(1)
    site.start_service(machine, address, workers=4)
    site.finish_job(nodes, ranks=4)
    assert site.read_status()["service"]["finished_counts"]["done"] == 1


@netns
@long
def test_the_service_outlives_launchers_that_fail_or_are_signaled(site):
    site.start_service(0, "host0:7700")
    site.wait_for_service()
    for node in site.start_job("--coordinator host0:7700 --no-python false"):
        assert node.wait() == 1, node.tail
    for number in signal.SIGTERM, signal.SIGKILL:
        nodes = site.start_job(f"--coordinator host0:7700 {SCRIPT} pause")
        site.wait_for_workers()
        for node in nodes:
            node.send_signal(number)
        assert all(node.wait() for node in nodes)
        until(lambda: not site.processes.find_pids("torchrun"), LIMIT, "workers and keepers exit")
    launch = "launch --serve --override-backend --coordinator host0:7700 --nnodes 2"
    nodes = [site.start(n, f"{launch} --node-rank {n} -- python {SCRIPT}") for n in (0, 1)]
    site.finish_job(nodes)


@netns
@long
def test_no_job_uses_the_coordinator_of_another_launcher(site):
    nodes = site.start_job(f"--coordinator host0:7700 {WAIT}")
    site.wait_for_workers()
    for command in "run", "launch --serve":
        other = site.start(0, f"{command} --coordinator host0:7700 --no-python touch started")
        assert other.wait() == 5 and "the coordinator of another launcher" in other.err
    other = site.start(2, "run --coordinator host0:7700 --no-python true")  # only warns, as in 0.7
    assert other.wait() == 0 and "the coordinator of another launcher" in other.err
    late = site.start(0, "coordinator --bind host0:7700 --workers 2 --servers 1")
    assert late.wait() == 5 and "start this one first" in late.err, late.tail
    assert all(node.running for node in nodes) and not (site.folder / "started").exists()


@netns
@long
def test_the_name_of_the_coordinators_machine_may_mean_loopback_there(site):
    hosts = site.folder / "debian-hosts"
    hosts.write_text((site.folder / "hosts").read_text().replace("10.83.0.2 ", "127.0.1.1 "))
    site.machines[1].mount_file(hosts, "/etc/hosts")
    site.machines[1].run_ip("route add default dev eth0")
    site.start_service(1, "host1:7700")
    site.wait_for_service()
    site.finish_job(site.start_job(f"--coordinator host1:7700 {SCRIPT}"))


@pytest.mark.parametrize("options", [("--workers", "1"), ("--jobs", "2")])
def test_a_coordinator_declares_to_a_workers_key_that_it_is_separate(processes, tmp_path, options):
    processes.start_coordinator("--keys", "keys", "--servers", "1", *options)
    candidates = [parse_address(processes.address)]
    settings = load({"keys": str(tmp_path / "keys"), "suspect": 9.0}, {})
    assert separate_service.find_coordinator(settings, candidates) == processes.address
    assert not separate_service.is_of_other_launcher(settings, processes.address)
    generate(tmp_path / "other")
    settings = load({"keys": str(tmp_path / "other"), "suspect": 9.0}, {})
    with pytest.raises(AddressUnavailable, match=r"the port is in use; .*key"):
        separate_service.find_coordinator(settings, candidates)


def test_a_coordinator_declares_that_a_launcher_has_started_it(processes):
    processes.start_coordinator("--workers", "1", "--servers", "1", GRADSUM_LAUNCHER="other")
    settings = load({"suspect": 9.0}, {})
    with pytest.raises(AddressUnavailable, match="coordinator of another launcher"):
        separate_service.find_coordinator(settings, [parse_address(processes.address)])
    assert separate_service.is_of_other_launcher(settings, processes.address)


def test_a_name_that_means_loopback_also_stands_for_the_machines_address(monkeypatch):
    monkeypatch.setattr(addresses, "look_up", lambda _: "127.0.1.1")
    local = Address("127.0.1.1", 7)
    found = separate_service.list_own_addresses("node0:7", "10.0.0.1")
    assert found == [local, Address("10.0.0.1", 7)]
    assert separate_service.list_own_addresses("127.0.1.1:7", "10.0.0.1") == [local]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, network.Choice(("10.0.0.11",))),
        ({"keys": None, "insecure": True}, None),
        ({"advertise": "10.0.0.12"}, None),
        ({"coordinator": "localhost:1"}, None),
    ],
)
def test_only_keys_lead_a_server_to_its_route(monkeypatch, tmp_path, flags, expected):
    monkeypatch.setattr(addresses, "find_source", lambda _: "10.0.0.11")
    monkeypatch.setattr(network, "read_selections", lambda *_: [])
    settings = load({"coordinator": "10.0.0.1:1", "keys": str(tmp_path)} | flags, {})
    assert network.choose_for_spare(settings, {}, 1) == expected
