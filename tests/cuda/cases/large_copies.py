"""Sums of tensors that are large enough to be copied in portions, at their real size."""

from unittest.mock import patch

import torch
import torch.distributed as dist

from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.large_copies import PORTION_BYTES
from tests.cuda.cases.common import DEVICE, RANK, SIZE

SHAPE = (3 * PORTION_BYTES // 4096 + 1, 1024)


def _draw(step, rank):
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(10 * step + rank))


def sums_behind_slow_kernels():
    """Return for each of two sums whether its bits are right, and its copies in each direction."""
    found = []
    for step in range(2):  # the second reuses the pinned memory
        values = _draw(step, RANK).to(DEVICE)
        torch.cuda._sleep(100_000_000)
        tensor = values * 2
        with patch.object(Lanes, "copy", autospec=True, side_effect=Lanes.copy) as copy:
            dist.all_reduce(tensor)
            total = tensor.cpu()
        uploads = [call for call in copy.call_args_list if call.args[1].is_cuda]
        is_right = torch.equal(total, 2 * sum(_draw(step, rank) for rank in range(SIZE)))
        found.append([is_right, copy.call_count - len(uploads), len(uploads)])
    return found
