"""Other sums of the size of buckets that DDP has divided last."""

from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from gradsum.worker.data_parallel.backend import same_scales
from tests.cuda.cases.common import DEVICE, LOCAL, RANK, make_model, train


def _add_hook(model):
    model.register_comm_hook(None, allreduce_hook)
    return [train(model), [parameter.grad.norm().item() for parameter in model.parameters()]]


def late_hook():
    train(model := DistributedDataParallel(make_model(), device_ids=[LOCAL], bucket_cap_mb=0.2))
    return _add_hook(model)


def sums_without_votes():
    """Each rank scales its part, as if the others were reducers."""
    train(model := DistributedDataParallel(make_model(), device_ids=[LOCAL]))
    with mock.patch.object(same_scales, "_MAX_FAILURES", 0):
        count = sum(parameter.numel() for parameter in model.parameters())
        values = torch.full((count,), RANK + 1.0, device=DEVICE)
        dist.all_reduce(values, async_op=True)  # the next call must wait for the division
        dist.all_reduce(values)
        return [values.min().item(), values.max().item(), _add_hook(model)]
