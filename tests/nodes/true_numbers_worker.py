"""Trains in many ways, and checks the steps that each reports and the warning that it gets."""

import contextlib
import logging.handlers
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gradsum
from gradsum.deploy.run.summary import describe_run
from gradsum.worker.session.global_session import default
from gradsum.worker.steps import progress

STEPS = 6


class Subclass(torch.optim.SGD):
    def step(self):
        super().step()


class Traceable(torch.optim.Optimizer):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.detach().sub_(parameter.grad, alpha=0.01)


def sgd(module):
    return torch.optim.SGD(module.parameters(), lr=0.01)


def train(model, *steps, passes=1):
    for _ in range(STEPS):
        model.zero_grad()
        for _ in range(passes):
            loss = model(torch.randn(4, 16)).square().mean()
            loss.backward()
        for step in steps:
            step()
        dist.all_reduce(loss.detach())


@contextlib.contextmanager
def expect(warning=None, share="", broadcasts=True):
    """Yield a model, and watch the block as if it were a job of its own."""
    client, records = default.get(), logging.handlers.BufferingHandler(100)
    records.addFilter(lambda record: record.module == "bypass")
    logging.getLogger("gradsum.worker").addHandler(records)
    client.features.announced.clear()
    progress._counters[:] = [counter := client.features.keep(progress.StepCounter(client))]
    model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 16))
    if broadcasts:
        gradsum.broadcast_parameters(model.state_dict(), root_rank=0)
    yield model
    counter.close()
    assert client.session.job.notes["trained"][0] == STEPS, client.session.job.notes
    found = [record.getMessage() for record in records.buffer]
    assert len(found) == bool(warning and dist.get_rank() == 0), found
    assert all(warning in text for text in found), found
    dist.barrier()
    lines = describe_run(Path(os.environ["GRADSUM_NODE"]), None)
    assert lines[0].startswith(f"steps: {STEPS}, ") and share in lines[1], lines
    dist.barrier()


def main():
    dist.init_process_group("gloo")
    with expect(share=" 4% ") as model:  # one broadcast, 24 gathers and scatters
        train(fully_shard(model), sgd(model).step)
    assert default.get().session.job.notes["bypassed"]
    with expect() as model:
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
        train(fully_shard(model, mesh=mesh), sgd(model).step)
    with expect() as model:
        second = Subclass(model[1].parameters(), lr=0.01)
        train(DistributedDataParallel(model), sgd(model[0]).step, second.step, passes=3)
    assert not default.get().session.job.notes["bypassed"]
    with expect() as model:
        train(DistributedDataParallel(model), torch.compile(sgd(model).step, backend="eager"))
    with expect() as model:
        traceable = Traceable(model.parameters(), {})
        step = torch.compile(lambda: traceable.step(), backend="eager", fullgraph=True)
        train(DistributedDataParallel(model), step)
    with expect("DistributedOptimizer", share="100%") as model:
        train(model, lambda: sgd(model).step())
    with expect(broadcasts=False) as model:  # as in an unedited script that trains an ensemble
        train(model, sgd(model).step)
    with expect() as model:

        def average():
            for name, parameter in model.named_parameters():
                parameter.grad = gradsum.push_pull(parameter.grad, name=name)

        train(model, average, sgd(model).step, gradsum.mark_step)
    with expect("DistributedOptimizer") as model:
        wrapped = gradsum.DistributedOptimizer(sgd(model[0]), model=model[0])
        train(model, wrapped.step, sgd(model[1]).step)
    with expect() as model:
        wrapped = gradsum.DistributedOptimizer(sgd(model), model=model, cross_barrier=True)
        train(model, wrapped.step)
        gradsum.flush()
    with expect() as model, gradsum.LocalSGD(model, optimizer := sgd(model), sync_every=50):
        train(model, optimizer.step)


if __name__ == "__main__":
    main()
