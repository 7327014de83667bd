"""Programs that use torch.distributed, DDP and torch's optimizers as they come."""

from __future__ import annotations

import copy
import io
import pickle
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.horovod as hvd
import gradsum.torch
from tests.promises.models import (
    compute_loss,
    fill,
    flatten,
    make_batch,
    make_mlp,
    make_sgd,
    make_values,
    train,
)
from tests.promises.nodes import in_nodes
from tests.promises.v0_4_0.data.groups import default_group
from tests.support.process_groups import KEPT

PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def own(*shape, seed=0):
    return make_values(2 * seed + gradsum.rank(), *shape)


class GatherRows(torch.autograd.Function):
    @staticmethod
    def forward(ctx, rows):
        gathered = rows.new_empty(2 * len(rows), *rows.shape[1:])
        dist.all_gather_into_tensor(gathered, rows.contiguous())
        return gathered

    @staticmethod
    def backward(ctx, gradient):
        rows = gradient.new_empty(len(gradient) // 2, *gradient.shape[1:])
        dist.reduce_scatter_tensor(rows, gradient.contiguous())
        return rows


def train_contrastively(name, gather):
    with default_group("gradsum", name):
        model = DistributedDataParallel(make_mlp())

        def compute_contrastive_loss(model, step):
            features = model(make_batch(step)[0])
            labels = torch.arange(4) + 4 * dist.get_rank()
            return nn.functional.cross_entropy(features @ gather(features).T, labels)

        train(model, make_sgd(model), range(3), compute_contrastive_loss)
    return flatten(model)


@program
def gathered_features():
    """Gather the features of all ranks for a contrastive loss, and reduce-scatter the gradient."""
    return train_contrastively("features", GatherRows.apply)


@program
def sharded_weight_by_hand():
    """Keep half of a weight on each rank, and gather it for each forward pass."""
    with default_group("gradsum", "shards"):
        shard = nn.Parameter(own(3, 3))
        optimizer = torch.optim.Adam([shard], lr=0.01)
        for step in range(4):
            optimizer.zero_grad()
            weight = GatherRows.apply(shard.double().flatten()).view(6, 3)
            (make_batch(step)[0].double() @ weight.T).square().mean().backward()
            optimizer.step()
    return shard


@program
def point_to_point():
    """Send and receive with tags, from any rank, in batches, and with Python objects."""
    with default_group("gradsum", "messages"):
        rank, peer = dist.get_rank(), 1 - dist.get_rank()
        first, second, third, fourth = torch.zeros(4, 2)
        works = [dist.irecv(first, peer, tag=1), dist.irecv(second, peer, tag=2)]
        works += [dist.isend(own(2, seed=tag), peer, tag=tag) for tag in (2, 1)]
        batch = [dist.P2POp(dist.isend, own(2, seed=3), peer), dist.P2POp(dist.irecv, third, peer)]
        for work in works + dist.batch_isend_irecv(batch):
            work.wait()
        objects, sender = [None], None
        if rank == 0:
            dist.send(own(2), peer)
            dist.send_object_list([{"from": rank}], peer)
        else:
            sender = dist.recv(fourth)
            dist.recv_object_list(objects, peer)
        dist.barrier()
    return [first, second, third, fourth, sender, objects]


@program
def changed_timeout():
    """Lengthen the group's timeout and shorten it again, as torchtitan does after a first step."""
    results = []
    with default_group("gradsum", "timeout"):
        for minutes in (60, 5):
            dist.distributed_c10d._set_pg_timeout(timedelta(minutes=minutes))
            total = own(2, seed=minutes)
            dist.all_reduce(total)
            dist.barrier()
            results.append(total)
    return results


@program
def unusual_parameters():
    """Step optimizers whose first parameters are lazy, frozen or sparse, and then convert them."""
    with default_group("gradsum", "parameters"):
        model = DistributedDataParallel(make_mlp())
        lazy, frozen = nn.LazyLinear(2), nn.Parameter(torch.ones(2), requires_grad=False)
        sparse = nn.Parameter(torch.eye(2).to_sparse())
        optimizers = [
            torch.optim.SGD([*extra, *model.parameters()], lr=0.05)
            for extra in (lazy.parameters(), [frozen], [sparse], [])
        ]
        for step, optimizer in enumerate(2 * optimizers):
            train(model, optimizer, [step])
        plain = fill(nn.Linear(3, 3), gradsum.rank())
        optimizer = make_sgd(plain)
        train(plain, optimizer, range(2))
        torch.utils.swap_tensors(plain.weight, nn.Parameter(own(3, 3)))
        train(plain, optimizer, range(2))
    return [flatten(model), flatten(plain)]


@program
def models_in_sequence():
    """Update weights by hand, and then train one model for each fold of a cross-validation."""
    weight, results = own(3), []
    for step in range(40):
        weight -= 0.1 * gradsum.push_pull(weight - own(3, seed=step), name="gradient")
    for fold in range(3):
        model = make_mlp(fold)
        optimizer = gradsum.DistributedOptimizer(
            make_sgd(model), model.named_parameters(prefix=f"fold {fold}")
        )
        train(model, optimizer, range(1 + fold))
        results.append(flatten(model))
    return [weight, results]


@program
@in_nodes(1)
def copies_during_training():
    """Copy, pickle, script and trace a model after each of its first steps."""
    module = make_mlp()
    module.register_forward_pre_hook(double_inputs)
    model = gradsum.torch.attach(DistributedDataParallel(module))
    optimizer, inputs, results = make_sgd(model), make_batch(9)[0], []
    for step in range(5):
        train(model, optimizer, [step])
        file = io.BytesIO()
        torch.save(module, file)
        file.seek(0)
        copies = [
            copy.copy(module),
            copy.deepcopy(model).module,
            pickle.loads(pickle.dumps(module)),
        ]
        copies += [torch.load(file, weights_only=False), torch.jit.script(module)]
        with torch.no_grad():
            copies.append(torch.jit.trace(module, inputs, check_trace=False))
            results.append(torch.stack([each(inputs).sum() for each in copies]))
    return results


def double_inputs(module, inputs: tuple[torch.Tensor]) -> tuple[torch.Tensor]:
    return (2 * inputs[0],)


class Residual(nn.Sequential):
    def forward(self, inputs):
        return inputs + self[0](inputs)


@program
@in_nodes(1)
def compiled_model_on_nodes():
    """Evaluate a model as one compiled graph while it trains on nodes."""
    module = Residual(make_mlp())
    model = gradsum.torch.attach(DistributedDataParallel(module))
    compiled = torch.compile(module, backend="eager", fullgraph=True)
    optimizer, losses = make_sgd(model), []
    for step in range(5):
        train(model, optimizer, [step])
        losses.append(compute_loss(compiled, 9).detach())
    return [losses, flatten(model)]


@program
@in_nodes(2)
def second_node_group():
    """Destroy the process group of a node, and create it again."""
    results = []
    for turn in range(2):
        if turn:
            dist.destroy_process_group()
            gradsum.torch.init_node_group("gloo")
            KEPT.append(dist.group.WORLD)
        total = own(2, seed=turn)
        KEPT.append(dist.new_group([0, 1]))
        dist.all_reduce(total, group=KEPT[-1])
        results.append(total)
    return results


@program
def horovod_state_with_history():
    """Keep a list, a dict and a tensor in Horovod's elastic state, and roll them back."""
    model = make_mlp(hvd.rank())
    optimizer = hvd.DistributedOptimizer(make_sgd(model), model.named_parameters())
    values = {"losses": [], "best": {"loss": float("inf"), "epoch": None}, "mean": own(2)}

    @hvd.elastic.run
    def run(state):
        for step in range(3):
            train(model, optimizer, [step])
            state.losses.append(hvd.allreduce(compute_loss(model, 9).detach()).item())
            state.best = {"loss": min(state.losses), "epoch": step}
            if step < 2:
                state.commit()
        state.restore()
        state.sync()
        return [state.losses, state.best, state.mean, flatten(model)]

    return run(hvd.elastic.TorchState(model, optimizer, **values))


class NamedGatherRows(GatherRows):
    @staticmethod
    def forward(ctx, rows, name):
        ctx.name = name
        return GatherRows.forward(ctx, rows)

    @staticmethod
    def backward(ctx, gradient):
        with torch.profiler.record_function(ctx.name):
            return GatherRows.backward(ctx, gradient), None


@program
def gathered_features_with_a_name():
    """Gather features with an autograd function that keeps a name in its context."""
    return train_contrastively("named", lambda rows: NamedGatherRows.apply(rows, "features"))


def attach_with_own_gloo_group():
    """Attach DDP whose process group was constructed directly, without a default group."""
    place = dist.FileStore("store-own-gloo", 2), gradsum.rank(), 2
    group, kind = dist.ProcessGroup(*place), dist.ProcessGroup.BackendType.GLOO
    group._set_default_backend(kind)
    group._register_backend(torch.device("cpu"), kind, dist.ProcessGroupGloo(*place))
    KEPT.append(group)
    model = gradsum.torch.attach(DistributedDataParallel(make_mlp(), process_group=group))
    train(model, make_sgd(model), range(3))
    return flatten(model)


if torch.__version__ >= "2.6":  # earlier releases construct a group in another way
    program(attach_with_own_gloo_group)
