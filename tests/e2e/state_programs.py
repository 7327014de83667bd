"""Programs whose State has unusual parts. See test_state_parts.py."""

from collections import Counter, OrderedDict
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.horovod as hvd
from tests.promises.models import flatten, make_mlp, make_sgd, make_values, train
from tests.promises.nodes import in_nodes


def make_plain_values(rank):
    return {
        "config": {"encoder": {"layers": [{"attention": {"heads": [(rank, {"a": [1]})]}}]}},
        "counts": Counter(seen=rank + 1),
        "recent": OrderedDict(b=rank, a=torch.tensor([rank])),
        "history": [rank] * 3000,
        "mask": torch.tensor([rank == 0, False]),
        "empty": [torch.zeros(0), torch.zeros(0, 2)],
        "expanded": torch.tensor([1.0 + rank]).expand(3),
        "transposed": make_values(rank, 2, 3).t(),
        "sparse": torch.eye(2).mul(rank + 1).to_sparse(),
        "temperature": nn.Parameter(torch.tensor(1.0 + rank)),
        "seed": 2**70 + rank,
    }


def plain_values():
    values = make_plain_values(gradsum.rank())
    names = np.array(["a", "bc"[gradsum.rank()]])
    totals = np.arange(3.0) + gradsum.rank()
    state = gradsum.State(names=names, totals=totals, **values)
    state.sync()
    received = {name: getattr(state, name) for name in values}
    return [received, values["history"], values["temperature"], names.tolist(), totals.tolist()]


class Tagger(nn.Module):
    """Has tied, frozen and normalized weights, and extra state."""

    def __init__(self, rank):
        super().__init__()
        torch.manual_seed(rank)
        self.first = nn.Linear(3, 3)
        self.second = nn.Linear(3, 3)
        self.second.weight = self.first.weight
        self.head = nn.utils.spectral_norm(nn.Linear(3, 3))
        self.first.bias.requires_grad_(False)
        self.labels = [f"of rank {rank}"]

    def forward(self, inputs):
        return self.head(self.second(self.first(inputs)))

    def get_extra_state(self):
        return {"labels": self.labels}

    def set_extra_state(self, state):
        self.labels = state["labels"]


def tied_and_normalized_model():
    model = Tagger(gradsum.rank())
    optimizer = gradsum.DistributedOptimizer(make_sgd(model), model=model)
    train(model, optimizer, gradsum.State(model=model, optimizer=optimizer).steps(3))
    return [model.state_dict(), model.second.weight is model.first.weight]


def make_state(**parts):
    model = gradsum.torch.attach(DistributedDataParallel(make_mlp()))
    return gradsum.State(model=model, optimizer=make_sgd(model), **parts)


@in_nodes(1)
def tensor_that_becomes_a_numpy_number():
    for total in (2, 4):
        state = make_state(best=torch.tensor(torch.inf))
        state.autosave("best", every=2)
        resumed = float(state.best)
        for step in state.steps(total):
            train(state.model, state.optimizer, [step])
            state.best = np.mean([8.0 - step, 6.0 - step])
    return [resumed, float(state.best), flatten(state.model)]


@in_nodes(1)
def probe_on_the_leader():
    """Train a second model on the leader only, and resume each node from its own file."""
    path = Path(f"probe-{gradsum.rank()}.pt")
    for total in (2, 4):
        probe = make_mlp(1)
        state = make_state(probe=probe, probing=torch.optim.Adam(probe.parameters()), offset=0)
        if path.exists():
            state.load_state_dict(torch.load(path))
        for step in state.steps(total):
            state.offset += 1 + gradsum.rank()
            train(state.model, state.optimizer, [step])
            if gradsum.is_leader():
                train(probe, state.probing, [step])
        torch.save(state.state_dict(), path)
    return [state.offset, flatten(state.model)]


class SampleCounter:
    """Counts on each rank, and saves the node's total."""

    def __init__(self):
        self.earlier = 0
        self.own = 0

    def state_dict(self):
        total = torch.tensor(self.own)
        dist.all_reduce(total)
        return {"total": self.earlier + int(total)}

    def load_state_dict(self, state_dict):
        self.earlier = state_dict["total"]
        self.own = 0


def count_samples(state, total):
    for step in state.steps(total):
        train(state.model, state.optimizer, [step])
        state.counter.own += 4 + gradsum.rank()
    return [state.counter.state_dict()["total"], flatten(state.model)]


@in_nodes(2)
def part_that_sums():
    return count_samples(make_state(counter=SampleCounter()), 4)


@in_nodes(2)
def autosaved_part_that_sums():
    for total in (2, 4):
        state = make_state(counter=SampleCounter())
        state.autosave("counter", every=2)
        result = count_samples(state, total)
    return result


def horovod_state_with_history():
    history = [hvd.rank()]
    state = hvd.elastic.TorchState(make_mlp(), history=history, best={"step": None})

    @hvd.elastic.run
    def run(state):
        for step in range(3):
            state.history.append(10 + step)
            state.best = {"step": step}
            if step < 2:
                state.commit()
        state.restore()
        state.sync()

    run(state)
    return [state.history, state.best, history[0]]
