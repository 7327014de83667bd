"""One careless script, whose cases run in this order. It exits without destroying its group."""

from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from tests.cuda.cases.common import DEVICE, LOCAL, RANK, SIZE, make_model, train


def _replicate():
    return DistributedDataParallel(make_model(), device_ids=[LOCAL])


def no_device_is_selected():
    dist.init_process_group("nccl")
    return train(_replicate())


def a_loader_forks_and_pins():
    torch.cuda.set_device(DEVICE)
    model = _replicate()
    loader = DataLoader(torch.arange(6.0) + RANK, batch_size=2, num_workers=1, pin_memory=True)
    return [[batch.to(DEVICE).tolist(), train(model, steps=1)] for batch in loader]


def the_model_is_compiled():
    return train(torch.compile(_replicate(), backend="aot_eager"))


def a_second_default_group_follows():
    dist.destroy_process_group()
    store = Path("store").resolve().as_uri()
    dist.init_process_group("nccl", store, rank=RANK, world_size=SIZE, device_id=DEVICE)
    return train(_replicate())
