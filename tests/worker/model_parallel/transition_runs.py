"""Trains a model whose blocks freeze, with and without a pipeline."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline

DATA = TensorDataset(torch.arange(25), torch.arange(25) * 7 % 5)
FROZEN = {2: 2, 3: 5}  # by the number of steps


class Model(nn.Module):
    def __init__(self, tied=False, width=8):
        super().__init__()
        self.embed = nn.Embedding(25, width)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(width, width), nn.BatchNorm1d(width).eval(), nn.Tanh())
            for _ in range(6)
        )
        self.head = nn.Linear(width, 25 if tied else 5)
        if tied:
            self.head.weight = self.embed.weight
        generator = torch.Generator().manual_seed(0)
        for tensor in (*self.double().parameters(), *(b[1].running_mean for b in self.blocks)):
            tensor.data.normal_(std=0.5, generator=generator)

    def forward(self, ids):
        hidden = self.embed(ids)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden)

    def freeze(self, count):
        self.blocks[:count].requires_grad_(False)
        self.embed.requires_grad_(self.head.weight is self.embed.weight)


def by_kind(parameters):
    groups = [{"params": [p for p in parameters if p.ndim == n], "lr": n / 100} for n in (1, 2)]
    return torch.optim.AdamW(groups)


def make_scheduler(optimizer):
    warmup = lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 5)
    decay = lr_scheduler.CosineAnnealingLR(optimizer, 9)
    return lr_scheduler.SequentialLR(optimizer, [warmup, decay], [5])


def make_pipe(client, model=None, make_optimizer=by_kind, **options):
    options = {"example": DATA[:6], "loss_fn": cross_entropy, "device": "cpu", "cut": [3]} | options
    return Pipeline(client, model or Model(), make_optimizer, **options)


def train_whole(model, make_optimizer=by_kind):
    optimizer, sampler, losses = make_optimizer(list(model.parameters())), ElasticSampler(DATA), []
    sampler.divide(0, 1)  # the reference may run within a job
    scheduler = make_scheduler(optimizer)
    for epoch in range(2):
        sampler.set_epoch(epoch)
        for ids, labels in DataLoader(DATA, 6, sampler=sampler):
            optimizer.zero_grad()
            (loss := cross_entropy(model(ids), labels)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
            losses.append(loss.item())
            if len(losses) in FROZEN:
                model.freeze(FROZEN[len(losses)])
    return dict(model.state_dict()), losses


def train_pipe(client, model, make_optimizer=by_kind, moves=(), device="cpu", **options):
    scaler = torch.amp.GradScaler(device, init_scale=4.0, growth_interval=4)
    options |= {"max_grad_norm": 0.5, "scaler": scaler, "device": device}
    pipe = make_pipe(client, model, make_optimizer, **options)
    loader = DataLoader(DATA, 6 // pipe.replicas, sampler=ElasticSampler(DATA))
    scheduler, losses, cuts = make_scheduler(pipe.optimizer), [], []

    def after_step():
        if (step := len(losses) + 1) in FROZEN:
            model.freeze(FROZEN[step])
            pipe.rebalance(FROZEN[step])
            cuts.append((pipe.plan.cut, pipe.microbatches))
        if step in moves:
            pipe.rebalance(0, **moves[step])

    pipe.register_step_hook(after_step)
    for _ in range(2):
        for batch in pipe.batches(loader):
            losses.append(pipe.step(*batch).item())
            scheduler.step()
    assert scaler.get_scale() == 16
    return (dict(gather_state_dict(client, model, False)), losses), cuts
