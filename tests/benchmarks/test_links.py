"""The emulated network: its rates, and its removal."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.links import PREFIX, Lab, Unavailable, burst, remove_dead, require, run
from benchmarks.harness.spec import Network
from tests.benchmarks.streams import run_streams

pytestmark = [pytest.mark.alone, pytest.mark.netns]

KNOCK = """
import socket, sys, timeit
knock = lambda: socket.socket().connect_ex((sys.argv[1], 1))
print(min(timeit.repeat(knock, number=1, repeat=10)))
"""
"""Prints the shortest time in which a node of the lab refuses a connection."""


@pytest.fixture(autouse=True)
def possible() -> Iterator[None]:
    try:
        require()
        run("ip", "netns", "add", f"{PREFIX}{os.getpid()}-try")
        run("ip", "netns", "delete", f"{PREFIX}{os.getpid()}-try")
    except Unavailable as why:
        pytest.skip(str(why))
    yield


def left_over() -> list[str]:
    mine = f"{PREFIX}{os.getpid()}"
    shown = run("ip", "netns", "list") + run("ip", "-o", "link", "show")
    return [line for line in shown.splitlines() if mine in line]


def read_bucket(device, *options):
    (bucket,) = json.loads(run("tc", *options, "-json", "-stats", "qdisc", "show", "dev", device))
    return bucket


def test_links_are_shaped_in_both_directions_and_a_lab_leaves_nothing() -> None:
    with Lab(["a", "b", "c"], 200.0) as lab:
        streams = run_streams(lab, [("a", "b"), ("b", "a")], 0.6)
        for number, (sent, received) in enumerate((streams, streams[::-1])):
            up = read_bucket("eth0", "-n", lab.space(lab.nodes[number]))
            down = read_bucket(f"{PREFIX}{os.getpid()}n{number}")
            for bucket, stream in (up, sent), (down, received):
                assert (bucket["kind"], bucket["options"]["rate"]) == ("tbf", 200e6 / 8)
                assert bucket["bytes"] >= stream.nbytes > 0
        shown = run(*lab.command("c", ["hostname"]))
        assert shown.strip() == "c" and run("hostname").strip() != "c"
    assert left_over() == []


def test_only_traffic_between_sites_crosses_their_links() -> None:
    network = Network(rates=(("b", 300),), sites=2, site_mbit=100)
    tag = f"{PREFIX}{os.getpid()}"
    with Lab(["a", "b", "c"], 400.0, network=network, sites={"a": 0, "b": 0, "c": 1}) as lab:
        rates = [read_bucket(f"{tag}{end}")["options"]["rate"] for end in ("n0", "n1", "u0", "v1")]
        assert rates == [400e6 / 8, 300e6 / 8, 100e6 / 8, 100e6 / 8]
        assert read_bucket("eth0", "-n", lab.space("b"))["options"]["rate"] == 300e6 / 8
        (near,) = run_streams(lab, [("a", "b")], 0.3)
        assert read_bucket(f"{tag}u0")["bytes"] < near.nbytes / 10
        (far,) = run_streams(lab, [("a", "c")], 0.3)
        assert all(read_bucket(f"{tag}{end}")["bytes"] >= far.nbytes > 0 for end in ("u0", "v1"))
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
def test_a_delayed_link_has_its_round_trip(options) -> None:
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


def test_the_namespaces_of_a_killed_run_are_removed() -> None:
    dead = f"{PREFIX}{2**22 + 1}"  # beyond the highest process id
    run("ip", "netns", "add", f"{dead}-x")
    run("ip", "link", "add", f"{dead}b", "type", "bridge")
    assert not Path("/proc", dead.removeprefix(PREFIX)).exists()
    assert dead in remove_dead()
    assert dead not in run("ip", "netns", "list") + run("ip", "-o", "link", "show")


def test_a_bucket_holds_two_ticks_of_traffic() -> None:
    assert burst(10) == 128 << 10 and burst(500) == 500_000
