"""A rank that sums a tensor and checks it, until rank 0 finds the file that is given."""

import sys
from itertools import count
from pathlib import Path

import torch

import gradsum

gradsum.init()
rank, size = gradsum.rank(), gradsum.size()
numbers = torch.randint(1 << 16, (1 << 19,), generator=torch.Generator().manual_seed(0)).float()
for step in count():
    tensor = numbers * (rank + 1) + step
    tensor[0] = rank == 0 and Path(sys.argv[1]).exists()
    total = gradsum.push_pull(tensor, name="gradient", average=False)
    assert torch.equal(total[1:], numbers[1:] * sum(range(size + 1)) + size * step), step
    if total[0]:
        break
gradsum.shutdown()
