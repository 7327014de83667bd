"""Trains with local SGD, which feeds every metric of a worker, until it is terminated."""

import time

import torch

import gradsum

if __name__ == "__main__":
    gradsum.init()
    model = torch.nn.Linear(256, 256)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    with gradsum.LocalSGD(model, optimizer, sync_every=2):
        while True:
            optimizer.zero_grad()
            model(torch.ones(256)).mean().backward()
            optimizer.step()
            time.sleep(0.01)
