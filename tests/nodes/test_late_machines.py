"""``gradsum run`` when one machine's workers outlast torchrun's exit barrier on the other."""

import sys

import pytest

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

IMPATIENT = """
from torch.distributed.elastic.agent.server import SimpleElasticAgent
from gradsum.deploy.cli.entry_point import main
from gradsum.deploy.run import run
SimpleElasticAgent._exit_barrier = lambda self: None
run.LINGER = 0.0
raise SystemExit(main())
"""
SCRIPT = """
import os, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(total := torch.tensor(dist.get_rank() + 1.0))
while dist.get_rank() == int(sys.argv[1]) and not os.path.exists("go"):
    time.sleep(0.05)
open(f"sum-{dist.get_rank()}-{total:.0f}", "w").close()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("late", [0, pytest.param(1, marks=pytest.mark.long)])
def test_the_daemons_stay_for_the_last_machine(tmp_path, late):
    generate(tmp_path / "keys")
    (tmp_path / "train.py").write_text(SCRIPT)
    words = f"run --nnodes 2 --master-port {find_lasting_port()} --keys keys".split()
    machines = Processes(tmp_path, GLOO_SOCKET_IFNAME="lo")
    command = [sys.executable, "-c", IMPATIENT, *words]
    try:
        nodes = [
            machines.spawn([*command, f"--node-rank={node}", "train.py", str(late)])
            for node in range(2)
        ]
        done = tmp_path / f"sum-{1 - late}-3"
        until(lambda: done.exists() or not nodes[0].running, LIMIT)
        assert not nodes[1 - late].exits_within(10)
        (tmp_path / "go").touch()
        for node in nodes:
            code, _, err = node.finish(LIMIT)
            assert code == 0 and "ERROR" not in err, err
    finally:
        machines.close()
    assert (tmp_path / f"sum-{late}-3").exists()
