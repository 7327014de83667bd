"""Jobs behind firewalls that forget idle connections, or admit none of Gloo."""

from pathlib import Path

import pytest

from tests.nodes.rented import rent
from tests.support.polling import until

WORKER = Path(__file__).with_name("idle_worker.py")
MEMORY = 7  # seconds for which the firewall knows an idle connection
NODES = "--nnodes 2 --master-addr 10.82.0.2 --node-rank"
SERVE = "launch --serve --no-encrypt --coordinator 10.82.0.2:7700"  # torch creates all groups
CONNECT = """
import os, torch.distributed as dist
from gradsum.worker.exchange import gloo, gloo_errors
gloo_errors.LOOK_INTERVAL = 0.5
gloo.connect(dist.FileStore("store", 2), int(os.environ["MACHINE"]), 2, dist.default_pg_timeout)
"""


@pytest.mark.parametrize(
    "command, program, action",
    [
        ("run", "", "reject with tcp reset"),
        pytest.param("run --nproc-per-node 2", "", "drop", marks=pytest.mark.long),
        pytest.param("run --site s{}", "", "reject with tcp reset", marks=pytest.mark.long),
        pytest.param(SERVE, "-- python", "drop", marks=pytest.mark.long),
    ],
)
def test_all_groups_outlast_a_forgetful_firewall(tmp_path, command, program, action):
    with rent(tmp_path) as net:
        net.forget_idle(0, 3600, action)
        script = f"{program} {WORKER} {MEMORY + 2}"
        nodes = [net.start(n, f"{command.format(n)} {NODES} {n} {script}") for n in (0, 1)]
        until((tmp_path / "ready0").exists, 300, "the start")
        net.forget_idle(0, MEMORY, action)
        (tmp_path / "go").touch()
        for node in nodes:
            assert node.wait(120) == 0 and "saved" in node.out, node.err
            assert ("shards: this machine's" in node.err) == command.startswith("run")
            assert "slow:" not in node.err and "exit barrier" not in node.err


@pytest.mark.parametrize(
    "action, words",
    [
        ("reject with tcp reset", "cannot connect to"),
        pytest.param("drop", "gets no answer from", marks=pytest.mark.long),
    ],
)
def test_a_gloo_that_cannot_connect_names_machines_address_and_remedy(tmp_path, action, words):
    (tmp_path / "connect.py").write_text(CONNECT)
    with rent(tmp_path) as net:
        for machine in 0, 1:
            net.refuse_connections(machine, action=action)
        nodes = [net.start(machine, "launch -- python connect.py") for machine in (0, 1)]
        until(lambda: any("need a tunnel" in node.err for node in nodes), 120, "the remedy")
        texts = [f"Gloo on host{n} {words} host{1 - n} at {net.private(1 - n)}:" for n in (0, 1)]
        assert any(text in node.err for text, node in zip(texts, nodes, strict=True))
