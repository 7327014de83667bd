"""Sharded state of other kinds than Adam's, between nodes of one rank that are threads."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer

from gradsum.worker.data_parallel.local_sgd.frontends import LocalSteps
from gradsum.worker.elastic.state import State
from gradsum.worker.steps.weights import to_local
from tests.worker.naive_nodes import run_nodes


@pytest.fixture
def mesh():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


def list_state(optimizer):
    return [to_local(value) for state in optimizer.state.values() for value in state.values()]


def take_step(optimizer, value):
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.grad = torch.full_like(parameter, value)
    optimizer.step()


def test_zero_shards_and_dtensors_of_another_dtype_are_sent(mesh):
    nodes = []
    for rank in range(2):
        plain, sharded = torch.nn.Linear(3, 2), torch.nn.Linear(3, 2).bfloat16()
        fully_shard(sharded, mesh=mesh)
        zero = ZeroRedundancyOptimizer(plain.parameters(), torch.optim.Adam, lr=0.1 + rank)
        average = sharded.weight.detach().float() + 1e-4
        nodes.append({"plain": plain, "sharded": sharded, "zero": zero, "average": average})
    take_step(nodes[0]["zero"], 1.0)

    def work(client, rank):
        state = State(client, nodes[rank])
        state.sync()
        assert state.average.dtype == torch.float32
        assert state.average.placements == state.sharded.weight.placements
        assert [o.param_groups[0]["lr"] for o in (state.zero, state.zero.optim)] == [0.1, 0.1]
        return [
            *map(to_local, (state.average, state.sharded.weight)),
            *list_state(state.zero.optim),
        ]

    sender, receiver = run_nodes(2, work)
    assert len(sender) == 8
    torch.testing.assert_close(receiver, sender, rtol=0, atol=0)


def test_a_counterparts_file_restores_the_outer_optimizer_of_sharded_diloco(mesh, monkeypatch):
    monkeypatch.setattr(dist, "all_gather_object", lambda values, own: values.__setitem__(0, own))
    models = [torch.nn.Linear(3, 2) for _ in range(2)]
    for model in models:
        fully_shard(model, mesh=mesh)
    files = {}

    def work(client, rank):
        inner = torch.optim.SGD(models[rank].parameters(), lr=0.5)
        outer = torch.optim.SGD(models[rank].parameters(), lr=1.0, momentum=0.9)
        state = State(client, {"model": models[rank], "inner": inner})
        with LocalSteps(client, models[rank], inner, 1, outer=outer):
            take_step(inner, 1.0 + 2 * rank)
            files[rank] = copy.deepcopy(state.state_dict())
            take_step(inner, 5.0)
            state.load_state_dict(files[1 - rank])
            return [value.flatten()[0].item() for value in list_state(outer)]

    assert run_nodes(2, work) == [pytest.approx([1.0, 1.0])] * 2
