"""What scripts and libraries ask of a process group of NCCL."""

import gc
from datetime import timedelta
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed import ReduceOp, split_group
from torch.distributed import distributed_c10d as c10d
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from tests.cuda.cases.common import (
    DEVICE,
    LOCAL,
    RANK,
    SIZE,
    WIDTH,
    compute_loss,
    make_batch,
    make_model,
    needs_torch,
    train,
    within,
)

COLUMNS = [list(range(start, SIZE, 2)) for start in (0, 1)]
CYCLES_PER_SECOND = 1_500_000_000


def _own(length=4, dtype=torch.float32):
    return torch.full((length,), RANK + 1, device=DEVICE).to(dtype)


def _sum(group=None, op=ReduceOp.SUM, tensor=None):
    tensor = _own() if tensor is None else tensor
    dist.all_reduce(tensor, op, group)
    return tensor[0].item()


def barriers_wait_for_the_gpu():
    are_idle = []
    for options in {}, {"device_ids": [LOCAL]}:
        torch.cuda._sleep(CYCLES_PER_SECOND // 4)
        end = torch.cuda.current_stream().record_event()
        dist.barrier(**options)
        are_idle.append(end.query())
    return are_idle


def reductions():
    ops = [ReduceOp.SUM, ReduceOp.AVG, ReduceOp.MAX, ReduceOp.MIN, ReduceOp.PRODUCT]
    return [_sum(op=op) for op in (*ops, dist._make_nccl_premul_sum(0.5))]


def dtypes():
    names = "bool uint8 int64 float16 bfloat16 float64 complex64".split()
    return [str(_sum(tensor=_own(dtype=getattr(torch, name)))) for name in names]


def objects():
    gathered, sent = [None] * SIZE, [RANK]
    dist.all_gather_object(gathered, RANK)
    dist.broadcast_object_list(sent, 1, device=DEVICE)
    return gathered + sent


def uneven_gather():
    parts = [_own(1 + rank) for rank in range(SIZE)]
    dist.all_gather(parts, _own(1 + RANK))
    return torch.cat(parts).tolist()


def all_to_all():
    received = _own(SIZE)
    dist.all_to_all_single(received, _own(SIZE))
    return received.tolist()


def ring():
    received = _own()
    send = dist.P2POp(dist.isend, _own(), (RANK + 1) % SIZE)
    receive = dist.P2POp(dist.irecv, received, (RANK - 1) % SIZE)
    for work in dist.batch_isend_irecv([send, receive]):
        work.wait()
    return received[0].item()


def first_call_of_two_ranks():
    group, tensor = dist.new_group(), _own()
    if RANK == 0:
        dist.send(tensor, SIZE - 1, group)
    elif RANK == SIZE - 1:
        dist.recv(tensor, 0, group)
    return tensor[0].item()


def coalesced():
    values = []
    for device in None, DEVICE:
        for is_async in False, True:
            whole, part = _own(SIZE << 14), _own(1 << 14)
            calls = [(dist.all_reduce, part), (dist.all_gather_into_tensor, whole, part)]
            for call, *tensors in [*calls, (dist.reduce_scatter_tensor, part, whole)]:
                with c10d._coalescing_manager(device=device, async_ops=is_async) as batch:
                    call(*tensors)
                batch.wait()
                values.append(tensors[0][-1].item())
    return values


def functional_collectives():
    world, tensor = dist.group.WORLD, _own(SIZE << 14)
    results = [
        functional.all_reduce(tensor, "sum", world),
        functional.all_reduce(tensor, "max", world),
        functional.all_gather_tensor(tensor, 0, world),
        functional.reduce_scatter_tensor(tensor, "avg", 0, world),
        functional.all_to_all_single(tensor, None, None, world),
        functional.broadcast(tensor, 1, world),
    ]
    return [(result + 0)[-1].item() for result in results]


def methods_of_works():
    values = []
    for work in (
        dist.all_reduce(_own(), async_op=True),
        dist.broadcast(_own(), 1, async_op=True),
        dist.reduce_scatter_tensor(_own(1), _own(SIZE), async_op=True),
    ):
        doubled = work.get_future().then(lambda done: done.value()[0] * 2).wait()
        values += [doubled.sum().item(), int(work.get_future_result().wait()), work.is_completed()]
        values += [work.wait(), work.result()[0].sum().item()]
    return values


def asynchronous_calls_return_at_once():
    """The last rank makes its calls only after the first one has made them."""
    _sum()  # the first call may connect
    store, tensor = c10d._get_default_store(), _own(12)
    if RANK == SIZE - 1:
        store.wait(["started"], timedelta(seconds=60))
    dist.all_reduce(tensor[:4], async_op=True)
    dist.broadcast(tensor[4:8], 1, async_op=True)
    future = dist.all_reduce(tensor[8:], async_op=True).get_future()
    if RANK == 0:
        store.set("started", "")
    future.wait()
    return tensor.tolist()


def a_busy_stream_that_waits_delays_no_other():
    work, side = dist.all_reduce(_own(), async_op=True), torch.cuda.Stream()
    group, _ = dist.new_subgroups()  # between machines, a call with keys would block the host
    received, root = _own(), RANK - LOCAL + 1
    dist.broadcast(received, root, group)
    with torch.cuda.stream(side):
        if RANK == 0:
            dist.broadcast(
                received, root, group
            )  # the others make this call only after the next sum
        work.wait()
    value = _sum()
    if RANK != 0:
        dist.broadcast(received, root, group)
    side.synchronize()
    return value


def a_callback_synchronizes():
    def double(done):
        torch.cuda.synchronize(DEVICE)
        return done.value()[0] * 2

    future = dist.all_reduce(_own(), async_op=True).get_future().then(double)
    return [_sum(tensor=_own(1 << 16)), future.wait()[0].item()]


def awaited_tensors_are_freed():
    gc.collect()
    before = torch.cuda.memory_allocated()
    for _ in range(8):
        torch.cuda._sleep(CYCLES_PER_SECOND // 50)
        dist.broadcast(_own(1 << 18), 0, async_op=True).wait()
    return torch.cuda.memory_allocated() - before < 2 << 20


def subgroups():
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    column, _ = dist.new_subgroups_by_enumeration(COLUMNS, pg_options=options)
    machine, _ = dist.new_subgroups()
    values = [_sum(column), _sum(column, ReduceOp.MAX), _sum(machine)]
    dist.destroy_process_group(column)
    dist.destroy_process_group(machine)
    return values


def sums_of_a_split_group():
    group = split_group(split_ranks=COLUMNS, group_desc="column")
    total = functional.all_reduce(_own(1 << 14), "sum", group)[0].item()
    values = [_sum(group), total, group.group_desc, dist.get_backend(group)]
    dist.destroy_process_group(group)
    return values


def nested_and_partial_splits():
    whole = split_group(split_ranks=[list(range(SIZE))])
    values = []
    for ranks in [[SIZE - 1, 0]], [[0, 1]], COLUMNS:
        group = split_group(whole, ranks, timeout=timedelta(seconds=200))
        if isinstance(group, dist.ProcessGroup):
            parts = _own(group.size() << 14)
            dist.all_gather_into_tensor(parts, _own(1 << 14), group)
            values += [_sum(group), group.rank(), parts[0].item()]
            values += dist.get_process_group_ranks(group)
    machine, _ = dist.new_subgroups()
    return [*values, _sum(split_group(machine, [list(range(machine.size()))]))]


@needs_torch("2.16")
def pipeline_with_a_group_for_each_edge():
    from torch.distributed import config
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    inputs = [_own(SIZE * WIDTH).view(SIZE, WIDTH)] if RANK == 0 else []
    with config.patch(pipeline_per_edge_p2p=True):
        output = ScheduleGPipe(PipelineStage(make_model(), RANK, SIZE, DEVICE), SIZE).step(*inputs)
    return None if output is None else output.sum().item()


def sums_of_a_mesh():
    mesh = dist.init_device_mesh("cuda", (2, SIZE // 2), mesh_dim_names=("a", "b"))
    groups = mesh.get_group("a"), mesh.get_group("b"), mesh._flatten().get_group()
    return [_sum(group, tensor=_own(1 << 14)) for group in groups]


def names():
    world = dist.group.WORLD
    backend = type(world._get_backend(DEVICE)).__name__
    return [dist.get_backend(), dist.get_backend_config(), backend, world.group_name]


def timeouts():
    group = dist.new_group()
    c10d._set_pg_timeout(timedelta(seconds=300), group)
    c10d._add_ephemeral_timeout_for_all_pgs(timedelta(seconds=5))
    return [_sum(group), str(group._get_backend(DEVICE).options._timeout)]


def sequence_numbers_count_collectives():
    machine, _ = dist.new_subgroups()  # NCCL runs its calls even with keys
    count = machine._get_backend(DEVICE)._get_sequence_number_for_group
    before = count()
    dist.broadcast(_own(), RANK - LOCAL, machine)
    assert count() == before + 1  # gradsum finds the calls of torch's own groups by it
    operations = [dist.P2POp(op, _own(), RANK ^ 1, machine) for op in (dist.isend, dist.irecv)]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    return count() - before


def profiler():
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as recording:
        _sum()
    return any("all_reduce" in event.name for event in recording.events())


def hooks():
    world, seen = dist.group.WORLD, []
    world.register_pre_hook(7, lambda it: seen.append([it.name.name, it.input_tensors[0].tolist()]))
    world.register_post_hook(7, lambda it: seen.append([it.name.name, it.async_op]))
    _sum()
    dist.broadcast(_own(), 0, async_op=True).wait()
    world.unregister_pre_hook(7)
    world.unregister_post_hook(7)
    _sum()
    return seen


def memory_of_nccl():
    backend = dist.group.WORLD._get_backend(DEVICE)
    pool = torch.cuda.MemPool(backend.mem_allocator)
    with torch.cuda.use_mem_pool(pool):
        tensor = _own()
    backend.register_mem_pool(pool)
    value = _sum(tensor=tensor)
    backend.deregister_mem_pool(pool)
    return value


@within(1e-2)
def one_rank_wraps_all_reduce_and_reads_the_sums():
    original, norms = dist.all_reduce, []

    def measure(tensor, *args, **kwargs):
        if work := original(tensor, *args, **kwargs):
            work.wait()
        norms.append(tensor.float().norm().item())
        return work

    mesh = dist.init_device_mesh("cuda", (2, SIZE // 2), mesh_dim_names=("replicate", "shard"))
    hooked = DistributedDataParallel(make_model(), device_ids=[LOCAL])
    hooked.register_comm_hook(None, default_hooks.bf16_compress_hook)
    with mock.patch.object(dist, "all_reduce", measure if RANK == 0 else original):
        return train(hooked) + train(fully_shard(make_model(), mesh=mesh)) + norms


def _launch_backward_alone(model, key):
    """Let the second machine begin a backward pass only once rank 0 has launched all of its own."""
    train(model, steps=2)
    model.zero_grad()
    store, batch = c10d._get_default_store(), make_batch().requires_grad_()
    loss = compute_loss(model(batch))
    if RANK == 0:
        batch.register_hook(lambda _: store.set(key, ""))
    elif RANK >= SIZE // 2:
        store.wait([key], timedelta(seconds=60))
    loss.backward()
    return next(model.parameters()).grad.norm().item()


def ddp_overlaps():
    model = DistributedDataParallel(make_model(), device_ids=[LOCAL], bucket_cap_mb=0.2)
    return _launch_backward_alone(model, "DDP")


@within(1e-2)
def hsdp_overlaps_with_a_cast():
    mesh = dist.init_device_mesh("cuda", (2, SIZE // 2), mesh_dim_names=("replicate", "shard"))
    model, policy = make_model(), MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    for module in *model, model:
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return _launch_backward_alone(model, "HSDP")
