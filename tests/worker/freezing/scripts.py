"""Small scripts that freeze unusual models, or unfreeze them. Each returns one number."""

import tempfile

import torch
from torch import nn

import gradsum


class Dropout(nn.Dropout):
    """Draws the recorded masks also where torch would draw them with MKL."""

    def forward(self, x):
        if not (self.training and self.p):
            return x
        return x * (torch.rand(x.shape, dtype=torch.float64) < 1 - self.p) / (1 - self.p)


def make_stack(dropout=0.0):
    return nn.Sequential(
        *(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), Dropout(dropout)) for _ in range(6))
    )


class Run:
    def __init__(self, make, lr=0.5, **options):
        torch.manual_seed(0)
        self.model, self.batch = make(), torch.randn(4, 8)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr)
        self.freezer = gradsum.AutoFreeze(self.model, self.optimizer, every=2, **options)
        self.train()

    def train(self):
        for _ in range(4):
            self.optimizer.zero_grad()
            self.model.train()(self.batch).sub(1).square().mean().backward()
            self.optimizer.step()
        return sum(p.double().square().sum().item() for p in self.model.parameters())


def make_wrapper():
    return nn.Sequential(make_stack(), nn.Linear(8, 8))


def wrapper():
    return Run(make_wrapper, schedule="geometric").train()


def wrapper_by_norms():
    def make():
        model = make_wrapper().append(nn.Linear(8, 8))
        model[1].weight.data *= 5
        return model

    return Run(make, 0.05).train()


def wrapper_that_never_freezes():
    return Run(make_wrapper).train()


def unfreeze(closes=False, dropout=0.5):
    run = Run(lambda: make_stack(dropout), schedule={2: 5})
    if closes:
        run.freezer.close()
    run.model.requires_grad_(True)
    return run.train()


def unfreeze_after_close():
    return unfreeze(True)


def unfreeze_after_close_without_dropout():
    return unfreeze(True, 0.0)


def cache_after_close():
    with tempfile.TemporaryDirectory() as directory:
        run = Run(make_stack, schedule={2: 2}, cache=directory)
        run.freezer.cache._adaptive = False
        run.freezer.close()
        run.train()
        run.freezer.cache.close()
        return run.freezer.cache.stats.hits


class Embedded(nn.Module):
    def __init__(self, signs):
        super().__init__()
        self.embedding, self.layers, self.signs = nn.Linear(8, 8), make_stack(), signs

    def forward(self, x):
        return sum(self.layers(self.embedding(x * sign)) for sign in self.signs) / len(self.signs)


def siamese():
    return Run(lambda: Embedded([9, 30]), schedule={2: 2}).train()


def projector():
    def make():
        model = Embedded([30])
        model.embedding.weight.data /= 30
        model.layers[0].requires_grad_(False)
        return model

    return Run(make).train()
