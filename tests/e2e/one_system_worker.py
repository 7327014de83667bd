"""The model, the workers and the single-process reference of test_one_system.py."""

import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn

import gradsum
import gradsum.moe
from gradsum.worker.session.global_session import default
from tests.worker.sharded_experts import WIDTH, Block

RANKS, STEPS, ROWS = 4, 40, 500
FREEZE_AT, KILL_SERVER_AT, KILL_COORDINATOR_AT = 8, 16, 24


class Model(nn.Module):
    """Two dense blocks, which are frozen on the way, two with experts, and a table of items."""

    def __init__(self, table):
        super().__init__()
        torch.manual_seed(0)
        dense = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(2)]
        self.blocks = nn.ModuleList([*dense, Block(8, 2), Block(8, 2)])
        self.head = nn.Sequential(nn.Linear(WIDTH, 256), nn.Tanh(), nn.Linear(256, 1))
        self.items = table

    def forward(self, features, items):
        for block in self.blocks:
            features = block(features)
        return self.head(features * self.items(items)).squeeze(1)


def compute_loss(model, rank, step):
    """Each rank has four batches, so that the feature cache hits."""
    generator = torch.Generator().manual_seed(100 * rank + step % 4)
    features = torch.randn(16, WIDTH, generator=generator)
    items = (torch.rand(16, generator=generator) ** 3 * ROWS).long()
    return (model(features, items) - features.sum(1).sin()).square().mean()


def train_alone(rows):
    """Return the final weights of one process, without gradsum."""
    model = Model(nn.Embedding.from_pretrained(rows, freeze=False))
    dense = [p for p in model.parameters() if p is not model.items.weight]
    optimizers = [
        torch.optim.SGD(dense, 0.05, momentum=0.9),
        torch.optim.Adagrad(model.items.parameters(), 0.1, initial_accumulator_value=0.1),
    ]
    for step in range(STEPS):
        model.zero_grad()
        model.blocks[:2].requires_grad_(step < FREEZE_AT)
        (sum(compute_loss(model, rank, step) for rank in range(RANKS)) / RANKS).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
    return dict(model.state_dict())


def main(folder, server, coordinator):
    torch.set_num_threads(1)
    gradsum.init()
    options = {"optimizer": "adagrad", "lr": 0.1, "initial_accumulator_value": 0.1, "replicas": 2}
    model = Model(gradsum.HostedEmbedding("items", ROWS, WIDTH, **options))
    initial = model.items.fetch_weight()
    gradsum.moe.shard(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    gradsum.DistributedOptimizer(optimizer, model=model)
    freezer = gradsum.AutoFreeze(model, optimizer, schedule={FREEZE_AT: 2}, blocks="blocks")
    cache = gradsum.FeatureCache(model, folder / "features", blocks="blocks", adaptive=False)
    for step in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, gradsum.rank(), step).backward()
        victim = {KILL_SERVER_AT: server, KILL_COORDINATOR_AT: coordinator}.get(step)
        if victim and gradsum.rank() == 0:  # while gradients are in flight
            os.kill(victim, signal.SIGKILL)
        gradsum.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    assert freezer.frozen == 2 and cache.stats.hits and len(model.blocks[2].experts.weight) == 2
    assert default.get().session.relayed
    weights = gradsum.full_state_dict(model, rank0_only=False)
    torch.save((initial, dict(weights)), folder / f"weights.{gradsum.rank()}")
    gradsum.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
