"""Elastic training: workers can leave and join while the job runs.

    gradsum launch --standalone --nproc-per-node 3 --min-workers 1 --max-restarts 1 -- \
        python examples/elastic.py --accident

With --accident, worker 1 kills itself after some steps. The others continue, and the launcher
restarts worker 1, which receives their state. All workers end with the same weights.
"""

import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import gradsum

ACCIDENT = "--accident" in sys.argv and "GRADSUM_RESTART_COUNT" not in os.environ


def train() -> None:
    """Train the model. `gradsum.run` calls this again if the worker is evicted and rejoins."""
    points = torch.randn(3000, 2, generator=torch.Generator().manual_seed(1))
    data = TensorDataset(points, (points.norm(dim=1) < 1.2).long())  # inside a circle or not
    model = torch.nn.Sequential(torch.nn.Linear(2, 32), torch.nn.Tanh(), torch.nn.Linear(32, 2))
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.Adam(model.parameters(), lr=0.01), named_parameters=model.named_parameters()
    )
    sampler = gradsum.ElasticSampler(data)  # each sample once per epoch, for any number of workers
    loader = DataLoader(data, batch_size=20, sampler=sampler)
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler, accuracy=0.0)

    for epoch in state.epochs(12):
        for inputs, targets in state.batches(loader):  # workers join and leave between two batches
            if ACCIDENT and gradsum.rank() == 1 and state.step == 50:
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
        with torch.no_grad():
            predictions = model(points).argmax(dim=1)
        state.accuracy = (predictions == data.tensors[1]).float().mean().item()
        if gradsum.rank() == 0 and epoch % 4 == 3:
            print(f"epoch {epoch + 1}, {gradsum.size()} workers: {state.accuracy:.1%} correct")
    gradsum.assert_in_sync(model)
    print(f"rank {gradsum.rank()} has finished {state.step} steps: {state.accuracy:.1%} correct")


torch.set_num_threads(1)  # more threads would slow down such a small model
gradsum.run(train)
