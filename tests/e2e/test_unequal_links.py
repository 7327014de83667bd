"""F8 on shaped links, with keys: a slow spare has no share until its link recovers."""

import json
import os
import sys
from contextlib import ExitStack, closing

import pytest

from benchmarks.harness.links import Lab, Unavailable, burst
from gradsum.proto.transport.keys import generate
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until

pytestmark = [pytest.mark.netns, pytest.mark.long]

MBIT = 160.0
ENVIRONMENT = {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")])}


def test_a_slow_spare_gets_its_share_once_it_has_recovered(tmp_path):
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab("abcx", MBIT))
        except Unavailable as why:
            pytest.skip(str(why))
        generate(tmp_path / "keys")
        address = f"{lab.address('a')}:7700"
        settings = {"GRADSUM_KEYS": str(tmp_path / "keys"), "GRADSUM_COORDINATOR": address}
        processes = stack.enter_context(closing(Daemons(tmp_path, **ENVIRONMENT, **settings)))

        def start(node, *words, **env):
            command = lab.command(node, [sys.executable, "-m", *map(str, words)])
            return processes.spawn(command, **env)

        def limit_spare(mbit):
            bucket = f"tbf rate {mbit}mbit burst {burst(mbit)} latency 10ms"
            lab.space("x").run_script(f"tc qdisc change dev eth0 root {bucket}")

        def describe_spare():
            status = start("a", "gradsum", "status", "--json")
            assert status.wait(START) == 0, status.tail
            machines = json.loads(status.out)["shares"]["machines"]
            return next(machine for machine in machines if machine["host"] == "x")

        limit_spare(MBIT / 20)  # only what it sends
        sizes = "--workers", 3, "--servers", 4
        coordinator = start("a", "gradsum", "coordinator", "--bind", address, *sizes)
        for node in lab.nodes:
            start(node, "gradsum", "server", "--bind", lab.address(node))
        script = "tests.e2e.unequal_worker", tmp_path / "stop"
        workers = [
            start(node, *script, RANK=str(rank), WORLD_SIZE="3") for rank, node in enumerate("abc")
        ]
        coordinator.wait_for_log("plan version 1 is active", START)
        spare = describe_spare()
        assert (spare["share"], spare["limit"]) == (0, "link")
        assert spare["rate"] == pytest.approx(MBIT / 20 * 1e6 / 8, rel=0.5)
        limit_spare(MBIT)
        until(lambda: describe_spare()["share"] > 0.3, START)
        (tmp_path / "stop").touch()
        for worker in workers:
            assert worker.wait(START) == 0, worker.tail
