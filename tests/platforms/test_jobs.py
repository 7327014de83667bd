"""One job of each launcher on the Python that runs this. ``make test-python`` uses the newest."""

import subprocess
import sys

import pytest

from gradsum.proto.transport.keys import generate
from tests.support.processes import LIMIT

pytestmark = pytest.mark.fresh

DDP = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader

if __name__ == "__main__":
    dist.init_process_group("gloo")
    model = torch.nn.Linear(100_000, 1, bias=False)
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    data = torch.full((4, 100_000), dist.get_rank() + 1.0)
    for batch in DataLoader(data, num_workers=1):
        ddp(batch).sum().backward()
    import gradsum
    print(f"gradient {model.weight.grad.unique().tolist()} of {gradsum.size()}\\n", end="")
    dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    "launcher",
    [
        "run --standalone --verify",
        "launch --standalone --override-backend --preload json --max-restarts 1",
    ],
)
def test_plain_ddp_with_a_loader_trains_with_keys(launcher, tmp_path):
    (tmp_path / "train.py").write_text(DDP)
    generate(tmp_path / "keys")
    options = f"{launcher} --keys keys --nproc-per-node 2 train.py".split()
    words = [sys.executable, "-m", "gradsum", *options]
    ran = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=3 * LIMIT)
    assert (ran.returncode, ran.stdout.count("gradient [6.0] of 2")) == (0, 2), ran.stderr
    assert "Traceback" not in ran.stderr
