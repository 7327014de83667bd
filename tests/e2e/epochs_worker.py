"""One rank that trains a dataset by epochs while others come and leave.

HARMS COUNT...: training ends with the epoch in which so many ranks have been counted, one COUNT
after the other. Before each one that is lower somebody is harmed, in his first life:
"stop:1,term:0" is SIGSTOP for rank 1, then SIGTERM for rank 0. Who is stopped goes on after ASLEEP
seconds, longer than the lease. A rank prints the samples of each step that it has made, and what it
holds at the end.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

import gradsum

SAMPLES = 600
BATCH = 5
ASLEEP = 4.0
LIVES: list[int] = []


def harm(how: str) -> None:
    if how == "stop":
        subprocess.Popen(["sh", "-c", f"sleep {ASLEEP}; kill -CONT {os.getpid()}"])
    os.kill(os.getpid(), getattr(signal, f"SIG{how.upper()}"))


def train(harms: list[str], counts: list[int]) -> None:
    LIVES.append(gradsum.rank())
    torch.manual_seed(gradsum.rank())
    model = torch.nn.Linear(4, 2)
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), model.named_parameters()
    )
    data = TensorDataset(torch.arange(SAMPLES), torch.randn(SAMPLES, 4))
    sampler = gradsum.ElasticSampler(data, seed=1)
    readers = int(os.environ.get("READERS", "0"))
    loader = DataLoader(data, batch_size=BATCH, sampler=sampler, num_workers=readers)
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler, seen=0, turn=0)
    harmless = os.environ.get("GRADSUM_RESTART_COUNT", "0") != "0" or len(LIVES) > 1
    for _ in state.epochs(1000):
        for index, inputs in state.batches(loader):
            falls = [i for i in range(1, len(counts)) if counts[i] < counts[i - 1]]
            if state.turn in falls and state.step > 30 and not harmless:
                how, _, who = harms[falls.index(state.turn)].partition(":")
                if gradsum.rank() == int(who):
                    harmless = True
                    harm(how)
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            total = int(gradsum.push_pull(torch.ones(1), average=False, name="ranks"))
            state.seen += total
            state.turn += state.turn < len(counts) and total == counts[state.turn]
            print(json.dumps({"rank": gradsum.rank(), "samples": index.tolist()}), flush=True)
            time.sleep(0.01)
        if state.turn == len(counts):
            break
    weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    found = {
        "rank": gradsum.rank(),
        "lives": len(LIVES),
        "epochs": state.epoch + 1,
        "steps": state.step,
        "seen": state.seen,
        "digest": hashlib.sha256(weights).hexdigest(),
    }
    print(json.dumps(found), flush=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    gradsum.run(lambda: train(sys.argv[1].split(","), list(map(int, sys.argv[2:]))))
