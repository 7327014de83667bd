"""Checks of the gathers that return early in a backward pass, with real or simulated GPUs."""

import contextlib
import functools
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.checkpoint import checkpoint

from gradsum.worker.data_parallel.sharded.levels import TwoLevels
from gradsum.worker.data_parallel.sharded.neighbors import Neighbors
from tests.gpu.sharded_checks import CYCLES, WIDTH, Data, get_mesh
from tests.support.backward_hooks import tensor_hook

BLOCKS, STEPS = 3, 2
KINDS = ("fsdp2", "fsdp1", "nested", "uneven")
"""In "nested", each layer has a backward pass of its own. In "uneven", rank 0 blocks."""


def count_early():
    """Return a context with a mock that counts the gathers which do not wait for their kernels."""
    start = TwoLevels.start_gather
    return mock.patch.object(TwoLevels, "start_gather", autospec=True, side_effect=start)


def delay_kernels():
    """Return a context in which each window keeps the caller's stream busy."""

    def gather_late(neighbors, window, gather=Neighbors.gather_window):
        torch.cuda._sleep(CYCLES)
        gather(neighbors, window)

    return mock.patch.object(Neighbors, "gather_window", gather_late)


def _wrap_gathers():
    """Stand between FSDP and the backend, as a script's profiler may. Such calls block."""
    names = [it for it in ("all_gather_single", "all_gather_into_tensor") if hasattr(dist, it)]
    wrappers = {name: mock.Mock(side_effect=getattr(dist, name)) for name in names}
    return mock.patch.multiple(dist, **wrappers)


class Recomputed(nn.Sequential):
    def forward(self, x):
        for block in self:
            x = checkpoint(block, x, use_reentrant=True)
        return x


def _make_model(kind):
    torch.manual_seed(0)
    container = Recomputed if kind == "nested" else nn.Sequential
    model = container(*(nn.Linear(WIDTH, WIDTH) for _ in range(BLOCKS))).cuda()
    if kind == "fsdp1":
        return FullyShardedDataParallel(model, auto_wrap_policy=ModuleWrapPolicy({nn.Linear}))
    for module in *model, model:
        fully_shard(module, mesh=get_mesh(is_stock=False))
    return model


def _train(model):
    """Return the gradients of the inputs, which depend on all gathers, and the final weights."""
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    generator = torch.Generator().manual_seed(dist.get_rank())
    results = []
    for _ in range(STEPS):
        inputs = torch.randn(4, WIDTH, generator=generator).cuda().requires_grad_()
        model(inputs).square().mean().backward()
        optimizer.step()
        results.append(inputs.grad.cpu())
        model.zero_grad()
    for weight in model.parameters():
        local = weight.to_local() if hasattr(weight, "to_local") else weight
        results.append(local.detach().cpu())
    return torch.cat([each.flatten() for each in results])


def check_bits(kind):
    """Require that only the backward pass's gathers return early, and that no bit changes."""
    with count_early() as early, _wrap_gathers():
        wanted = _train(_make_model(kind))
    assert early.call_count == 0
    blocks = kind == "uneven" and dist.get_rank() == 0
    wrapper = _wrap_gathers() if blocks else contextlib.nullcontext()
    with count_early() as early, delay_kernels(), wrapper:
        found = _train(_make_model(kind))
    assert wanted.isfinite().all() and torch.equal(found, wanted)
    if kind == "nested":  # FSDP2's prefetches in such passes differ between releases
        assert early.call_count >= BLOCKS * STEPS
    else:
        assert early.call_count == (0 if blocks else BLOCKS * STEPS), early.call_count


def check_own_gathers():
    """Require that a hook's gathers are complete when they return, also those that FSDP makes."""
    model, other = _make_model("fsdp2"), _make_model("fsdp2")
    _train(other)
    saved = _make_model("fsdp1")
    data, seen = Data(), []

    def gather():
        with count_early() as early:
            data.gather(async_op=True)
            is_complete = torch.cuda.current_stream().query()
            other[0].unshard()
            other[0].reshard()
            saved.state_dict()
        seen.append((is_complete, early.call_count))

    with tensor_hook(model[1], gather), delay_kernels():
        _train(model)
    data.check_gather()
    assert seen == [(True, 0)] * STEPS, seen


CHECKS = {kind: functools.partial(check_bits, kind) for kind in KINDS} | {"own": check_own_gathers}
