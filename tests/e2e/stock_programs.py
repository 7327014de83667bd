"""Programs of plain torch, each for any backend. See test_stock_programs.py."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
from tests.promises.models import fill, flatten, make_batch, make_mlp, make_sgd, make_values, train
from tests.support.process_groups import process_group


def own(*shape, seed=0):
    return make_values(2 * seed + dist.get_rank(), *shape)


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


def train_contrastively(gather):
    model = DistributedDataParallel(make_mlp())

    def compute_contrastive_loss(model, step):
        features = model(make_batch(step)[0])
        labels = torch.arange(4) + 4 * dist.get_rank()
        return nn.functional.cross_entropy(features @ gather(features).T, labels)

    train(model, make_sgd(model), range(3), compute_contrastive_loss)
    return flatten(model)


def gathered_features():
    """Gather the features of all ranks for a contrastive loss, and reduce-scatter the gradient."""
    return train_contrastively(GatherRows.apply)


def sharded_weight_by_hand():
    """Keep half of a weight on each rank, and gather it for each forward pass."""
    shard = nn.Parameter(own(3, 3))
    optimizer = torch.optim.Adam([shard], lr=0.01)
    for step in range(4):
        optimizer.zero_grad()
        weight = GatherRows.apply(shard.double().flatten()).view(6, 3)
        (make_batch(step)[0].double() @ weight.T).square().mean().backward()
        optimizer.step()
    return shard


def point_to_point():
    """Send and receive with tags, from any rank, in batches, and with Python objects."""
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


def unusual_parameters():
    """Step optimizers whose first parameters are lazy, frozen or sparse, and then convert them."""
    model = DistributedDataParallel(make_mlp())
    lazy, frozen = nn.LazyLinear(2), nn.Parameter(torch.ones(2), requires_grad=False)
    sparse = nn.Parameter(torch.eye(2).to_sparse())
    optimizers = [
        torch.optim.SGD([*extra, *model.parameters()], lr=0.05)
        for extra in (lazy.parameters(), [frozen], [sparse], [])
    ]
    for step, optimizer in enumerate(2 * optimizers):
        train(model, optimizer, [step])
    plain = fill(nn.Linear(3, 3), dist.get_rank())
    optimizer = make_sgd(plain)
    train(plain, optimizer, range(2))
    torch.utils.swap_tensors(plain.weight, nn.Parameter(own(3, 3)))
    train(plain, optimizer, range(2))
    return [flatten(model), flatten(plain)]


class NamedGatherRows(GatherRows):
    @staticmethod
    def forward(ctx, rows, name):
        ctx.name = name
        return GatherRows.forward(ctx, rows)

    @staticmethod
    def backward(ctx, gradient):
        with torch.profiler.record_function(ctx.name):
            return GatherRows.backward(ctx, gradient), None


def gathered_features_with_a_name():
    """Gather features with an autograd function that keeps a name in its context."""
    return train_contrastively(lambda rows: NamedGatherRows.apply(rows, "features"))


PROGRAMS = (
    gathered_features,
    gathered_features_with_a_name,
    sharded_weight_by_hand,
    point_to_point,
    unusual_parameters,
)


def run_all(backend):
    with process_group(backend, dist.FileStore(f"store-{backend}", 2), gradsum.rank(), 2):
        return {program.__name__: program() for program in PROGRAMS}


def on_gloo():
    return run_all("gloo")


def on_gradsum():
    return run_all("gradsum")
