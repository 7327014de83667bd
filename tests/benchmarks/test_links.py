"""The emulated network: its rates, and its removal."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.commands import run
from benchmarks.harness.links import Lab, Unavailable, burst, require
from benchmarks.harness.namespaces import Namespace
from benchmarks.harness.spec import Network
from tests.benchmarks.streams import run_streams
from tests.support import ROOT
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

pytestmark = pytest.mark.netns

KNOCK = """
import socket, sys, timeit
knock = lambda: socket.socket().connect_ex((sys.argv[1], 1))
print(min(timeit.repeat(knock, number=1, repeat=25)))
"""
"""Prints the shortest time in which a node of the lab refuses a connection."""

OWNER = """
import os, time
from benchmarks.harness.links import Lab
with Lab(["a", "b"], 200.0, latency=float(os.path.exists("/dev/net/tun"))):
    if fork := os.fork():
        print(fork, flush=True)
    time.sleep(600)
"""
"""Builds a lab, and prints the ID of a fork that has inherited its pipes."""


@pytest.fixture(autouse=True)
def possible() -> Iterator[None]:
    try:
        require()
        Namespace("probe").close()
    except Unavailable as why:
        pytest.skip(str(why))
    yield


@pytest.fixture
def left_over():
    """A function that lists what is new on the host and could keep a part of a lab."""

    def list_resources():
        found = {*psutil.Process().children(), *socket.if_nameindex()}
        found.update(re.findall(r"net:\[\d+\]", Path("/proc/self/mountinfo").read_text()))
        return found

    before = list_resources()
    return lambda: list(list_resources() - before)


def has_exited(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def read_bucket(space, device):
    (bucket,) = json.loads(space.run_script(f"tc -json -stats qdisc show dev {device}"))
    return bucket


def test_links_are_shaped_in_both_directions_and_a_lab_leaves_nothing(left_over) -> None:
    with Lab(["a", "b", "c"], 200.0) as lab:
        streams = run_streams(lab, [("a", "b"), ("b", "a")], 0.6)
        for number, (sent, received) in enumerate((streams, streams[::-1])):
            up = read_bucket(lab.space(lab.nodes[number]), "eth0")
            down = read_bucket(lab.switch, f"n{number}")
            for bucket, stream in (up, sent), (down, received):
                assert (bucket["kind"], bucket["options"]["rate"]) == ("tbf", 200e6 / 8)
                assert bucket["bytes"] >= stream.nbytes > 0
        shown = run(*lab.command("c", ["hostname"]))
        assert shown.strip() == "c" and run("hostname").strip() != "c"
    assert left_over() == []


def test_the_token_buckets_of_both_ends_can_be_small() -> None:
    size = 256 << 10
    cases = {
        Network(burst=size): [size, burst(10_000)],
        Network(burst=size, switch_burst=size): [size, size],
    }
    for network, expected in cases.items():
        with Lab(["a"], 10_000.0, network=network) as lab:
            buckets = read_bucket(lab.space("a"), "eth0"), read_bucket(lab.switch, "n0")
            sizes = [bucket["options"]["burst"] for bucket in buckets]
            assert sizes == pytest.approx(expected, rel=0.02)


def test_a_changed_rate_also_limits_what_one_of_several_nodes_receives() -> None:
    with Lab(["a", "b", "c"], 200.0) as lab:
        lab.change_rate(16)
        for number, node in enumerate(lab.nodes):
            for space, device in (lab.space(node), "eth0"), (lab.switch, f"n{number}"):
                assert read_bucket(space, device)["options"]["rate"] == 16e6 / 8


def test_only_traffic_between_sites_crosses_their_links(left_over) -> None:
    network = Network(rates=(("b", 300),), sites=2, site_mbit=100)
    with Lab(["a", "b", "c"], 400.0, network=network, sites={"a": 0, "b": 0, "c": 1}) as lab:
        ends = "n0", "n1", "u0", "v1"
        rates = [read_bucket(lab.switch, end)["options"]["rate"] for end in ends]
        assert rates == [400e6 / 8, 300e6 / 8, 100e6 / 8, 100e6 / 8]
        assert read_bucket(lab.space("b"), "eth0")["options"]["rate"] == 300e6 / 8
        (near,) = run_streams(lab, [("a", "b")], 0.3)
        assert read_bucket(lab.switch, "u0")["bytes"] < near.nbytes / 10
        (far,) = run_streams(lab, [("a", "c")], 0.3)
        assert all(read_bucket(lab.switch, end)["bytes"] >= far.nbytes > 0 for end in ("u0", "v1"))
    assert left_over() == []


@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="needs TAP interfaces")
@pytest.mark.parametrize(
    "options",
    [
        {"latency": 15.0},
        {"network": Network(sites=2, site_mbit=200, site_round_trip=60), "sites": {"a": 0, "b": 1}},
    ],
    ids=["links", "sites"],
)
def test_a_delayed_link_has_its_round_trip(options, left_over) -> None:
    with Lab(["a", "b"], 200.0, **options) as lab:
        shown = run(*lab.command("a", [sys.executable, "-c", KNOCK, lab.address("b")]))
        assert 0.06 <= float(shown) < 0.12
        assert run_streams(lab, [("a", "b")], 0.5)[0].nbytes > 100_000
    assert left_over() == []


@pytest.mark.skipif(not shutil.which("nft"), reason="needs nft")
def test_a_lossy_link_drops_packets() -> None:
    # Datagrams, because TCP's backoff leaves a stream without a deadline at this loss.
    send = (
        "import socket, sys\n"
        "udp = socket.socket(type=socket.SOCK_DGRAM)\n"
        "for _ in range(2000): udp.sendto(b'x', (sys.argv[1], 9))"
    )
    with Lab(["a", "b"], 200.0, network=Network(loss=0.1)) as lab:
        run(*lab.command("a", [sys.executable, "-c", send, lab.address("b")]))
        rules = run(*lab.command("b", ["nft", "list", "ruleset"]))
    (dropped,) = re.findall(r"counter packets (\d+)", rules)
    assert 100 < int(dropped) < 300


@pytest.mark.fresh
def test_the_namespaces_of_a_killed_run_are_removed(tmp_path, left_over) -> None:
    with closing(Processes(tmp_path, PYTHONPATH=f"{ROOT / 'src'}:{ROOT}")) as processes:
        processes.logs_to_files = True
        owner = processes.spawn([sys.executable, "-c", OWNER])
        until(lambda: owner.out.endswith("\n"), LIMIT, lambda: owner.tail)
        fork = psutil.Process(int(owner.out))
        try:
            helpers = set(psutil.Process(owner.pid).children()) - {fork}
            assert len(helpers) >= 3
            os.kill(owner.pid, signal.SIGKILL)
            until(lambda: all(map(has_exited, helpers)), LIMIT, "the end of holders and wires")
            assert not has_exited(fork)
        finally:
            fork.kill()
            until(lambda: has_exited(fork), LIMIT, "the end of the fork")
    assert left_over() == []


def test_a_machine_outlasts_the_kill_of_its_processes() -> None:
    with Lab(["a", "b"], 200.0) as lab:
        space = lab.space("a")
        with subprocess.Popen(space.command(["cat"]), stdin=subprocess.PIPE) as process:
            until(space.list_processes, LIMIT, "the start of the process")
            assert lab.space("b").list_processes() == []
            assert space.signal_processes(signal.SIGKILL) == [process.pid]
            assert process.wait(LIMIT) == -signal.SIGKILL
        assert space.run_script("hostname") == "a\n"


def test_a_command_keeps_its_directory_and_sees_its_own_interfaces(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with Lab(["a"], 200.0) as lab:
        lab.space("a").run_ip("link add name own type bridge")
        script = "pwd -P; hostname; ls -d /sys/class/net/own"
        shown = run(*lab.command("a", ["sh", "-ec", script], "other"))
        assert shown.splitlines() == [str(tmp_path), "other", "/sys/class/net/own"]
        assert run(*lab.command("a", ["hostname"])) == "a\n"


def test_a_bucket_holds_two_ticks_of_traffic() -> None:
    assert burst(10) == 128 << 10 and burst(500) == 500_000
