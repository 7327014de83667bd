"""Programs of release 0.4.0 around ``State`` and its checkpoints, which share one pair of ranks."""

import contextlib
import copy
from collections import Counter, OrderedDict
from pathlib import Path

import numpy as np
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset

import gradsum
from gradsum.errors import NonFinite
from tests.promises.nodes import in_nodes

DATA = torch.linspace(-1, 2, 72).view(24, 3).sin()


def make_linear():
    torch.manual_seed(gradsum.rank())
    return nn.Linear(3, 1)


def wrap(model):
    return gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1, 0.9), model=model)


def make_replica():
    model = gradsum.torch.attach(DistributedDataParallel(make_linear()))
    return model, torch.optim.SGD(model.parameters(), 0.1, 0.9)


def train_step(model, optimizer, inputs):
    optimizer.zero_grad()
    loss = (model(inputs) - 1).square().mean()
    loss.backward()
    optimizer.step()
    return loss.detach()


def get_batch(step):
    return DATA[(2 * step + gradsum.rank()) % 6 :: 6]


def plain_values_at_the_start():
    """Starts all ranks from the first one's arrays, containers and trainable temperature."""
    rank = gradsum.rank()
    model, history = make_linear(), [rank] * 3000
    temperature = nn.Parameter(torch.tensor(1.0 + rank))
    config = {"model": {"encoder": {"layers": [{"attention": {"heads": [(rank, {"a": [1]})]}}]}}}
    values = {
        "config": config,
        "counts": Counter(seen=rank + 1),
        "recent": OrderedDict(b=rank, a=torch.tensor([rank])),
        "mask": torch.tensor([rank == 0, False]),
        "empty": [torch.zeros(0), torch.zeros(0, 2)],
        "expanded": torch.tensor([1.0 + rank]).expand(3),
        "transposed": (DATA[:2] + rank).t(),
        "sparse": torch.eye(2).mul(rank + 1).to_sparse(),
        "temperature": temperature,
        "seed": 2**70 + rank,
    }
    names, totals = np.array(["a", "bc"[rank]]), np.arange(3.0) + rank
    state = gradsum.State(model=model, history=history, names=names, totals=totals, **values)
    state.sync()
    received = {name: getattr(state, name) for name in values}
    return received, sum(history), names.tolist(), totals.tolist(), temperature, model.weight


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(3, 3), nn.Linear(3, 3)
        self.second.weight = self.first.weight
        self.norm, self.head = nn.BatchNorm1d(3), nn.utils.spectral_norm(nn.Linear(3, 1))
        self.first.bias.requires_grad_(False)
        self.labels = [f"of rank {gradsum.rank()}"]

    def forward(self, inputs):
        return self.head(self.second(self.norm(self.first(inputs))))

    def get_extra_state(self):
        return {"labels": self.labels}

    def set_extra_state(self, state):
        self.labels = state["labels"]


def tied_and_normalized_model():
    """Trains a model with tied, frozen and normalized weights, which each rank has seeded."""
    torch.manual_seed(gradsum.rank())
    model = Tagger()
    optimizer = wrap(model)
    state = gradsum.State(model=model, optimizer=optimizer)
    for step in state.steps(3):
        train_step(model, optimizer, get_batch(step))
    return model.state_dict(), model.second.weight is model.first.weight, torch.rand(1)


class BufferedLog:
    """Writes its lines at a checkpoint, which keeps their number."""

    def __init__(self):
        self.written, self.pending = [], []

    def state_dict(self):
        self.written, self.pending = self.written + self.pending, []
        return {"lines": list(self.written)}

    def load_state_dict(self, state_dict):
        self.written, self.pending = list(state_dict["lines"]), []


@in_nodes(1)
def autosave_and_train_longer():
    """Resumes an autosave with more epochs, and reads the weights with and without gradsum."""
    for epochs in (1, 3):
        model, optimizer = make_replica()
        average = torch.optim.swa_utils.AveragedModel(model.module)
        scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 5])
        loader = DataLoader(DATA, 4, sampler=gradsum.ElasticSampler(DATA))
        parts = {"average": average, "scheduler": scheduler, "sampler": loader.sampler}
        state = gradsum.State(model=model, optimizer=optimizer, log=BufferedLog(), **parts)
        state.autosave("longer", every=2)
        for _ in state.epochs(epochs):
            for inputs in state.batches(loader):
                state.log.pending.append(state.step)
                train_step(model, optimizer, inputs)
                scheduler.step()
                average.update_parameters(model.module)
    loaded, plain = make_linear(), {"model": make_linear().state_dict()}
    gradsum.load_checkpoint("longer", loaded)
    dcp.load(plain, checkpoint_id="longer", no_dist=True)
    return loaded.weight, plain, average.state_dict(), state.log.state_dict(), state.step


@in_nodes(1)
def resume_from_each_ranks_file():
    """Saves a State on every node within an epoch, and resumes with each node's own sum."""
    path = Path(f"own-{gradsum.rank()}.pt")
    for last in (4, None):
        model, optimizer = make_replica()
        loader = DataLoader(DATA, 4, sampler=gradsum.ElasticSampler(DATA))
        state = gradsum.State(model=model, optimizer=optimizer, sampler=loader.sampler, total=0.0)
        if path.exists():
            state.load_state_dict(torch.load(path))
        with contextlib.suppress(InterruptedError):
            for _ in state.epochs(3):
                for inputs in state.batches(loader):
                    state.total += float(train_step(model, optimizer, inputs + torch.rand(3)))
                    if state.step == last:
                        torch.save(state.state_dict(), path)
                        raise InterruptedError
    return model.module.weight, state.total, state.step


def roll_back_in_the_loop():
    """Goes back to a checkpoint in memory once, and halves the learning rate."""
    model = make_linear()
    optimizer, losses, saved = wrap(model), [], None
    state = gradsum.State(model=model, optimizer=optimizer, losses=losses)
    visited = []
    for step in state.steps(6):
        visited.append(step)
        losses.append(float(train_step(model, optimizer, get_batch(step))))
        if step == 1:
            saved = copy.deepcopy(state.state_dict())
        if len(visited) == 4:
            state.load_state_dict(saved)
            optimizer.param_groups[0]["lr"] /= 2
    return visited, losses, model.weight


@in_nodes(1)
def schedule_from_the_loaders_length():
    """Plans a cosine schedule with the length of the loader before the loop."""
    model, optimizer = make_replica()
    loader = DataLoader(DATA, 5, sampler=gradsum.ElasticSampler(DATA, seed=3))
    steps = 2 * len(loader)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    state = gradsum.State(model=model, optimizer=optimizer, lr=scheduler, sampler=loader.sampler)
    for _ in state.epochs(2):
        for inputs in state.batches(loader):
            train_step(model, optimizer, inputs)
            scheduler.step()
    return steps, state.step, model.module.weight


class Rows(IterableDataset):
    def __iter__(self):
        return iter(range(22))


@in_nodes(1)
def stream_with_autosave():
    """Leaves a stream's loop early, and resumes from the last save at a constant global batch."""
    seen = []
    for last in (2, None):
        model, optimizer = make_replica()
        stream = gradsum.ElasticStream(Rows())
        state = gradsum.State(model=model, optimizer=optimizer, stream=stream)
        state.autosave("stream", every=2)
        for batch in state.batches(DataLoader(stream, 2), global_batch=6):
            optimizer.zero_grad()
            for rows in batch:
                seen.append(rows.tolist())
                batch.scale_loss(model(DATA[rows]).square().mean()).backward()
            optimizer.step()
            if state.step == last:
                break
    return seen, model.module.weight


def skip_bad_batches(model, optimizer):
    gradsum.broadcast_parameters(model.state_dict())
    skipped = []
    for step in range(4):
        optimizer.zero_grad()
        scale = torch.nan if (step, gradsum.rank()) == (1, 1) else 1.0
        model(get_batch(step) * scale).square().mean().backward()
        for name, parameter in model.named_parameters():
            parameter.grad = gradsum.push_pull(parameter.grad, name=name)
        try:
            optimizer.step()
        except NonFinite:
            skipped.append(step)
    return skipped, model.weight


class SignDescent(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter -= 0.1 * parameter.grad / (parameter.grad.abs() + 0.01)


def nan_guard_with_an_own_optimizer():
    """Skips the batch for which nan_guard raises, with an optimizer of its own."""
    model = make_linear()
    return skip_bad_batches(model, SignDescent(model.parameters()))


nan_guard_with_an_own_optimizer.variables = {"GRADSUM_NAN_GUARD": "1"}


def nan_guard_with_an_average_in_a_hook():
    """Skips the batch for which nan_guard raises, and averages the weights after each step."""
    model = make_linear()
    optimizer, average = SignDescent(model.parameters()), torch.zeros(1, 3)
    optimizer.register_step_post_hook(lambda *_: average.lerp_(model.weight.detach(), 0.5))
    return skip_bad_batches(model, optimizer), average


nan_guard_with_an_average_in_a_hook.variables = {"GRADSUM_NAN_GUARD": "1"}


class ClampedDescent(SignDescent):
    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            is_large = ~torch.isfinite(parameter.grad.square())
            parameter -= 0.1 * torch.where(is_large, parameter.grad.clamp(-1, 1), parameter.grad)


def nan_guard_with_an_optimizer_that_clamps():
    """Skips a bad batch with an optimizer that tests its gradients, and a hook that counts."""
    model, steps = make_linear(), []
    optimizer = ClampedDescent(model.parameters())
    optimizer.register_step_post_hook(lambda *_: steps.append(model.weight.sum().item()))
    return skip_bad_batches(model, optimizer), steps


nan_guard_with_an_optimizer_that_clamps.variables = {"GRADSUM_NAN_GUARD": "1"}


def resume_into_own_variables():
    """Resumes into its own list and tensor, and goes on using them without the State."""
    saved = None
    for total in (2, 4):
        model, losses, counts = make_linear(), [], torch.zeros(1)
        optimizer = wrap(model)
        state = gradsum.State(model=model, optimizer=optimizer, losses=losses, counts=counts)
        if saved is not None:
            state.load_state_dict(saved)
        for step in state.steps(total):
            losses.append(float(train_step(model, optimizer, get_batch(step))))
            counts += 1
        saved = copy.deepcopy(state.state_dict())
    return losses, counts, state.counts


@in_nodes(1)
def resume_with_a_probe_on_the_leader():
    """Trains a linear probe on the leader only, and resumes each node from its own file."""
    path = Path(f"probe-{gradsum.rank()}.pt")
    for total in (2, 4):
        model, optimizer = make_replica()
        probe = make_linear()
        probing = torch.optim.Adam(probe.parameters())
        parts = {"probe": probe, "probing": probing, "offset": 0}
        state = gradsum.State(model=model, optimizer=optimizer, **parts)
        if path.exists():
            state.load_state_dict(torch.load(path))
        for _ in state.steps(total):
            state.offset += 1 + gradsum.rank()
            train_step(model, optimizer, DATA[state.offset : state.offset + 4])
            if gradsum.is_leader():
                train_step(probe, probing, DATA)
        torch.save(state.state_dict(), path)
    return state.offset, model.module.weight
