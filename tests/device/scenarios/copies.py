"""Each bucket is copied once in each direction, through memory that the first steps allocate."""

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gradsum.torch
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.tensors import broadcast_batches
from tests.device.counting_lanes import count_copies
from tests.device.run import device_scenario
from tests.e2e.scenarios.threads import no_array_calls, sum_every_kind

STEPS = 5


def make_small_model(run):
    return nn.Sequential(*(nn.Linear(32, 32) for _ in range(3))).to(run.device)


def choose_backend(run):
    """Gloo rejects the tensors of other accelerators than GPUs."""
    return "gloo" if run.device.type in ("cpu", "cuda") else "simccl"


def train_and_count(run, model, optimizer, count_buckets, is_packed=bool):
    counts, packed = [], []
    with count_copies(run.device) as lanes:
        for step in range(STEPS):
            optimizer.zero_grad()
            model(run.draw(step, 8, 32)).square().mean().backward()
            optimizer.step()
            counts.append(lanes and lanes.counts)
            packed.append(int(is_packed()))
    if lanes:
        # The plan that packs the gradients can arrive in any step, which allocates their buffer.
        copies, allocations = count_buckets(), torch.tensor(packed).diff()[1:].tolist()
        expected = [[count, copies, copies] for count in allocations]
        assert torch.tensor(counts).diff(dim=0)[1:].tolist() == expected, (counts, packed)


@device_scenario(service="plain")
def copies_of_small_gradients(run):
    model = make_small_model(run)
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model=model)
    packed = optimizer._gradients.pushes._packed
    train_and_count(run, model, optimizer, lambda: 1, lambda: bool(packed.positions))
    results = list(model.parameters())
    with count_copies(run.device) as lanes:
        for step in range(1, 4):
            results += gradsum.push_pull([run.draw(step, n) for n in range(1, 9)], name="list")
            if lanes:
                assert lanes.counts == (1, step, step), lanes.counts
                results[-1].cpu()  # a buffer is reused only after the device has read it
    return results


@device_scenario(service="plain")
def copies_of_ddp_buckets(run):
    run.init_process_group(choose_backend(run))
    ddp = nn.parallel.DistributedDataParallel(make_small_model(run), bucket_cap_mb=0.004)
    optimizer = torch.optim.SGD(gradsum.torch.attach(ddp).parameters(), 0.1)
    train_and_count(run, ddp, optimizer, lambda: len(ddp.reducer._get_zeros_like_grad_buckets()))
    return list(ddp.parameters())


@device_scenario(service="plain")
def copies_of_shards(run):
    """Only the first pass waits in FSDP's hooks, to see where gradients lie."""
    order = []

    def record(name, call):
        return lambda *args, **options: (order.append(name), call(*args, **options))[1]

    run.init_process_group(choose_backend(run))
    module = torch.get_device_module(run.habit.device_type)
    with module.device(run.rank), pytest.MonkeyPatch.context() as patch:  # FSDP uses that device
        mesh = init_device_mesh(run.device.type, (2, 1), mesh_dim_names=("node", "gpu"))["gpu"]
        model = make_small_model(run)
        for layer in model[:2]:
            fully_shard(layer, mesh=mesh)
        gradsum.torch.attach(fully_shard(model, mesh=mesh))
        for kind, name in ((AllReduce, "begin"), (Handle, "wait")):
            patch.setattr(kind, name, record(name, getattr(kind, name)))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        # FSDP frees gradients without record_stream, which the simulator would report.
        optimizer.register_step_post_hook(lambda *_: module.synchronize())
        train_and_count(run, model, optimizer, lambda: 3)
    assert order == ["begin", "wait"] * 3 + [*["begin"] * 3, *["wait"] * 3] * (STEPS - 1)
    return [each.to_local() for each in model.parameters()]


@device_scenario(service="plain", tolerance=0)
def copies_of_a_large_broadcast(run):
    results = []
    with count_copies(run.device) as lanes, pytest.MonkeyPatch.context() as patch:
        patch.setattr(broadcast_batches, "BATCH_BYTES", 1024 << run.rank)
        for root in (0, 1, 0):
            state = {str(n): run.draw(n, 200 + n) for n in range(30)}
            gradsum.broadcast_parameters(state, root)
            results += state.values()
    assert not lanes or lanes.allocations == 2
    return results


@device_scenario(service="plain")
def copies_of_gradients_that_only_others_have(run):
    model = make_small_model(run)
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model=model)
    run.train(optimizer, lambda step: model[: 2 + run.rank](run.draw(step, 8, 32)).square().mean())
    return list(model.parameters())


def train_with_codings(run, *names):
    results = []
    for name in names:
        weight = nn.Parameter(torch.zeros(8192, device=run.device))
        inner = torch.optim.SGD([weight], 0.1)
        optimizer = gradsum.DistributedOptimizer(inner, [(name, weight)], compression=name)
        run.train(optimizer, lambda s, w=weight: (w * run.draw(s, 8192)).sum(), "data_parallel")
        results.append(weight)
    return results


@device_scenario(service="slices of 4097", tolerance=0)
def copies_of_coded_slices(run):
    return train_with_codings(run, "int8+ef", "topk:0.1+ef+nesterov:0.5")


@device_scenario(service="relay", tolerance=0)
def copies_for_a_relay_that_codes(run):
    return train_with_codings(run, "fp8", "topk:0.1")


@device_scenario(service="plain")
def copies_of_compressed_fragments(run):
    model = nn.Sequential(nn.Linear(64, 65), nn.Linear(65, 64)).to(run.device)
    inner, outer = (torch.optim.SGD(model.parameters(), lr, 0.9) for lr in (0.1, 0.7))
    with gradsum.DiLoCo(model, inner, outer, 4, fragments=2, overlap=1, compression="int8+ef"):
        run.train(inner, lambda step: model(run.draw(step, 8, 64)).square().mean(), steps=7)
    return list(model.parameters())


@device_scenario(service="slices of 4097")
def copies_leave_the_io_thread_free(run):
    """The thread may only query events, which keeps the GIL."""
    with no_array_calls(run.stage):
        sum_every_kind(run.stage, run.device)
    return [torch.zeros(1)]
