"""The models of a cluster's cases, and the ways to wrap them."""

import functools
import os
import random
import time
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from tests.device.cluster import LAYERS, MACHINES, WIDTH
from tests.support.polling import until

GPUS = torch.cuda.device_count()


@functools.cache
def get_mesh():
    """Return the ranks of torch's world by machine. That of a node has one machine."""
    shape = dist.get_world_size() // GPUS, GPUS
    return dist.init_device_mesh("cuda", shape, mesh_dim_names=("machines", "shards"))


class Place(NamedTuple):
    """One rank's side of a case. ``wrapper`` is "ddp" or "fsdp"."""

    case: str
    rank: int
    wrapper: str
    attaches: bool

    @property
    def machine(self):
        return int(os.environ["SIM_MACHINE"])

    def draw(self, step, *shape, dtype=torch.float32):
        """Return this rank's data for a step."""
        generator = torch.Generator().manual_seed(100 * step + self.rank)
        return torch.randn(shape, generator=generator).to("cuda", dtype, non_blocking=True)

    def wrap(self, model, **options):
        """Return the model under DDP, HSDP, or FSDP2 within a machine if it is attached."""
        if self.wrapper == "ddp":
            model = nn.parallel.DistributedDataParallel(model, **options)
        else:
            mesh = get_mesh()["shards"] if self.attaches else get_mesh()
            for module in (*model.blocks, model):
                fully_shard(module, mesh=mesh, **options)
        if self.attaches:
            import gradsum.torch

            gradsum.torch.attach(model)
        return model

    def announce(self, event):
        Path(f"{self.case} {event} {self.rank}").touch()

    def wait_for(self, event, ranks=range(MACHINES * GPUS), limit=300.0):
        """Wait until ``ranks`` have announced an event, and return whether they did in time."""
        files = [Path(f"{self.case} {event} {rank}") for rank in ranks]
        try:
            until(lambda: all(map(Path.exists, files)), limit)
        except AssertionError:
            return False
        return True

    def meet(self, event):
        """Wait for all ranks, without NCCL or gradsum."""
        self.announce(event)
        assert self.wait_for(event), event


class Stack(nn.Module):
    def __init__(self, blocks):
        super().__init__()
        self.blocks = nn.ModuleList(blocks)

    def forward(self, values, skipped=None):
        for index, block in enumerate(self.blocks):
            if index != skipped:
                values = block(values)
        return values


class Wide(nn.Module):
    """A layer whose gradient is large, dense and cheap to compute."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(WIDTH, WIDTH, dtype=torch.bfloat16))

    def forward(self, values):
        return values * self.weight.mean(1)


def make_large():
    """Return a model whose gradients have GRADIENT_BYTES."""
    return Stack([Wide() for _ in range(LAYERS)]).cuda()


def make_small(dtype=torch.float32, between=nn.Tanh):
    """Return a model of 7 inputs, whose odd sizes and single bias no number of GPUs divides."""
    torch.manual_seed(0)
    sizes = [(7, 37), (37, 37), (37, 53)]
    blocks = [nn.Sequential(nn.Linear(*each), between()) for each in sizes]
    return Stack([*blocks, nn.Linear(53, 1)]).to("cuda", dtype)


class Delays:
    """Random pauses, which differ between ranks and follow from a seed."""

    def __init__(self):
        self.seed, self._random = 0, random.Random(0)

    def reseed(self, seed, rank):
        self.seed, self._random = seed, random.Random(f"{seed} {rank}")

    def pause(self, *_):
        time.sleep(self._random.choice([0, 0, 0, 0.001, 0.003, 0.02]))


class Neighbor(nn.Module):
    """Makes the calls of SyncBatchNorm in the world, and those of tensor parallelism in a machine.

    ``is_planted`` adds a fault: the order of two calls depends on the seed of the delays.
    """

    def __init__(self, delays, is_planted):
        super().__init__()
        self._delays, self._is_planted = delays, is_planted

    def forward(self, values):
        statistics = values.new_empty(dist.get_world_size(), values.shape[1])
        dist.all_gather_into_tensor(statistics, values.detach().mean(0, keepdim=True))
        values = (values - statistics.mean(0)).tanh()
        values.register_hook(self._reduce)
        return values

    def _reduce(self, gradient):
        self._delays.pause()
        sums, gradient = gradient.sum(0), gradient.clone()
        dist.all_reduce(sums)
        self._delays.pause()
        tensors = [gradient, sums]
        if self._is_planted and self._delays.seed % 3 == 2:
            tensors.reverse()
        for tensor in tensors:
            dist.all_reduce(tensor, group=get_mesh().get_group("shards"))
        return gradient / GPUS - sums / (GPUS * len(gradient) * dist.get_world_size())
