"""What ``gradsum run`` tells its user: no false alarm, and only the terms of that command."""

import re
import sys

import pytest

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import forks
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes
from tests.support.unmodified import PATH

GROW = """
import itertools, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer, size = torch.optim.SGD(model.parameters(), lr=0.01), dist.get_world_size()
for step in range(40) if size == 2 else itertools.count():
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    open("training", "w").close()
    time.sleep(0.05 * (size == 1))
dist.barrier()
"""
SPAWN = """
import os, torch, torch.distributed as dist
def main(rank):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
    dist.barrier()
torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
"""
FAIL = """
import torch.distributed as dist
dist.init_process_group("gloo")
raise ValueError("the cause")
"""


@pytest.fixture
def run(tmp_path):
    generate(tmp_path / "keys")
    processes = Processes(tmp_path, PYTHONPATH=PATH, OMP_NUM_THREADS="1")
    words = "run --keys keys {} --no-python"
    yield lambda options, script, **env: processes.gradsum(
        *words.format(options).split(), sys.executable, "-c", script, **env
    )
    processes.close()


def test_a_new_machine_raises_no_alarm_and_gets_the_verdict(run, tmp_path):
    options = f"--nnodes 1:2 --rdzv-backend c10d --rdzv-endpoint localhost:{find_lasting_port()}"
    options += " --rdzv-conf last_call_timeout=6 --compare --verbose"
    first = run(options, GROW, **forks.WITHOUT_STAND_INS)  # it announces its workers' PIDs
    until((tmp_path / "training").exists, 3 * LIMIT)
    verdicts = set()
    for node in run(options, GROW), first:
        code, out, err = node.finish(3 * LIMIT)
        assert code == 0 and not re.search(r" ERROR |job .* failed|WARNING.* ended", out + err), err
        verdicts.update(re.findall(r"gradsum run: compare: (step time.*Continuing with.*)", err))
        assert re.search(r"gradsum run: compare: .*\n.*traffic: .*, since --compare", err), err
    assert len(verdicts) == 1 and "is over: stopped, its launcher restarts" in out + err


def test_ranks_from_spawn_get_the_remedy_at_once_and_at_the_end(run):
    code, _, err = run("--standalone", SPAWN).finish(3 * LIMIT)
    assert code == 0 and "gradsum run leaves a 'gloo' process group alone" in err, err
    assert "--override-backend" not in err and "it needs a script" not in err
    assert err.endswith("let gradsum run start them with --nproc-per-node\n"), err
    assert err.count('see "Keep your launcher" in docs/reference/launchers.md') >= 2, err


def test_torchruns_report_precedes_the_summary(run):
    code, _, err = run("--standalone", FAIL).finish(3 * LIMIT)
    assert code == 1 and "waiting for worker" not in err, err
    assert err.index("the cause") < err.index("Root Cause") < err.index("gradsum run: steps:")
