"""The summary of ``gradsum run`` counts the steps of all models, process groups and restarts."""

import re

from gradsum.proto.transport.ports import find_lasting_port
from tests.support.processes import Processes
from tests.support.unmodified import PATH

LIMIT = 400
SCRIPT = """
import os, time, torch, torch.distributed as dist
from pathlib import Path

def train(steps):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(steps):
        model(torch.randn(2)).sum().backward()
        optimizer.step()
    return optimizer

dist.init_process_group("gloo")
crashed = Path(f"crashed-{dist.get_rank()}")
if not crashed.exists():
    crashed.touch()
    optimizer = train(5)
    if dist.get_rank():  # the other rank dies before this step
        optimizer.step()
    dist.barrier()
    os._exit(1)
for steps in 4, 1, 4, 3:
    train(steps)
dist.destroy_process_group()
dist.init_process_group("gloo")
for steps in 1, 1, 1, 4, 1:
    train(steps)
dist.destroy_process_group()
"""


def test_all_machines_report_the_same_true_counts(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    machines = Processes(tmp_path, PYTHONPATH=PATH, OMP_NUM_THREADS="1")
    words = f"run --nnodes 2 --master-port {find_lasting_port()} --insecure --max-restarts 1"
    try:
        for node in [machines.gradsum(*words.split(), "--node-rank", n, "train.py") for n in "01"]:
            code, _, err = node.finish(LIMIT)
            assert code == 0, err
            assert re.findall(r"steps: (\d+), .*; (\d+) in all", err) == [("20", "26")], err
    finally:
        machines.close()
