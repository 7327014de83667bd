"""Jobs with sites, on machines that are network namespaces, with keys."""

import json
import os
import signal
import socket
import struct
import sys
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import psutil
import pytest
import torch

from benchmarks.harness.links import Lab, Unavailable
from gradsum.proto.transport.keys import generate
from tests.nodes import sites_worker, torchrun_worker
from tests.support import ROOT
from tests.support.daemons import Daemons
from tests.support.polling import until
from tests.support.processes import LIMIT

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(6 * LIMIT),
]
long = pytest.mark.long
SITES = {"a": "east", "b": "east", "c": "east", "d": "west"}
ETH_P_ALL, SO_RCVBUFFORCE = 3, 33


class Cluster:
    """The machines of SITES. The coordinator runs on a."""

    def __init__(self, lab, processes, folder):
        self.lab, self.processes, self.folder = lab, processes, folder
        self.coordinator = f"--coordinator {lab.address('a')}:7700"
        self.started = []

    def start(self, node, words, **env):
        command = self.lab.command(node, [sys.executable, "-m", "gradsum", *words.split()])
        env = {"GRADSUM_SITE": SITES[node], "SITE": SITES[node]} | env
        self.started.append(self.processes.spawn(command, name=node, **env))
        return self.started[-1]

    def read_logs(self):
        return "\n".join(f"== {each.name}\n{each.tail}" for each in self.started)

    def wait(self, condition, *running):
        def has_happened():
            assert all(each.running for each in running), self.read_logs()
            return condition()

        return until(has_happened, 2 * LIMIT, self.read_logs)

    def lose(self, node):
        """Cut a machine off, and kill its processes."""
        self.lab.set_connected(node, False)
        self.lab.space(node).signal_processes(signal.SIGKILL)

    def separate(self, node, other):
        for one, two in (node, other), (other, node):
            self.lab.space(one).run_ip(f"route add blackhole {self.lab.address(two)}")

    @contextmanager
    def find_in_packets(self, node, *values):
        """Yield a set that gets each value that crosses a machine's link four times in a row."""
        links = json.loads(self.lab.space(node).run_script("ip -j link show eth0"))
        switch = self.lab.switch
        port = switch.run_function(lambda: socket.if_indextoname(links[0]["link_index"]))
        found, is_over = set(), threading.Event()

        def read():
            while not is_over.is_set():
                with suppress(TimeoutError):
                    packet = sniffer.recv(1 << 17)
                    found.update(it for it in values if struct.pack("f", it) * 4 in packet)

        sniffer = switch.run_function(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
        with sniffer:
            sniffer.bind((port, ETH_P_ALL))
            with suppress(PermissionError):
                sniffer.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
            sniffer.settimeout(0.1)
            (reader := threading.Thread(target=read)).start()
            try:
                yield found
            finally:
                is_over.set()
                reader.join()


@pytest.fixture
def cluster(tmp_path):
    generate(tmp_path / "keys")
    env = {
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")]),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "eth0",
        "GRADSUM_KEYS": str(tmp_path / "keys"),
        "GRADSUM_CONDENSE": "0",  # so that only encryption changes the bytes
    }
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab(list(SITES), 2000.0))
        except Unavailable as why:
            pytest.skip(str(why))
        yield Cluster(lab, stack.enter_context(closing(Daemons(tmp_path, **env))), tmp_path)


def start_separate_service(cluster, workers):
    bind = cluster.coordinator.replace("--coordinator", "--bind")
    cluster.start("a", f"coordinator {bind} --workers {workers} --servers 2")
    for node in "ad":
        cluster.start(node, f"server {cluster.coordinator} --bind {cluster.lab.address(node)}")


@pytest.mark.parametrize(
    ("launcher", "ranks", "acts"),
    [
        ("run --port-range 7710-7713", (2, 1, 1, 1), ""),
        pytest.param("run --port-range 7710-7713 --max-restarts 1", (1,) * 4, "crash", marks=long),
        pytest.param("run --local group", (2,) * 4, "", marks=long),
        pytest.param("launch --override-backend --serve --local off", (1,) * 4, "", marks=long),
        pytest.param("launch --override-backend", (1,) * 4, "", marks=long),
    ],
)
def test_one_encrypted_copy_leaves_each_site(cluster, launcher, ranks, acts):
    folder, size = cluster.folder, sum(ranks)
    if launcher == "launch --override-backend":
        start_separate_service(cluster, size)
    words = f"{launcher} {cluster.coordinator} --nnodes 4 --master-addr {cluster.lab.address('a')}"
    script = f"-m {sites_worker.__name__} {acts}"
    with cluster.find_in_packets("b", sites_worker.SECRET, sites_worker.PUBLIC) as readable:
        machines = [
            cluster.start(node, f"{words} --node-rank {n} --nproc-per-node {ranks[n]} {script}")
            for n, node in enumerate(SITES)
        ]
        early = [folder / f"result-{ranks[0] + local}" for local in range(ranks[1])]
        cluster.wait(lambda: all(it.exists() and it.read_text() for it in early), *machines)
        pids = [json.loads(file.read_text())["pid"] for file in early]
        cluster.wait(lambda: not any(map(psutil.pid_exists, pids)))
        assert not machines[1].exits_within(1.0), "its relay shard stays"
        (folder / "go").touch()
        assert [each.wait(2 * LIMIT) for each in machines] == [0] * 4, cluster.read_logs()
    assert readable == {sites_worker.PUBLIC}
    assert acts or "ERROR" not in cluster.read_logs(), cluster.read_logs()

    model = sites_worker.make_model()
    for step in range(sites_worker.STEPS):
        sites_worker.take_step(model, step)
    weights = [torch.load(folder / f"weights-{rank}") for rank in range(size)]
    torch.testing.assert_close(weights[0], model.state_dict(), rtol=0, atol=1e-5)
    torch.testing.assert_close(weights, weights[:1] * size, rtol=0, atol=0)
    copy = 4 * sites_worker.STEPS * sum(each.numel() for each in model.parameters())
    west = json.loads((folder / f"result-{size - 1}").read_text())["bytes"]
    assert all(0.98 < nbytes / copy < 1.1 for nbytes in west), (west, copy)  # 1.5 without sites


@long
def test_a_job_with_one_site_uses_sites_once_torchrun_admits_a_second(cluster):
    def start(node):
        words = f"run --nnodes 2:3 --rdzv-backend c10d --rdzv-endpoint {cluster.lab.address('a')}"
        words += f" --rdzv-conf is_host={int(node == 'a')},last_call_timeout=6"
        words += f" --local-addr {cluster.lab.address(node)} --port-range 7710-7713"
        return cluster.start(node, f"{words} -m tests.nodes.outage_worker")

    def count_listeners(node):
        sockets = cluster.lab.space(node).run_script("ss -Hltn")
        return sockets.count(f"{cluster.lab.address(node)}:771")

    machines = [start("a"), start("b")]
    cluster.wait((cluster.folder / "pid-1").exists, *machines)
    assert "so the job runs as without --site" in cluster.read_logs()
    assert count_listeners("b") == 2  # of its server
    machines.append(start("d"))
    cluster.wait((cluster.folder / "pid-2").exists, *machines)
    assert count_listeners("b") == 4
    (cluster.folder / "stop").touch()
    assert [each.wait(2 * LIMIT) for each in machines] == [0] * 3, cluster.read_logs()
    results = [json.loads(file.read_text()) for file in cluster.folder.glob("result-*")]
    model, steps = torchrun_worker.make_model(), results[0][1]
    for step in range(steps):
        torchrun_worker.take_step(model, step)
    weights = pytest.approx(model.weight.flatten().tolist(), abs=1e-5)
    assert results == [["gradsum", steps, weights]] * 3


def read_steps(folder, node):
    """Return (rank, contributors, weights) by step, for the first worker of a machine."""
    file = folder / f"steps-{node}-0"
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return {step: rest for step, *rest in map(json.loads, lines)}


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=long)])
def test_a_site_loses_admits_and_drains_a_machine(cluster, ranks):
    def wait_for_steps(nodes, *running):
        wanted = [ranks * node + local for node in nodes for local in range(ranks)]

        def has_them():
            last = list(read_steps(cluster.folder, "a").values())[-5:]
            return [contributors for _, contributors, _ in last] == [wanted] * 5

        cluster.wait(has_them, *running)

    words = f"launch --serve {cluster.coordinator} --job j --nproc-per-node {ranks} --lease 5"
    script = "-m tests.nodes.elastic_sites_worker"
    a, b, d = (
        cluster.start(node, f"{words} --min-workers {ranks} --nnodes 3 --node-rank {n} {script}")
        for n, node in enumerate("abd")
    )
    wait_for_steps([0, 1, 2], a, b, d)
    cluster.lose("b")
    c = cluster.start("c", f"{words} --join {script}")
    cluster.wait(lambda: len(read_steps(cluster.folder, "c")) > 5, a, c, d)
    wait_for_steps([0, 1, 2], a, c, d)
    c.terminate()
    assert c.wait(LIMIT) == 128 + signal.SIGTERM, cluster.read_logs()
    wait_for_steps([0, 2], a, d)
    (cluster.folder / "stop").touch()
    assert [a.wait(LIMIT), d.wait(LIMIT)] == [0, 0], cluster.read_logs()

    steps = {node: read_steps(cluster.folder, node) for node in SITES}
    assert list(steps["a"]) == list(steps["d"]) == list(range(len(steps["a"])))
    for node, own in steps.items():
        for step, (rank, contributors, weights) in own.items():
            assert rank in contributors, (node, step)
            if node != "b" or step < max(own):  # the last sums of a lost machine may be redone
                assert [contributors, weights] == steps["a"][step][1:], (node, step)


@pytest.mark.parametrize("launcher", [pytest.param("run", marks=long), "launch --serve"])
@pytest.mark.parametrize("fault", ["unnamed", pytest.param("separated", marks=long)])
def test_every_machine_gets_the_remedy(cluster, launcher, fault):
    nodes = "ab" if fault == "unnamed" else "dbc"
    first = cluster.lab.address(nodes[0])
    if fault == "separated":
        cluster.separate("b", "c")
    words = f"{launcher} --coordinator {first}:7700 --nnodes {len(nodes)} --master-addr {first}"
    machines = [
        cluster.start(
            node,
            f"{words} --node-rank {n} -m tests.nodes.elastic_sites_worker",
            **({"GRADSUM_SITE": ""} if (fault, node) == ("unnamed", "b") else {}),
        )
        for n, node in enumerate(nodes)
    ]
    remedy = "--site NAME" if fault == "unnamed" else "--port-range"
    for machine in machines:  # well before start_timeout
        assert machine.wait(LIMIT) != 0 and remedy in machine.err, cluster.read_logs()
        assert "'east'" in machine.err, machine.tail
