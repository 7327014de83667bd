"""The hook that follows the forward passes of DistributedDataParallel."""

import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from gradsum.worker.data_parallel.ddp.torch_drift import watch_forwards
from tests.support.process_groups import process_group


def test_a_model_with_a_16_bit_hook_predicts_after_its_group_is_destroyed():
    seen, inputs = [], torch.ones(2)
    with process_group("gloo", torch.distributed.HashStore(), 0, 1):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        model.register_comm_hook(None, fp16_compress_hook)
        watch_forwards(model, lambda ddp: seen.append(id(ddp)))
    assert model(inputs) == model.module(inputs) and seen == [id(model)]
