"""Writes these samples when it is run with 0.9.0. It reads gradsum.toml beside it."""

import dataclasses
import pickle
from pathlib import Path

import torch
from torch import nn

import gradsum
from gradsum.config import load


def make_model():
    blocks = (nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.5)) for _ in range(6))
    return nn.Sequential(nn.Sequential(*blocks), nn.Linear(2, 2))


if __name__ == "__main__":
    settings = dataclasses.replace(load({}, {}), file=None)
    Path("settings.pickle").write_bytes(pickle.dumps(settings))
    torch.manual_seed(0)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    freezer = gradsum.AutoFreeze(model, optimizer, every=2, schedule="geometric")
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
    saved = {"model": model, "freezer": freezer.state_dict(), "output": model(torch.ones(2))}
    torch.save(saved, "frozen.pt")
