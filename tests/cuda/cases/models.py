"""Models whose costs, order and weights are checked, and the ways to wrap them."""

import functools
import itertools
import os
import random
import threading
import time
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import gradsum
from gradsum.worker.protocol.handle import Handle
from tests.cuda.cases.calls import CYCLES_PER_SECOND
from tests.cuda.cases.common import RANK, SIZE
from tests.cuda.cases.observations import count_waits
from tests.cuda.sizes import LAYERS, WIDTH
from tests.support import PROCESS_LIMIT
from tests.support.polling import until

GPUS = torch.cuda.device_count()
MACHINE = int(os.environ["FAKE_MACHINE"])
ATTACHES = "TEST_ATTACH" in os.environ
"""Whether models are given to ``gradsum.torch.attach``."""

_meetings = itertools.count()


@functools.cache
def get_mesh():
    """Return the ranks of torch's world by machine. That of a node has one machine."""
    shape = dist.get_world_size() // GPUS, GPUS
    return dist.init_device_mesh("cuda", shape, mesh_dim_names=("machines", "shards"))


def draw(step, *shape, dtype=torch.float32):
    """Return this rank's data for a step."""
    generator = torch.Generator().manual_seed(100 * step + RANK)
    return torch.randn(shape, generator=generator).to("cuda", dtype)


def wrap(model, wrapper, **options):
    """Return the model under "ddp" or "fsdp". The latter is HSDP, unless the model is attached."""
    if wrapper == "ddp":
        model = nn.parallel.DistributedDataParallel(model, **options)
    else:
        mesh = get_mesh()["shards"] if ATTACHES else get_mesh()
        for module in (*model.blocks, model):
            fully_shard(module, mesh=mesh, **options)
    if ATTACHES:
        gradsum.torch.attach(model)
    return model


class Meeting:
    """Lets ranks wait for each other without NCCL or gradsum. All ranks must create it."""

    def __init__(self):
        self._name = f"meeting {next(_meetings)}"

    def arrive(self):
        Path(f"{self._name} {RANK}").touch()

    def wait_for(self, ranks=range(SIZE), limit=PROCESS_LIMIT):
        """Return whether ``ranks`` have arrived in time."""
        files = [Path(f"{self._name} {rank}") for rank in ranks]
        try:
            until(lambda: all(map(Path.exists, files)), limit)
        except AssertionError:
            return False
        return True


def meet():
    """Wait for all ranks."""
    meeting = Meeting()
    meeting.arrive()
    assert meeting.wait_for()


def run_late_pass(inputs, loss):
    """Run a backward pass that the second machine starts once the first has launched all layers.

    Return whether the first has got that far, and how often each rank has waited until then.
    """
    launched, result, open_sums = Meeting(), {"is_released": True}, []

    def wait_for_sum(handle, *args, wait=Handle.wait, **options):
        if not handle.done() and not threading.current_thread().name.startswith("gradsum-"):
            open_sums.append(handle)
        return wait(handle, *args, **options)

    def end_launches(gradient):
        result.update(device_waits=count_waits() - earlier_waits, sum_waits=len(open_sums))
        launched.arrive()

    inputs.register_hook(end_launches)
    meet()
    if MACHINE:
        result["is_released"] = launched.wait_for(range(GPUS), 30.0 * GPUS)
    earlier_waits = count_waits()
    with mock.patch.object(Handle, "wait", wait_for_sum):
        loss.backward()
    return result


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
    """Random pauses of the host and of its stream, which differ between ranks and seeds."""

    def __init__(self):
        self.reseed(0)

    def reseed(self, seed):
        self.seed = seed
        self._random = random.Random(f"{seed} {RANK}")

    def pause(self):
        on_host, on_device = self._random.choices([0, 0, 0, 0.001, 0.003, 0.02], k=2)
        torch.cuda._sleep(int(on_device * CYCLES_PER_SECOND))
        time.sleep(on_host)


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
