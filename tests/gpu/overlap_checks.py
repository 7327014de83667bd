"""Checks of FSDP2's overlap under ``--collectives all``, with real or simulated GPUs.

A model is compared with a twin whose calls block. To show overlap, no scatter is exchanged until
the script waits for one, so all gathers until then have to overtake them.
"""

import contextlib
import functools
import os
import threading
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.utils.checkpoint import checkpoint

from gradsum.deploy.inspect.device.shard_data import reduce_scatter
from gradsum.worker.data_parallel.sharded.priority import GatherPriority
from gradsum.worker.data_parallel.sharded.scatter_queue import ScatterQueue
from gradsum.worker.session.global_session import default
from tests.gpu.sharded_checks import POLICIES, WIDTH
from tests.support.backward_hooks import tensor_hook

BLOCKS = 3
HABITS = {
    "float32": BLOCKS,
    "bfloat16": BLOCKS,
    "divided": BLOCKS,
    "recomputed": BLOCKS,
    "uneven": BLOCKS,
    "reads": 2,
    "alias": 1,
    "hook": 1,
    "custom": 1,
    "offload": 1,
    "all_reduce": 1,
    "large": 1,
}
"""How many scatters rank 0 has started when it first waits, in a pass that accumulates."""


class Block(nn.Linear):
    def __init__(self, habit):
        staging = default.client.session.settings.staging_bytes
        super().__init__(WIDTH, WIDTH)
        self.habit, self.uses_extra = habit, habit == "large"
        # Large: more than the staging area. Otherwise some ranks have empty shards of it.
        machine = int(os.environ["LOCAL_WORLD_SIZE"])
        self.extra = nn.Parameter(torch.randn(machine * staging // 6 if self.uses_extra else 1))

    def forward(self, x):
        if self.uses_extra:
            x = x + x * self.extra.sin().mean()
        if self.habit == "recomputed":
            return checkpoint(lambda x: nn.Linear.forward(self, x).relu(), x, use_reentrant=False)
        return super().forward(x).relu()


class DoublingScatter:
    def allocate(self, size, *, dtype, device):
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor, input_tensor, group, op, async_op=False):
        reduce_scatter(output_tensor, input_tensor, op, group)
        output_tensor.mul_(2)


@functools.cache
def _get_mesh(is_hybrid):
    size = dist.get_world_size()
    if is_hybrid:  # the shards span the machines
        ranks = torch.arange(size).view(2, -1).T
        return dist.DeviceMesh("cuda", ranks, mesh_dim_names=("replicas", "shards"))
    return dist.init_device_mesh("cuda", (size,))


def _make_model(habit):
    torch.manual_seed(0)
    model = nn.Sequential(*(Block(habit) for _ in range(1 if habit == "large" else BLOCKS))).cuda()
    policy = POLICIES["float32" if habit in ("float32", "large") else "bfloat16"]
    options = {"mesh": _get_mesh(habit == "all_reduce"), "mp_policy": policy}
    if habit == "divided":
        options["mp_policy"] = MixedPrecisionPolicy(torch.float16)
    if habit == "offload":
        options["offload_policy"] = CPUOffloadPolicy()
    for module in *model, model:
        fully_shard(module, **options)
        if habit == "divided":
            module.set_gradient_divide_factor(6.0)
        if habit == "custom" and dist.get_rank() == 0:
            module.set_custom_reduce_scatter(DoublingScatter())
        if habit == "hook" and dist.get_rank() == 0:
            module.set_all_reduce_hook(lambda sums: sums.mul_(2))
    return model


@contextlib.contextmanager
def _hold_scatters():
    """Yield the scatters that rank 0 starts before it first waits for one."""
    started, is_awaited = set(), threading.Event()
    submit, receive = ScatterQueue.submit_window, ScatterQueue._receive_window

    def count(queue, scatter, *args):
        if not is_awaited.is_set():
            started.add(scatter.what)
        submit(queue, scatter, *args)

    def release(queue):
        is_awaited.set()
        receive(queue)

    def hold():
        assert dist.get_rank() or is_awaited.wait(120)

    with (
        mock.patch.multiple(ScatterQueue, submit_window=count, _receive_window=release),
        mock.patch.object(GatherPriority, "wait_for_link", staticmethod(hold)),
    ):
        yield started


def _read_shard(gradient):
    shard = gradient.to_local() if hasattr(gradient, "to_local") else gradient
    if shard.is_cuda:
        shard.record_stream(torch.cuda.current_stream())  # for the race checker; FSDP2 omits it
    return shard.to("cpu", copy=True).flatten()


def _run_passes(model, habit, blocks=False):
    """Run a trial, a pass with new gradients and one that adds to them. Return all that is read."""
    seen, aliases, rank = [], [], dist.get_rank()

    def read():
        if aliases or (habit == "reads" and rank == 0):
            if blocks or aliases or turn == 0:
                torch.cuda.synchronize()  # as with NCCL; a late sum orders its first use itself
            seen.append(_read_shard(aliases[0] if aliases else model[1].weight.grad))

    for turn in range(3):
        if turn == 1:
            model.zero_grad()
        if turn == 2 and habit == "uneven":  # one gradient is new, and the others are not
            model[1].uses_extra, model[2].bias.grad = True, None
        if turn == 2 and habit == "alias" and rank == 0:
            aliases.append(model[-1].weight.grad.to_local())
        inputs = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(3 * rank + turn))
        with tensor_hook(model[0], read), _hold_scatters() as started:
            model(inputs.cuda().requires_grad_()).float().square().mean().backward()
        seen += [_read_shard(it.grad) for it in model.parameters() if it.grad is not None]
    return torch.cat(seen), len(started)


def check_habit(habit):
    """Require the bits of calls that block, and the expected overlap."""
    model, twin = _make_model(habit), _make_model(habit)
    for parameter in twin.parameters():
        parameter.register_post_accumulate_grad_hook(lambda parameter: None)
    found, ahead = _run_passes(model, habit)
    wanted, twin_ahead = _run_passes(twin, habit, blocks=True)
    assert wanted.isfinite().all() and wanted.any()
    assert torch.equal(found.view(torch.int32), wanted.view(torch.int32))
    assert dist.get_rank() or (ahead, twin_ahead) == (HABITS[habit], 1), (ahead, twin_ahead)
    return ahead
