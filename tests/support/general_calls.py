"""Every call of a process group, on CPUs or GPUs. Each check knows the values that it must get.

Only ranks import this module. A check takes its device, and uses the default group.
"""

import warnings

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed import ReduceOp
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.fx.experimental.proxy_tensor import make_fx
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

LENGTHS = 3, 20_000  # NCCL moves only the larger tensors within a machine


def _draw(device, *shape):
    """Return this rank, the group's size, and the same small integers for each rank."""
    size = dist.get_world_size()
    data = torch.randint(1, 4, (size, *shape), generator=torch.Generator().manual_seed(0))
    return dist.get_rank(), size, data.float().to(device)


def _expect(found, expected):
    found = torch.stack(found) if isinstance(found, list) else found
    assert torch.equal(found.cpu(), expected.cpu()), (found, expected)


def _check_collectives(device, length, is_async):
    rank, size, data = _draw(device, dist.get_world_size(), length)
    own, last, started = data[rank], size - 1, []

    def check(out, expected, call, *args):
        started.append((call(*args, async_op=is_async), out, expected))

    def new(*shape):
        return own.new_zeros(*shape, length)

    check(out := own.clone(), data[last], dist.broadcast, out, last)
    check(out := own.clone(), data.amax(0), dist.all_reduce, out, ReduceOp.MAX)
    check(out := own.clone(), data.prod(0), dist.all_reduce, out, ReduceOp.PRODUCT)
    check(out := own.clone(), data.sum(0) if rank == 1 else None, dist.reduce, out, 1)
    check(out := list(new(size)), data[:, 0], dist.all_gather, out, own[0])
    check(out := new(size), data[:, 0], dist.all_gather_into_tensor, out, own[:1])
    check(out := new(), data.amin(0)[rank], dist.reduce_scatter, out, list(own), ReduceOp.MIN)
    check(out := new(size), data[:, rank], dist.all_to_all_single, out, own)
    check(out := list(new(size)), data[:, rank], dist.all_to_all, out, list(own))
    out = None if rank else list(new(size))
    check(out, None if rank else data[:, 0], dist.gather, own[0], out, 0)
    check(out := new(), data[1, rank], dist.scatter, out, list(own) if rank == 1 else None, 1)
    rows = size * (rank == last)
    out, sends = new(size * rows), [0] * last + [size]
    check(
        out, data.flatten(0, 1)[: len(out)], dist.all_to_all_single, out, own, [rows] * size, sends
    )
    for work, out, expected in started:
        if is_async:
            work.wait()
        if expected is not None:
            _expect(out, expected)


def collectives(device):
    for length in LENGTHS:
        for is_async in False, True:
            _check_collectives(device, length, is_async)


def overloads(device):
    rank, size, data = _draw(device, dist.get_world_size(), 5)
    world, own = dist.group.WORLD, data[rank]
    world.broadcast(out := own.clone(), 1).wait()
    _expect(out, data[1])
    world.allreduce(tensor=(out := own.clone()), op=ReduceOp.MAX).wait()
    _expect(out, data.amax(0))
    world.allgather(out := list(torch.zeros_like(data)), own).wait()
    _expect(out, data)
    world.scatter(out := torch.zeros_like(own[0]), list(own) if rank == 0 else [], 0).wait()
    _expect(out, data[0, rank])
    world.alltoall_base(out := torch.zeros_like(own), own, [], []).wait()
    _expect(out, data[:, rank])
    outs = [own.clone(), own[0].clone()]
    with dist.distributed_c10d._coalescing_manager():
        for out in outs:
            dist.all_reduce(out, ReduceOp.MIN)
    _expect(outs[0], data.amin(0))
    _expect(outs[1], data.amin(0)[0])


def futures(device):
    rank, _, data = _draw(device, 5)

    def spread(done):
        doubled = done.value()[0] * (rank + 1)
        dist.all_reduce(doubled, ReduceOp.MAX)
        return doubled

    future = dist.broadcast(data[rank].clone(), 1, async_op=True).get_future()
    _expect(future.then(spread).wait(), data[1] * len(data))


def objects(device):
    rank, size = dist.get_rank(), dist.get_world_size()
    dist.all_gather_object(gathered := [None] * size, "x" * rank)
    assert gathered == ["x" * each for each in range(size)]
    dist.scatter_object_list(own := [None], gathered, 1)
    dist.gather_object(own[0], again := None if rank else [None] * size)
    assert rank or again == gathered
    if rank == 0:
        dist.send_object_list([gathered], size - 1)
    elif rank == size - 1:
        dist.recv_object_list(own, 0)
        assert own == [gathered]


def transfers(device):
    for length in 3, 300_000:
        rank, size, data = _draw(device, length)
        others = [each for each in range(size) if each != rank]
        out = data.clone()
        out[others] = 0
        operations = [dist.P2POp(dist.irecv, out[each], each) for each in others]
        operations += [dist.P2POp(dist.isend, data[rank], each) for each in others]
        for work in dist.batch_isend_irecv(operations):
            work.wait()
        _expect(out, data)
        token = data[0] * (rank == 0)
        if rank > 0:
            dist.recv(token, rank - 1)
        if rank < size - 1:
            dist.send(token, rank + 1)
        _expect(token, data[0])


def layouts_and_modes(device):
    rank, _, data = _draw(device, 2, 3, 4, 5)
    images = data[rank].contiguous(memory_format=torch.channels_last)
    dist.broadcast(images, 1)
    _expect(images, data[1])
    weight = nn.Parameter(data[rank].clone())
    with torch.no_grad():
        dist.broadcast(weight, 0)
    _expect(weight.detach(), data[0])
    with torch.inference_mode():
        dist.all_reduce(out := data[rank] * 2, ReduceOp.MIN, async_op=True).wait()
    _expect(out, data.amin(0) * 2)
    out.untyped_storage().resize_(0)  # as FSDP does


def functional_collectives(device):
    rank, size, data = _draw(device, dist.get_world_size(), 4)
    world, own = dist.group.WORLD, data[rank]

    def mix(tensor):
        largest = functional.all_reduce(tensor, "max", world)
        return functional.all_to_all_single(largest + tensor, None, None, world) + 0

    _expect(mix(own), data[:, rank] + data.amax(0)[rank])
    _expect(torch.compile(mix, backend="aot_eager")(own), data[:, rank] + data.amax(0)[rank])
    operators = torch.ops._c10d_functional  # with which Inductor writes into its own buffers
    out = torch.zeros_like(data).flatten(0, 1)
    operators.wait_tensor(
        operators.all_gather_into_tensor_out(own, size, world.group_name, out=out)
    )
    _expect(out, data.flatten(0, 1))
    _, work = torch.ops.c10d.broadcast_([out := own.clone()], world.boxed(), 1, 0)
    dist.Work.unbox(work).wait()
    _expect(out, data[1])


def dtensors(device):
    _, size, data = _draw(device, 2 * dist.get_world_size())
    mesh = dist.init_device_mesh(device.type, (size,))
    rows = distribute_tensor(data + dist.get_rank(), mesh, [Shard(0)])
    columns = rows.redistribute(mesh, [Shard(1)])
    _expect(columns.redistribute(mesh, [Replicate()]).to_local() + 0, data)
    _expect(columns.max().full_tensor() + 0, data.max())


class _Wrapper(torch.Tensor):
    """A subclass that runs operators itself, as the quantized weights of torchao do."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, inner):
        wrapper = cls._make_wrapper_subclass(cls, inner.shape, device=inner.device)
        wrapper.inner = inner
        return wrapper

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        return func(*tree_map_only(cls, lambda each: each.inner, args), **kwargs or {})


class _Log(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.names.append(str(func))
        return func(*args, **kwargs or {})


def traces_and_subclasses(device):
    rank, _, data = _draw(device, dist.get_world_size(), 4)

    def mix(tensor):
        tensor, out = tensor.clone(), torch.empty_like(tensor)
        dist.all_to_all_single(out, tensor)
        dist.broadcast(out, 1)
        return out

    _expect(make_fx(mix)(torch.zeros_like(data[0]))(data[rank]), data[:, 1])
    out = data[rank].clone()
    with _Log() as log:
        dist.all_reduce(out, ReduceOp.MAX)
    _expect(out, data.amax(0))
    assert log.names == ["c10d.allreduce_.default"], log.names
    dist.broadcast(_Wrapper(out := data[rank].clone()), 1)
    _expect(out, data[1])


def models(device):
    rank, size, data = _draw(device, 4, 6)
    torch.manual_seed(rank)
    model = nn.parallel.DistributedDataParallel(nn.BatchNorm1d(6).to(device))
    for _ in range(2):
        model(data[rank]).sum().backward()
    torch.manual_seed(0)
    sharded = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 1)).to(device)
    expected = sharded(data[rank]).detach()
    mesh = dist.init_device_mesh(device.type, (size,))
    for module in *sharded, sharded:
        fully_shard(module, mesh=mesh)
    for _ in range(2):
        (output := sharded(data[rank])).sum().backward()
    torch.testing.assert_close(output.detach(), expected)


def pipelines(device):
    with warnings.catch_warnings(action="ignore"):
        from torch.distributed.pipelining import PipelineStage, Schedule1F1B
    rank, size, data = _draw(device, 2, 6)
    layer = nn.Linear(6, 6, bias=False, device=device)
    nn.init.eye_(layer.weight)
    stage = PipelineStage(layer, rank, size, device)
    schedule = Schedule1F1B(stage, size, lambda output, _: output.sum(), scale_grads=False)
    batch = data.flatten(0, 1)
    schedule.step(*[batch] * (rank == 0), target=batch if rank == size - 1 else None)
    _expect(layer.weight.grad, batch.sum(0).expand(6, 6))


CHECKS = (
    collectives,
    overloads,
    futures,
    objects,
    transfers,
    layouts_and_modes,
    functional_collectives,
    dtensors,
    traces_and_subclasses,
    models,
    pipelines,
)
