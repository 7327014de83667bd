"""Under ``gradsum run``, a call fails after the timeout that the script has lowered."""

import sys
from contextlib import closing

import pytest

from tests.nodes.rented import rent
from tests.support.daemons import START, Daemons
from tests.support.polling import until

SCRIPT = """
import sys, time, torch, torch.distributed as dist
from datetime import timedelta
from torch.distributed.distributed_c10d import _set_pg_timeout
dist.init_process_group("gloo", timeout=timedelta(hours=1))
group = dist.new_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8), process_group=group)
def step():
    if sys.argv[1] == "gather":
        whole = torch.empty(dist.get_world_size() << 18)
        dist.all_gather_into_tensor(whole, torch.ones(1 << 18), group)
    else:
        model(torch.ones(8)).sum().backward()
for _ in range(3):
    step()
dist.barrier()
_set_pg_timeout(timedelta(seconds=2), group)
if dist.get_rank() != 1:
    try:
        step()
    except RuntimeError as error:
        print("noticed", error, flush=True)
time.sleep(600)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "options, call",
    [("--local relay", "step"), ("--local group", "step"), ("--collectives all", "gather")],
)
def test_every_rank_notices_one_that_hangs(tmp_path, options, call):
    (tmp_path / "train.py").write_text(SCRIPT)
    with rent(tmp_path) as net:
        command = f"run {options} --nnodes 2 --nproc-per-node 2 --master-addr {net.private(0)}"
        nodes = [net.start(n, f"{command} --node-rank {n} train.py {call}") for n in (0, 1)]
        until(lambda: sum(node.out.count("noticed") for node in nodes) == 3, 300, "three errors")


LATE = """
import os, time, torch, torch.distributed as dist, gradsum, gradsum.torch
gradsum.init(stall_warning=2, stall_timeout=5)
rank = gradsum.rank()
time.sleep(9 * rank)
dist.init_process_group("gradsum", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
dist.all_reduce(total := torch.ones(1))
print("sum", total.item())
"""


@pytest.mark.long
def test_a_lowered_stall_timeout_does_not_limit_the_wait_for_a_late_rank_to_connect(tmp_path):
    (tmp_path / "train.py").write_text(LATE)
    with closing(Daemons(tmp_path, GLOO_SOCKET_IFNAME="lo")) as job:
        words = "launch --standalone --nproc-per-node 2 --"
        launcher = job.gradsum(*words.split(), sys.executable, "train.py")
        assert launcher.wait(2 * START) == 0, launcher.tail
        assert launcher.out.count("sum 2.0") == 2
