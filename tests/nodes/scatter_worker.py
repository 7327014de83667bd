"""Reduce-scatters gradients, activations and metrics by hand, and checks which are reported."""

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from tests.nodes.true_numbers_worker import STEPS, expect, fully_shard, sgd, train

try:
    from torch.distributed.tensor import Shard
except ImportError:
    from torch.distributed._tensor import Shard

SHARDED = "reduce-scatter them over Gloo"


def scatter_tensor(whole):
    part = whole.new_empty(len(whole) // 2, *whole.shape[1:])
    dist.reduce_scatter_tensor(part, whole.contiguous())
    return part


def scatter_list(whole):
    part = torch.empty_like(whole.chunk(2)[0])
    dist.reduce_scatter(part, list(whole.chunk(2)))
    return part


def scatter_functional(whole):
    return functional.reduce_scatter_tensor(whole, "sum", 0, dist.group.WORLD) + 0


def gather(part):
    whole = part.new_empty(len(part) * 2, *part.shape[1:])
    dist.all_gather_into_tensor(whole, part.detach().contiguous())
    return whole


class Gather(torch.autograd.Function):
    forward = staticmethod(lambda ctx, part: gather(part))
    backward = staticmethod(lambda ctx, grad: scatter_tensor(grad))


class Scatter(torch.autograd.Function):
    forward = staticmethod(lambda ctx, whole: scatter_tensor(whole))
    backward = staticmethod(lambda ctx, grad: gather(grad))


def make_shards(model):
    return {p: torch.nn.Parameter(p.detach().chunk(2)[dist.get_rank()]) for p in model.parameters()}


def train_zero(model, scatter, when):
    shards = make_shards(model)

    def reduce(*parameters):
        for parameter in parameters:
            shards[parameter].grad = scatter(parameter.grad)

    class Optimizer(torch.optim.Optimizer):
        def step(self):
            if when == "step":
                reduce(*shards)
            for parameter, shard in shards.items():
                parameter.detach().copy_(gather(shard - 0.01 * shard.grad))
                shard.grad = None if when == "step" else shard.grad

    if when == "hook":
        for parameter in shards:
            parameter.register_post_accumulate_grad_hook(reduce)
    after = [lambda: reduce(*shards)] if when == "after" else []
    train(model, *after, Optimizer(shards.values(), {}).step)


def train_sequence(optimizer, forward):
    for _ in range(STEPS):
        optimizer.zero_grad()
        forward(torch.randn(64, 16)).square().mean().backward()
        optimizer.step()


def check_gradients():
    for scatter in scatter_tensor, scatter_list, scatter_functional:
        for when in "after", "hook", "step":
            with expect(SHARDED) as model:
                train_zero(model, scatter, when)
    with expect(SHARDED) as model:  # ZeRO-3
        shard = make_shards(model)[model[0].weight]
        train_sequence(torch.optim.SGD([shard]), lambda x: x @ Gather.apply(shard.flatten(1)[:]))
    with expect(SHARDED) as model:  # each layer reduces when its input's gradient is ready
        for module in *model, model:
            fully_shard(module)
        train_sequence(sgd(model), lambda x: model(x.requires_grad_() * 2))


def check_others():
    for recomputes in False, True:
        with expect() as model:

            def block(x):
                return Scatter.apply(model[1](Gather.apply(x)))

            def forward(x, recomputes=recomputes):
                x = model[0](x)
                return checkpoint(block, x, use_reentrant=True) if recomputes else block(x)

            train_sequence(sgd(model), forward)
    with expect() as model:
        plan = {
            "0": ColwiseParallel(input_layouts=Shard(0)),
            "1": RowwiseParallel(output_layouts=Shard(0)),
        }
        parallelize_module(model, init_device_mesh("cpu", (2,)), plan)
        train_sequence(sgd(model), lambda x: model(x.requires_grad_() * 2))
    with expect() as model:
        metrics = torch.ones(10_000)
        train(DistributedDataParallel(model), lambda: scatter_tensor(metrics), sgd(model).step)
    with expect() as model:
        counts, sums = torch.ones(10_000, dtype=torch.int64), torch.ones(100)
        train(model, lambda: (scatter_tensor(counts), scatter_tensor(sums)), sgd(model).step)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    check_gradients()
    check_others()
