"""Unusual loops on nodes. See test_node_loops.py."""

from functools import partial

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

import gradsum
from tests.promises.models import compute_loss, make_blocks, make_sgd, train
from tests.promises.nodes import in_nodes
from tests.support.process_groups import KEPT


def train_with_two_views(model, loss):
    train(
        model, make_sgd(model), range(3), lambda _, step: loss(model, step) + loss(model, step + 5)
    )


def train_with_recomputation(model, loss):
    """Use both kinds of activation checkpointing, and freeze a parameter later."""
    model[1].forward = partial(checkpoint, model[1].forward, use_reentrant=True)
    model[2].forward = partial(checkpoint, model[2].forward, use_reentrant=False)
    optimizer = make_sgd(model)
    train(model, optimizer, range(3), loss)
    model[3][0].bias.requires_grad_(False)
    train(model, optimizer, range(3), loss)


def train_shards(loop):
    model = make_blocks()
    mesh = init_device_mesh("cpu", (1,))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    loop(gradsum.torch.attach(model), compute_loss)
    return torch.cat([p.detach().to_local().flatten() for p in model.parameters()])


@in_nodes(1)
def two_views():
    return train_shards(train_with_two_views)


@in_nodes(1)
def recomputation():
    return train_shards(train_with_recomputation)


def sum_in_a_subgroup(value):
    KEPT.append(dist.new_group([0, 1]))
    total = torch.tensor(value + gradsum.rank())
    dist.all_reduce(total, group=KEPT[-1])
    return total.item()


@in_nodes(2)
def second_node_group():
    first = sum_in_a_subgroup(10)
    dist.destroy_process_group()
    gradsum.torch.init_node_group("gloo")
    KEPT.append(dist.group.WORLD)
    return [first, sum_in_a_subgroup(20)]
