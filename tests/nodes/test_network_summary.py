"""A real job over TCP reports the bytes of its gradients, and those that they took."""

import os
import re
from contextlib import closing

import pytest

from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.processes import LIMIT, Processes

SCRIPT = """
import time, torch, torch.distributed as dist, gradsum
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
weight = torch.zeros(1 << 18, requires_grad=True)
optimizer = torch.optim.SGD([weight], lr=0.1)
began = time.monotonic()
gradsum.get_pushpull_speed()
first = time.monotonic()
for _ in range(4):
    weight.grad = torch.randn(1 << 18).bfloat16().float()
    dist.all_reduce(weight.grad)
    dist.all_gather([torch.empty(1 << 17) for _ in range(2)], torch.zeros(1 << 17))
    optimizer.step()
last = time.monotonic()
pushed = gradsum.get_pushpull_speed()[1] * 1e6 / (4 << 20)
assert pushed * (last - first) <= 1.01 and pushed * (time.monotonic() - began) >= 0.99
dist.destroy_process_group()
"""
LINE = (
    r"bytes: the job's (\S+) MiB of gradients took (\S+) MiB on the network \((\d+)%\), "
    r"and (\S+) MiB of sums took (\S+) MiB \((\d+)%\)"
)
BITS = 11.4, 15.5  # for each float32 that holds a bfloat16 value, and for a sum of two


def test_the_summary_counts_plain_bytes_and_those_on_the_link(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    env = {"GRADSUM_TRANSPORT": "tcp", "OMP_NUM_THREADS": "1"}
    with closing(Processes(tmp_path, PYTHONPATH=path, **env)) as machines:
        words = f"run --nproc-per-node 2 --master-port {find_lasting_port()} train.py"
        code, _, err = machines.gradsum(*words.split()).finish(LIMIT)
    assert code == 0 and "traffic: 50% of" in err, err
    found = re.search(LINE, err)
    assert found, err
    expected = [value for n in BITS for value in (8, 8 * n / 32, 100 * n / 32)]
    assert [*map(float, found.groups())] == pytest.approx(expected, rel=0.1), err
    assert (float(found[1]), float(found[4])) == pytest.approx((8, 8), abs=0.01)
