"""Small programs that follow the manual. ``values/VERSION.json`` has their results in a release.

Each runs on two ranks, between ``gradsum.init()`` and ``gradsum.shutdown()``, and returns tensors
and plain values. Return only what the manual promises. A recorded program changes only together
with an upgrade step in the changelog.
"""

from __future__ import annotations

import contextlib
import copy
import warnings

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gradsum
import gradsum.horovod as hvd
import gradsum.moe
import gradsum.torch
from gradsum.errors import GradsumError
from tests.promises.models import (
    compute_loss,
    fill,
    flatten,
    make_batch,
    make_blocks,
    make_experts,
    make_ids,
    make_mlp,
    make_sgd,
    make_values,
    train,
)
from tests.promises.nodes import in_nodes
from tests.support.process_groups import process_group

NAMES: list[str] = []


def program(function):
    NAMES.append(function.__name__)
    return function


def own(*shape, seed=0):
    """Return values that differ by rank."""
    return make_values(2 * seed + gradsum.rank(), *shape)


def summarize(tensor):
    """Return some elements of a large tensor, and means that depend on all values and positions."""
    flat = tensor.detach().to_dense().double().flatten()
    weights = make_values(3, len(flat))
    means = [flat.abs().mean().item(), (flat * weights).mean().item()]
    return [str(tensor.dtype), *flat[:: len(flat) // 3].tolist(), *means]


def name_error(call):
    """Return the most specific class of ``gradsum.errors``, or of Python, that a call raises."""
    try:
        call()
    except (GradsumError, TypeError, ValueError, IndexError) as error:
        modules = "gradsum.errors", "builtins"
        return next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ in modules)
    return None


def wrap(model, **options):
    return gradsum.DistributedOptimizer(make_sgd(model), model=model, **options)


def torch_group(backend, name):
    return process_group(backend, dist.FileStore(f"store-{name}", 2), gradsum.rank(), 2)


# -- sums and broadcasts --------------------------------------------------------------------------


@program
def membership():
    return [gradsum.rank(), gradsum.size(), gradsum.local_rank(), gradsum.local_size()]


@program
def push_pull_dtypes():
    results = {}
    for name in "float16 bfloat16 float32 float64 int8 int16 int32 int64 uint8 complex64".split():
        dtype = getattr(torch, name)
        if dtype.is_complex:
            tensor = torch.complex(own(2), own(2, seed=1))
        elif dtype.is_floating_point:
            tensor = own(3).to(dtype)
        else:  # the means are rounded down
            values = torch.tensor([[-3, 4, 7], [-4, 5, 7]][gradsum.rank()])
            tensor = (values if dtype.is_signed else values.abs()).to(dtype)
        results[name] = [
            gradsum.push_pull(tensor, mean, f"{name} {mean}") for mean in (True, False)
        ]
    return results


@program
def push_pull_precision():
    rank = gradsum.rank()
    fine = torch.tensor(1 + rank * 2.0**-50, dtype=torch.float64)
    special = torch.tensor([[torch.inf, torch.inf, torch.nan, 1], [1, -torch.inf, 1, 2]][rank])
    return [
        (gradsum.push_pull(fine, False, "float64") - 2) * 2.0**50,
        gradsum.push_pull(torch.tensor(2**60 + rank), False, "int64"),
        gradsum.push_pull(torch.tensor(60_000.0).half(), name="float16"),
        gradsum.push_pull(special, name="special"),
    ]


@program
def push_pull_forms():
    given, changed, base = own(3), own(3), own(2, 3)
    return {
        "new": [gradsum.push_pull(given, name="new"), given],
        "in place": [gradsum.push_pull_inplace(changed, name="in place") is changed, changed],
        "strided": [gradsum.push_pull_inplace(base[:, 1], False, "strided"), base],
        "transposed": gradsum.push_pull(own(2, 3).t(), name="transposed"),
        "scalar": gradsum.push_pull(own(1)[0], name="scalar", priority=5),
        "empty": gradsum.push_pull(own(0, 2), name="empty"),
        "list": gradsum.push_pull([own(2), own(1, 2).double(), torch.tensor(3)], False, "list"),
        "repeated": [gradsum.push_pull(own(1, seed=seed), name="repeated") for seed in range(3)],
        "large": summarize(gradsum.push_pull(own(1_500_001), name="large")),
    }


@program
def push_pull_asynchronous():
    tensors = {"a": own(2), "b": own(3, seed=1)}
    order = ("ab", "ba")[gradsum.rank()]
    handles = {name: gradsum.push_pull_async(tensors[name], name=name) for name in order}
    results = [gradsum.synchronize(handles["a"]), handles["b"].wait(), gradsum.poll(handles["a"])]
    for step in range(3):
        changed = own(2, seed=step)
        handle = gradsum.push_pull_async_inplace(changed, False, "c")
        results += [gradsum.synchronize(handle) is changed, changed]
        gradsum.mark_step()
    return [results, tensors]


@program
def push_pull_gradients():
    weight, results = nn.Parameter(own(2)), []
    for mean in (True, False):
        total = gradsum.push_pull(weight.square(), mean, f"total {mean}")
        results += [total, *torch.autograd.grad((total * own(2, seed=1)).sum(), weight)]
    logged = gradsum.push_pull(weight.sum(), name="logged").numpy().tolist()
    return [results, logged, gradsum.push_pull_async(weight.square(), name="async").wait()]


@program
def push_pull_differentiable():
    weight, results = nn.Parameter(own(2)), []
    for flows in (True, False):
        mean = gradsum.push_pull(weight.square(), name=f"mean {flows}", differentiable=flows)
        results += [mean, *torch.autograd.grad(mean @ weight, weight)]
    return results


def not_differentiable(function):
    function.variables = {"GRADSUM_DIFFERENTIABLE": "false"}
    return function


def make_weight():
    return nn.Parameter(torch.tensor([1.0 + gradsum.rank()]))


@program
@not_differentiable
def a_sum_is_a_constant():
    def differentiate(compute_loss):
        weight = make_weight()
        return torch.autograd.grad(compute_loss(weight.square().sum()), weight)[0]

    normalized = differentiate(lambda x: x / gradsum.push_pull(x, name="scale"))
    put_back = differentiate(lambda x: gradsum.push_pull(x, False, "total") + x - x.detach())
    weight, center = make_weight(), torch.zeros(1)
    for _ in range(3):
        (weight.square() - center).square().backward()
        center = center.lerp(gradsum.push_pull(weight.square(), name="center"), 0.1)
    distance = weight.square() - gradsum.push_pull(weight.square(), name="score")
    on_one_rank = None if gradsum.rank() else torch.autograd.grad(distance, weight)[0]
    return [normalized, put_back, center, weight.grad, on_one_rank]


@program
@not_differentiable
def a_sum_is_a_plain_tensor():
    weight = make_weight()
    mean = gradsum.push_pull(weight.square().sum(), name="loss")
    with warnings.catch_warnings(action="error"):
        shown = [float(mean), str(mean), (mean / 2).numpy().item()]
    grouped = torch.stack(hvd.grouped_allreduce([weight.square(), weight])).numpy().tolist()
    averaged = gradsum.push_pull([weight], name="weights")[0].requires_grad_()
    torch.optim.SGD([averaged], lr=0.1)
    return [shown, grouped, averaged]


@program
@not_differentiable
def horovod_keeps_the_gradients_that_it_had():
    weight = make_weight()
    results = hvd.allreduce(weight**2), hvd.allgather(weight**2), hvd.broadcast(weight**2, 0)
    return [torch.autograd.grad(each.square().sum(), weight)[0] for each in results]


@program
def flow_control_settings():
    """The settings reach only the workers: all programs share the servers."""
    tensors = [own(1_500_001, seed=seed) for seed in range(3)]
    handles = [gradsum.push_pull_async(t, name=str(i), priority=i) for i, t in enumerate(tensors)]
    sums = [summarize(handle.wait()) for handle in handles]
    model = make_mlp()
    train(model, wrap(model), range(3))
    return [sums, flatten(model)]


flow_control_settings.variables = {
    "GRADSUM_CREDIT_BYTES": "65536",
    "GRADSUM_SKEW_BYTES": "32768",
    "GRADSUM_SCHEDULE": "fifo",
    "GRADSUM_TRANSPORT": "tcp",
}


@program
def push_pull_errors():
    return [
        name_error(lambda: gradsum.push_pull(own(1))),
        name_error(lambda: gradsum.push_pull(own(1) > 0, name="bool")),
        name_error(lambda: gradsum.push_pull(own(1 + gradsum.rank()), name="shapes")),
    ]


@program
def running_values():
    gradsum.declare("count", gradsum.Policy(op="state", root=0))
    results = []
    for turn, rank in enumerate((0, 1, 1, 0)):
        if gradsum.rank() == rank:
            results.append(gradsum.push_pull(own(2, seed=turn), False, "count"))
        gradsum.barrier()
    return results


@program
def sum_over_some_ranks():
    gradsum.declare("some", gradsum.Policy(ranks=(1,)))
    result = gradsum.push_pull(own(2), name="some") if gradsum.rank() == 1 else None
    gradsum.barrier()
    return result


@program
def broadcasts():
    rank = gradsum.rank()
    tensors = {"float": own(2), "bool": own(4) > 0, "int": torch.tensor(rank)}
    gradsum.broadcast_parameters(tensors, root_rank=1)
    model = make_mlp(rank)
    optimizer = make_sgd(model, lr=0.1 + rank)
    train(model, optimizer, range(1 - rank))
    gradsum.broadcast_optimizer_state(optimizer)
    gradsum.broadcast_parameters(model.state_dict())
    train(model, optimizer, range(1))
    value = gradsum.broadcast_object({"rank": rank, "more": (None, "text", own(1))}, 1)
    return [tensors, value, flatten(model), name_error(lambda: gradsum.assert_in_sync(model))]


# -- compression ----------------------------------------------------------------------------------


def make_gradient(step):
    """Return 8,192 values with distinct magnitudes, so that top-k has no ties."""
    index = torch.arange(8192)
    magnitudes = index * (101 + 14 * step + 6 * gradsum.rank()) % 8209 + 1
    return magnitudes * (1 - 2 * (index % (3 + gradsum.rank()) == 0)) / 8192


@program
def compressed_sums():
    results = {}
    for name in ("fp16", "bf16", "int8", "fp8", "onebit", "topk:0.1"):
        results[name] = summarize(gradsum.push_pull(make_gradient(0), name=name, compression=name))
    results["small"] = gradsum.push_pull(own(3) / 3, name="small", compression="int8")
    return results


@program
def randomly_compressed_sums():
    """The random numbers may change; the fraction that is sent and the mean error may not."""
    exact = gradsum.push_pull(make_gradient(0), name="exact")
    sparse = gradsum.push_pull(make_gradient(0), name="randomk", compression="randomk:0.25")
    dithered = gradsum.push_pull(make_gradient(0), name="dithering", compression="dithering:7")
    gradsum.assert_in_sync({"sparse": sparse, "dithered": dithered})
    errors = dithered - exact
    fraction = round(sparse.count_nonzero().item() / 8192, 2)
    return [fraction, 0 < errors.abs().max().item() < 2 / 7, errors.mean().abs().item() < 0.01]


@program
def compressed_training():
    results = {}
    for name in ("bf16", "int8+ef", "topk:0.1+ef", "topk:0.1+ef+nesterov:0.5"):
        model = nn.ParameterDict({f"weight{len(results)}": torch.zeros(8192)})
        (weight,) = model.parameters()
        optimizer = torch.optim.SGD([weight], lr=0.25)
        gradsum.DistributedOptimizer(optimizer, model.named_parameters(), compression=name)
        train(weight, optimizer, range(3), lambda weight, step: weight @ make_gradient(step))
        results[name] = summarize(weight)
    return results


# -- optimizers and models ------------------------------------------------------------------------


@program
def optimizer_with_scheduler():
    model = make_mlp()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer = gradsum.DistributedOptimizer(optimizer, model.named_parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    for step in range(6):
        train(model, optimizer, [step])
        scheduler.step()
    gradsum.assert_in_sync(model)
    return [flatten(model), optimizer.windows]


@program
def optimizer_accumulation():
    model = make_mlp()
    optimizer = wrap(model, backward_passes_per_step=2)
    for step in range(4):
        if step == 2:
            optimizer.set_backward_passes_per_step(1)
        optimizer.zero_grad()
        with optimizer.no_sync() if step >= 2 else contextlib.nullcontext():
            compute_loss(model, 2 * step).backward()
        compute_loss(model, 2 * step + 1).backward()
        optimizer.step()
    return [flatten(model), optimizer.windows]


@program
def optimizer_clipping():
    model, results = make_mlp(), []
    optimizer = wrap(model)
    for step in range(2):
        optimizer.zero_grad()
        compute_loss(model, step).backward()
        if step == 0:
            results.append(model[0].bias.grad.clone())  # still this rank's own
            optimizer.synchronize()
            results.append(model[0].bias.grad.clone())
            results.append(nn.utils.clip_grad_norm_(model.parameters(), 0.1))
        else:
            results.append(gradsum.clip_grad_norm_(model.parameters(), 0.1))
        optimizer.step()
    return [results, flatten(model)]


@program
def optimizer_with_scaler():
    """Rank 1 overflows in the second step."""
    model, scales = make_mlp(), []
    optimizer = wrap(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=2)
    for step in range(4):
        optimizer.zero_grad()
        factor = torch.inf if (step, gradsum.rank()) == (1, 1) else 1
        scaler.scale(compute_loss(model, step) * factor).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    return [scales, flatten(model)]


@program
def optimizer_with_unused_parameters():
    model = nn.ParameterDict({name: torch.ones(2) for name in ("both", "none", "one")})
    optimizer = gradsum.DistributedOptimizer(
        make_sgd(model, weight_decay=0.5), model.named_parameters()
    )
    used = ("both", "one")[: 1 + gradsum.rank()]
    train(model, optimizer, range(2), lambda m, step: sum(m[n] @ own(2, seed=step) for n in used))
    return [flatten(model), [parameter.grad for parameter in model.parameters()]]


@program
def cross_barrier():
    model = make_mlp()
    optimizer = wrap(model, cross_barrier=True)
    train(model, optimizer, range(3))
    midway = flatten(model.state_dict())
    train(model, optimizer, range(3, 6))
    optimizer.flush()
    return [midway, flatten(model)]


@program
def join_with_uneven_data():
    model = make_mlp()
    optimizer = wrap(model)
    train(model, optimizer, range(2 + 2 * gradsum.rank()))
    results = [gradsum.join(), flatten(model)]
    train(model, optimizer, range(4, 6))
    return [*results, flatten(model)]


@program
def byteps_data_parallel():
    model = make_mlp(gradsum.rank())
    wrapped, optimizer = gradsum.DistributedDataParallel(model), make_sgd(model)
    train(wrapped, optimizer, range(3))
    optimizer.zero_grad()
    with wrapped.no_sync():
        compute_loss(wrapped, 3).backward()
    local = model[0].bias.grad.clone()
    compute_loss(wrapped, 4).backward()
    return [flatten(model), local, model[0].bias.grad]


@program
def attach_to_ddp():
    with torch_group("gloo", "attach"):
        model = gradsum.torch.attach(nn.parallel.DistributedDataParallel(make_mlp(gradsum.rank())))
        optimizer = make_sgd(model)
        train(model, optimizer, range(3))
        with model.no_sync():
            compute_loss(model, 3).backward()
        compute_loss(model, 4).backward()
        optimizer.step()
    return flatten(model)


@program
def backend():
    with torch_group("gradsum", "backend"):
        total, mean, largest, sent, gathered = own(2), own(2), own(2), own(2), torch.zeros(4)
        integers = torch.tensor([-3, 4]) * (1 + gradsum.rank())
        dist.all_reduce(total, async_op=True).wait()
        dist.all_reduce(mean, dist.ReduceOp.AVG)
        dist.all_reduce(integers, dist.ReduceOp.AVG)
        dist.all_reduce(largest, dist.ReduceOp.MAX)
        dist.broadcast(sent, 1)
        dist.all_gather_into_tensor(gathered, own(2))
        model = nn.parallel.DistributedDataParallel(make_mlp(gradsum.rank()))
        train(model, make_sgd(model), range(3))
        dist.barrier()
        return [dist.get_backend(), total, mean, integers, largest, sent, gathered, flatten(model)]


def train_in_nodes():
    model = gradsum.torch.attach(nn.parallel.DistributedDataParallel(make_mlp(gradsum.rank())))
    optimizer = make_sgd(model)
    train(model, optimizer, gradsum.State(model=model, optimizer=optimizer).steps(3))
    total = own(2)
    dist.all_reduce(total)
    return {
        "node": [dist.get_rank(), dist.get_world_size(), total],
        "job": [gradsum.rank(), gradsum.size(), gradsum.push_pull(own(2), False, "total")],
        "weights": flatten(model),
    }


@program
@in_nodes(size=2)
def ddp_in_one_node():
    return train_in_nodes()


@program
@in_nodes(size=1)
def ddp_in_two_nodes():
    return train_in_nodes()


# -- local steps ----------------------------------------------------------------------------------


@program
def local_sgd():
    model = make_mlp()
    optimizer = make_sgd(model)
    with gradsum.LocalSGD(model, optimizer, sync_every=3):
        train(model, optimizer, range(5))
        midway = flatten(model)
        train(model, optimizer, range(5, 8))
    return [midway, flatten(model)]


@program
def local_sgd_with_uneven_data():
    model = make_mlp()
    optimizer = make_sgd(model)
    with gradsum.LocalSGD(model, optimizer, sync_every=3):
        train(model, optimizer, range(4 + 5 * gradsum.rank()))
        gradsum.join()
    return flatten(model)


@program
def diloco():
    model = make_mlp()
    inner, outer = make_sgd(model), make_sgd(model, lr=0.7, momentum=0.9, nesterov=True)
    with gradsum.DiLoCo(model, inner, outer, sync_every=4, fragments=2, overlap=1) as block:
        train(model, inner, range(6))
        block.flush()
        midway = flatten(model)
        train(model, inner, range(6, 13))
    return [midway, flatten(model)]


@program
def bounded_staleness():
    """The gradients do not depend on the weights, so timing does not change the result."""
    model = nn.ParameterDict({"weight": torch.zeros(3)})
    optimizer = make_sgd(model, lr=0.25, momentum=0)
    gradsum.DistributedOptimizer(optimizer, model.named_parameters(), slack=2, window=2)
    train(model, optimizer, range(7), lambda model, step: model["weight"] @ own(3, seed=step))
    optimizer.flush()
    return flatten(model)


# -- gradsum.horovod ------------------------------------------------------------------------------


@program
def horovod_reductions():
    changed = own(2)
    ops = {name: getattr(hvd, name) for name in ("Average", "Sum", "Min", "Max", "Product")}
    return {name: hvd.allreduce(own(3), op=op) for name, op in ops.items()} | {
        "scaled": hvd.allreduce(own(2), op=hvd.Sum, prescale_factor=2, postscale_factor=0.25),
        "integers": hvd.allreduce(torch.tensor([-3, 3]) * gradsum.rank()),
        "fp16": hvd.allreduce(own(2) + 2.0**-14, compression=hvd.Compression.fp16),
        "in place": [hvd.allreduce_(changed) is changed, changed],
        "async": hvd.synchronize(hvd.allreduce_async(own(2), name="async")),
        "grouped": hvd.grouped_allreduce([own(1), own(2)], op=hvd.Sum),
        "scattered": hvd.reducescatter(own(3, 2)),
        "sparse": hvd.sparse_allreduce_async(own(3, 2).relu().to_sparse(1), "sparse")(),
    }


@program
def horovod_matches_unnamed_calls_by_shape():
    rank = hvd.rank()
    shapes = {"a": 2, "b": 3, "c": 2}
    tensors = {key: torch.full((size,), 10.0 * ord(key) + rank) for key, size in shapes.items()}
    handles = {key: hvd.allreduce_async(tensors[key]) for key in ("acb", "bac")[rank]}
    results = [hvd.synchronize(handles[key]) for key in "abc"]
    if rank == 0:
        handle = hvd.allreduce_async(tensors["a"])
    results.append(hvd.allreduce(tensors["b"]))
    return [*results, hvd.allreduce(tensors["a"]) if rank else hvd.synchronize(handle)]


@program
def horovod_gathers():
    rank = hvd.rank()
    return {
        "uneven": hvd.allgather(own(1 + rank, 2)),
        "bool": hvd.allgather(own(4) > 0),
        "grouped": hvd.grouped_allgather([own(rank), own(1)]),
        "objects": [hvd.allgather_object({"rank": rank}), hvd.broadcast_object([rank], 1)],
        "broadcast": [hvd.broadcast(own(2), 1), hvd.broadcast_(own(2), 0)],
        "alltoall": [hvd.alltoall(own(4)), hvd.alltoall(own(3), [1 + rank, 2 - rank])],
        "machines": [hvd.cross_rank(), hvd.cross_size(), hvd.is_homogeneous()],
        "mismatch": [name_error(lambda: hvd.allreduce(own(1 + rank))), hvd.allreduce(own(1))],
    }


@program
def horovod_gradients():
    weight = nn.Parameter(own(2))
    calls = hvd.allreduce, hvd.allgather, hvd.alltoall, hvd.reducescatter
    losses = [call(weight).square().sum() for call in (*calls, lambda x: hvd.broadcast(x, 1))]
    return [torch.autograd.grad(loss, weight)[0] for loss in losses]


@program
def horovod_process_sets():
    last = hvd.add_process_set([1])
    total = hvd.allreduce(own(2), process_set=last) if last.included() else None
    hvd.barrier()
    return [total, last.size(), hvd.remove_process_set(last)]


@program
def horovod_training():
    model = make_mlp(hvd.rank())
    hvd.broadcast_parameters(model.state_dict(), root_rank=1)
    optimizer = hvd.DistributedOptimizer(make_sgd(model), model.named_parameters(), op=hvd.Sum)
    train(model, optimizer, range(3 - hvd.rank()))
    return [hvd.join(), flatten(model), hvd.allgather(own(1))]


@program
def horovod_elastic_state():
    model = make_mlp(hvd.rank())
    optimizer = hvd.DistributedOptimizer(make_sgd(model), model.named_parameters())

    @hvd.elastic.run
    def run(state):
        train(model, optimizer, range(2))
        state.batch += 2
        state.commit()
        train(model, optimizer, range(2, 3))
        state.batch += 1
        state.restore()
        return [state.batch, flatten(model)]

    return run(hvd.elastic.TorchState(model, optimizer, batch=10 + hvd.rank()))


# -- embeddings -----------------------------------------------------------------------------------


def compute_embedding_loss(model, step):
    return (model(make_ids(step)) - 0.5).square().mean()


@program
def sparse_gradients():
    """The table is too large to be sent whole."""
    model = fill(nn.Sequential(nn.Embedding(10_000, 2, sparse=True), nn.Linear(2, 1)))
    optimizer = make_sgd(model, momentum=0)
    gradsum.DistributedOptimizer(optimizer, model=model, sparse_gradients=True)
    train(model, optimizer, range(3), compute_embedding_loss)
    gradient = model[0].weight.grad
    rows = torch.sparse_coo_tensor([[1, 2 + gradsum.rank()]], own(2, 2), (4, 2))
    total = gradsum.push_pull(rows, False, "rows", sparse_gradients=True)
    return [model[0].weight[:7], flatten(model[1]), gradient.indices(), gradient.values(), total]


@program
def sparse_gradients_without_the_option():
    model = fill(nn.Embedding(6, 2, sparse=True))
    train(model, wrap(model), range(2), compute_embedding_loss)
    return [model.weight, model.weight.grad]


@program
def hosted_initial_rows():
    table = gradsum.HostedEmbedding("initial", 4, 2, std=0.5, seed=3, padding_idx=1, lr=0.1)
    return [table.fetch_weight(), name_error(lambda: table(torch.tensor([4])))]


@program
def hosted_training():
    results = {}
    for rule in ("sgd", "adagrad", "sparse_adam"):
        table = gradsum.HostedEmbedding(rule, 6, 2, optimizer=rule, lr=0.1, partitions=2)
        table.load(make_values(1, 6, 2))
        optimizer = make_sgd(table, momentum=0)
        gradsum.DistributedOptimizer(optimizer, table.named_parameters(prefix=rule))
        train(table, optimizer, range(3), compute_embedding_loss)
        results[rule] = table.fetch_weight()
    return results


@program
def hosted_training_with_sparse_adam():
    table = gradsum.HostedEmbedding("adam", 6, 2, optimizer="sparse_adam")
    table.load(make_values(1, 6, 2))
    optimizer = torch.optim.SparseAdam(table.parameters(), lr=0.05)
    gradsum.DistributedOptimizer(optimizer, model=table)
    train(table, optimizer, range(3), compute_embedding_loss)
    return table.fetch_weight()


@program
def hosted_bags_with_clipping():
    table = gradsum.HostedEmbeddingBag("bags", 6, 2, mode="mean", replicas=2)
    table.load(make_values(1, 6, 2))
    model, norms = nn.Sequential(table, fill(nn.Linear(2, 1))), []
    optimizer = gradsum.DistributedOptimizer(make_sgd(model, momentum=0), model=model)
    for step in range(3):
        optimizer.zero_grad()
        loss = compute_embedding_loss(model, step)
        table.prefetch(make_ids(step + 1))
        loss.backward()
        norms.append(gradsum.clip_grad_norm_(model.parameters(), 0.25))
        optimizer.step()
    return [norms, gradsum.full_state_dict(model)]


# -- split models and freezing --------------------------------------------------------------------


def make_pipeline(model, **options):
    return gradsum.Pipeline(
        model,
        lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.5),
        example=make_batch(0, 0),
        loss_fn=nn.functional.mse_loss,
        **options,
    )


@program
def pipeline():
    pipe = make_pipeline(make_blocks(), stages=[[0, 1]], cut=[1], microbatches=2, max_grad_norm=0.3)
    losses = [pipe.step(*make_batch(step, pipe.replica)) for step in range(3)]
    return {
        "place": [pipe.stage, pipe.stages, pipe.replica, pipe.replicas],
        "losses": losses,
        "norm": float(pipe.grad_norm),
        "evaluation": pipe.evaluate(*make_batch(3, pipe.replica)),
        "weights": flatten(gradsum.full_state_dict(pipe.model)),
    }


@program
def pipeline_in_waves():
    pipe = make_pipeline(make_blocks(), stages=[[0, 1]], cut=[2], in_flight=2)
    for step in range(3):
        pipe.step(*make_batch(step, pipe.replica))
    return flatten(gradsum.full_state_dict(pipe.model))


@program
def pipeline_that_shrinks():
    pipe = make_pipeline(make_blocks(), stages=[[0, 1]], cut=[2], microbatches=2)
    losses = [pipe.step(*make_batch(0, pipe.replica))]
    pipe.model[:2].requires_grad_(False)
    pipe.rebalance(2, stages=1)
    losses += [pipe.step(*make_batch(step, pipe.replica)) for step in (1, 2)]
    return [losses, pipe.replicas, flatten(gradsum.full_state_dict(pipe.model))]


@program
def pipeline_with_given_microbatches():
    def draw(step):
        inputs, targets = make_batch(step, 0)
        return gradsum.Microbatches([(inputs[:1], targets[:1]), (inputs[1:], targets[1:])])

    pipe = make_pipeline(make_blocks(), stages=[[0, 1]], cut=[2])
    losses = [pipe.step(draw(step)) for step in range(3)]
    return [losses, pipe.evaluate(draw(3)), flatten(gradsum.full_state_dict(pipe.model))]


@program
def pipeline_with_several_optimizers():
    pipe = gradsum.Pipeline(
        make_blocks(),
        lambda parameters: [
            torch.optim.SGD([p for p in parameters if p.ndim == 2], lr=0.1, momentum=0.5),
            torch.optim.AdamW([p for p in parameters if p.ndim == 1], lr=0.01),
        ],
        example=make_batch(0, 0),
        loss_fn=nn.functional.mse_loss,
        stages=[[0, 1]],
        cut=[2],
        max_grad_norm=0.3,
    )
    losses = [pipe.step(*make_batch(step, 0)) for step in range(3)]
    return [losses, len(pipe.optimizers), flatten(gradsum.full_state_dict(pipe.model))]


@program
def sharded_experts():
    model, results = gradsum.moe.shard(make_experts()), []
    optimizer = wrap(model)
    for step in range(3):
        optimizer.zero_grad()
        loss = compute_loss(model, step)
        balance = gradsum.moe.balance_loss(model)
        (loss + 0.1 * balance).backward()
        results.append([loss, balance, gradsum.clip_grad_norm_(model.parameters(), 0.5)])
        optimizer.step()
    tokens = {name: stats.tokens for name, stats in gradsum.moe.stats(model).items()}
    return [results, tokens, gradsum.full_state_dict(model)]


@program
def experts_with_capacity_and_bias():
    model = make_experts(capacity_factor=1.0)
    optimizer = wrap(model)
    with contextlib.closing(gradsum.moe.LossFreeBalancer(model, optimizer, rate=0.01)):
        train(model, optimizer, range(3))
    dropped = [stats.dropped for stats in gradsum.moe.stats(model).values()]
    return [dropped, flatten(model.state_dict())]


@program
def upcycled_experts():
    model = nn.Sequential()
    model.add_module("mlp", make_mlp())
    return gradsum.moe.replace(model, 2)(make_batch(0)[0])


def train_with_freezing(**options):
    model, frozen = make_blocks(5), []  # with this seed the second block has the smallest norm
    optimizer = wrap(model)
    freezer = gradsum.AutoFreeze(model, optimizer, every=2, **options)
    for step in range(6):
        train(model, optimizer, [step % 2])
        frozen.append(freezer.frozen)
    return [frozen, [parameter.requires_grad for parameter in model.parameters()], flatten(model)]


@program
def freezing_by_gradient_norms():
    return train_with_freezing()


@program
def freezing_by_schedule_with_cache():
    return train_with_freezing(schedule=[1, 3], cache="features")


# -- State ----------------------------------------------------------------------------------------


@program
def state_loops():
    data = TensorDataset(torch.arange(10), make_values(0, 10, 3))
    sampler, model, seen = gradsum.ElasticSampler(data, shuffle=False), make_mlp(gradsum.rank()), []
    optimizer = wrap(model)
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler, best=gradsum.rank())
    for epoch in state.epochs(2):
        for indices, inputs in state.batches(DataLoader(data, batch_size=2, sampler=sampler)):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            seen.append([epoch, state.step, indices.tolist()])
    return [seen, state.step, state.epoch, state.best, flatten(model)]


@program
def sampler_order():
    """It is that of DistributedSampler, which depends on torch's generator."""
    ours = gradsum.ElasticSampler(range(12), seed=3)
    theirs, results = DistributedSampler(range(12), 2, gradsum.rank(), seed=3), []
    state = gradsum.State(sampler=ours)
    for epoch in state.epochs(2):
        theirs.set_epoch(epoch)
        seen = [batch.item() for batch in state.batches(DataLoader(range(12), sampler=ours))]
        results.append([len(seen), seen == list(theirs)])
    return results


@program
def state_with_a_tensor():
    state = gradsum.State(center=own(2))
    for step in state.steps(3):
        state.center = state.center.lerp(gradsum.push_pull(own(2, seed=step), name="mean"), 0.5)
    return state.center


@program
def state_rollback():
    model, seen = make_mlp(), []
    optimizer = wrap(model)
    state = gradsum.State(model=model, optimizer=optimizer)
    for step in state.steps(4):
        train(model, optimizer, [len(seen)])
        seen.append(step)
        if len(seen) == 2:
            saved = copy.deepcopy(state.state_dict())
        elif len(seen) == 3:
            state.load_state_dict(saved)
    return [seen, state.step, flatten(model)]


@program
def constant_global_batch():
    data, model, seen = make_values(0, 11, 3), make_mlp(), []
    loader = DataLoader(data, batch_size=2, sampler=gradsum.ElasticSampler(data, shuffle=False))
    optimizer = wrap(model)
    state = gradsum.State(model=model, optimizer=optimizer, sampler=loader.sampler)
    for batch in state.batches(loader, global_batch=5):
        optimizer.zero_grad()
        for inputs in batch:
            batch.scale_loss(model(inputs).square().mean()).backward()
            seen.append([len(loader), len(inputs), batch.weight])
        optimizer.step()
    return [seen, gradsum.is_leader(), flatten(model)]
