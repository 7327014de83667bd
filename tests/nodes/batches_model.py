"""The model and data with which a constant global batch is compared to one process."""

import torch

SAMPLES, GLOBAL_BATCH = 71, 23  # the last batch has fewer samples than there are ranks
INPUTS = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(1))


def build_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)


def compute_loss(model, ids):
    return (model(INPUTS[ids]) - INPUTS[ids, :2].sin()).square().mean()


def flatten_weights(model):
    whole = (p.full_tensor() if hasattr(p, "placements") else p for p in model.parameters())
    return torch.cat([p.detach().flatten() for p in whole])
