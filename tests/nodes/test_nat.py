"""Two sites behind NAT, and servers behind a port mapping, with keys."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.links import Lab, Unavailable
from gradsum.deploy.inspect.status import describe
from gradsum.proto.transport.keys import generate
from tests.nodes.routers import MAPPING_SECONDS, PRIVATE, Router
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until
from tests.support.processes import Process

pytestmark = pytest.mark.netns

SERVER_PORTS = range(17710, 17718)  # as the sites see them
DATA_PORTS = SERVER_PORTS[::2]
RECOVERY = 20.0  # seconds; TCP by itself would retransmit for a quarter of an hour


@pytest.fixture
def network() -> Iterator[tuple[Lab, Router, list[Router]]]:
    """The lab, the servers' router, and the sites' routers: one resets and one drops."""
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab(["public", "gateway", "resets", "drops"], 2000.0))
        except Unavailable as why:
            pytest.skip(f"cannot create network namespaces: {why}")
        try:
            gateway = Router(lab, "gateway", resets=True)
            sites = [Router(lab, "resets", resets=True), Router(lab, "drops", resets=False)]
        except Unavailable as why:
            pytest.skip(str(why))
        gateway.map_ports(range(7710, 7722), 10_000)
        yield lab, gateway, sites


@pytest.fixture
def daemons(network: object, tmp_path: Path) -> Iterator[Daemons]:
    generate(tmp_path / "keys")
    path = os.pathsep.join([str(ROOT), str(ROOT / "src")])
    started = Daemons(tmp_path, GRADSUM_KEYS=str(tmp_path / "keys"), PYTHONPATH=path)
    yield started
    started.close(15.0)
    started.kill()


@pytest.mark.parametrize("local", ["relay", pytest.param("off", marks=pytest.mark.long)])
def test_a_job_outlasts_idle_and_expired_mappings(
    network: tuple[Lab, Router, list[Router]], daemons: Daemons, tmp_path: Path, local: str
) -> None:
    lab, gateway, sites = network
    address = f"{lab.address('public')}:7700"

    def start(machine: str, command: str) -> Process:
        words = lab.command(machine, [sys.executable, "-m", "gradsum", *command.split()])
        return daemons.spawn(words, name=command.split()[0], GRADSUM_COORDINATOR=address)

    coordinator = start("public", f"coordinator --bind {address} --workers 4 --servers 2")
    until(lambda: " ready on " in coordinator.out, START, lambda: coordinator.tail)
    mapped = f"--bind {PRIVATE} --advertise {gateway.address}"
    start(
        gateway.machine, f"server --shards 2 --jobs 2 {mapped}:17710-17717 --port-range 7710-7717"
    )
    start(gateway.machine, f"table-server {mapped}:17720 --port-range 7720-7721")
    launch = f"--nnodes 2 --nproc-per-node 2 --local {local} -m tests.nodes.nat_worker"
    launchers = [
        start(site.machine, f"launch --node-rank {number} {launch}")
        for number, site in enumerate(sites)
    ]

    def read_logs() -> str:
        return "\n".join(process.tail for process in (coordinator, *launchers))

    def make_step(step: int, limit: float) -> None:
        def is_done() -> bool:
            assert all(launcher.running for launcher in launchers), read_logs()
            return len(list(tmp_path.glob(f"done-{step}-*"))) == 4

        (tmp_path / f"start-{step}").touch()
        print(f"step {step} took {until(is_done, limit, read_logs):.1f} s")

    make_step(1, 2 * START)
    before = [site.list_connections(DATA_PORTS) for site in sites]
    assert [len({server for _, server in site}) for site in before] == [2, 2]

    time.sleep(MAPPING_SECONDS + 2)
    make_step(2, RECOVERY)
    assert [site.list_connections(DATA_PORTS) for site in sites] == before, "probes keep mappings"

    for step, ports in (3, DATA_PORTS), (4, SERVER_PORTS):
        before = [site.list_connections(ports) for site in sites]
        for site in sites:
            site.mute(ports)
        time.sleep(MAPPING_SECONDS + 0.2)
        for site in sites:
            site.unmute()
        make_step(step, RECOVERY)
        for site, expired in zip(sites, before, strict=True):
            assert expired and not site.list_connections(ports) & expired

    query = start(sites[1].machine, "status --json --timeout 30")
    assert query.wait() == 0, query.tail
    status = json.loads(query.out)
    assert not any(status["evicted"].values()), read_logs()
    assert [member["state"] for member in status["members"]] == ["here"] * 4
    rows = [line.split()[:4] for line in describe(status)]
    assert ["1", sites[1].machine, "2-3", "here"] in rows, "the node is listed"
    relayed = sorted(relay["ranks"] for relay in status["relays"])
    assert relayed == ([[0, 1], [2, 3]] if local == "relay" else [])
    (tmp_path / "end").touch()
    assert [launcher.wait() for launcher in launchers] == [0, 0], read_logs()
