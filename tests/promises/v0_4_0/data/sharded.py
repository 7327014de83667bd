"""Programs that train FSDP2 models."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.checkpoint import checkpoint

import gradsum
import gradsum.torch
from tests.promises.models import compute_loss, make_blocks, make_sgd, train
from tests.promises.nodes import in_nodes
from tests.promises.v0_4_0.data.groups import default_group

PROGRAMS = {}


def program(function):
    if torch.__version__ >= "2.7":  # for attach() of FSDP2
        PROGRAMS[function.__name__] = function
    return function


def shard(model, mesh=None, **options):
    from torch.distributed.fsdp import fully_shard  # since torch 2.6

    mesh = mesh or init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def flatten_shards(model):
    return torch.cat([p.detach().to_local().flatten() for p in model.parameters()])


@program
@in_nodes(1)
def shards_with_accumulation():
    """Accumulate micro-batches with and without sums, keep zeroed gradients, and clip."""
    model = gradsum.torch.attach(shard(make_blocks()))
    optimizer, norms = make_sgd(model), []
    for step in range(6):
        optimizer.zero_grad(set_to_none=step != 4)
        for part in range(1 + step % 3):
            model.set_requires_gradient_sync(step < 3 or part == step % 3)
            compute_loss(model, 3 * step + part).backward()
        norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3).full_tensor())
        optimizer.step()
    return [norms, flatten_shards(model)]


@program
@in_nodes(1)
def shards_with_optimizers_in_hooks():
    """Step an optimizer for each parameter as soon as its gradient is ready, after a warm-up."""
    model = gradsum.torch.attach(shard(make_blocks()))
    train(model, make_sgd(model), range(2))
    optimizers = {p: torch.optim.SGD([p], lr=0.1) for p in model.parameters()}

    def update(parameter):
        optimizers[parameter].step()
        optimizers[parameter].zero_grad()

    model.zero_grad()
    for parameter in optimizers:
        parameter.register_post_accumulate_grad_hook(update)
    for step in range(2, 5):
        compute_loss(model, step).backward()
    return flatten_shards(model)


@program
@in_nodes(1)
def shards_in_several_passes():
    """Use both kinds of activation checkpointing, and freeze a parameter later."""
    model = gradsum.torch.attach(shard(make_blocks()))
    for block in model[1], model[2]:
        forward = block.forward
        reentrant = block is model[1]
        block.forward = lambda x, f=forward, r=reentrant: checkpoint(f, x, use_reentrant=r)
    optimizer = make_sgd(model)
    train(model, optimizer, range(3))
    model[3][0].bias.requires_grad_(False)
    train(model, optimizer, range(3))
    return flatten_shards(model)


@program
@in_nodes(1)
def shards_with_two_views():
    """Run two forward passes for one loss."""
    model = gradsum.torch.attach(shard(make_blocks()))
    optimizer = make_sgd(model)
    train(model, optimizer, range(3), lambda m, s: compute_loss(m, s) + compute_loss(m, s + 5))
    return flatten_shards(model)


@program
def shards_with_mixed_precision():
    """Attach a model that computes in float64, and is sharded over a part of the default group."""
    from torch.distributed.fsdp import MixedPrecisionPolicy

    with default_group("gloo", "precision"):
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicas", "shards"))["shards"]
        policy = MixedPrecisionPolicy(torch.float64, output_dtype=torch.float32)
        model = gradsum.torch.attach(shard(make_blocks(), mesh, mp_policy=policy))
        train(model, make_sgd(model), range(4))
        return flatten_shards(model)


@program
def replicated_shards_on_the_backend():
    """Train with HSDP, whose all-reduces between the replicas go to the backend "gradsum"."""
    with default_group("gradsum", "hsdp"):
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicas", "shards"))
        model = shard(make_blocks(), mesh)
        train(model, make_sgd(model), range(4))
        return flatten_shards(model)
