"""Trains a pipeline with dropout and saves every step. Stage 1 dies where argv[2] says."""

import os
import signal
import sys

import torch
from torch import nn

import gradsum
from gradsum.worker.elastic.checkpoint import storage


def build():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2)) for _ in range(4)))


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def main(directory, where):
    gradsum.init()
    model, data = build(), [tuple(each) for each in torch.randn(6, 2, 8, 4)]
    pipe = gradsum.Pipeline(
        model, torch.optim.Adam, example=data[0], loss_fn=nn.MSELoss(), cut=[1, 3]
    )
    try:
        start = gradsum.load_checkpoint(directory, model, pipe.optimizer)["step"]
    except FileNotFoundError:
        start = 0
    for step in range(start, len(data)):
        if pipe.stage == 1 and step == start + 2:
            if where == "step":
                model[1][0].weight.register_hook(die)
            elif where == "save":
                storage.write_items = lambda *args, write=storage.write_items: die(write(*args))
        pipe.step(*data[step])
        gradsum.save_checkpoint(directory, model, pipe.optimizer, step=step + 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
