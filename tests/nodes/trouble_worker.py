"""Trains with autosave until the file ``stop`` exists. Other files make rank 0 slow, or hang it."""

import os
import sys
import threading
import time
from pathlib import Path

import torch
from records import report
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gradsum

SLOW = 6.0  # seconds, more than evict_after
LIFE = int(os.environ.get("GRADSUM_RESTART_COUNT", "0"))


def take_order(name):
    if gradsum.rank() or not Path(name).exists():
        return False
    Path(name).unlink()
    return True


def disturb_save(optimizer):
    """Make a save slow, or hang it."""
    if take_order("save slowly"):
        for _ in range(int(SLOW * 10)):
            Path("upload").write_text("more")
            time.sleep(0.1)
        report(done="save")
    if take_order("hang in save"):
        threading.Event().wait()


def train():
    gradsum.torch.init_node_group()
    model = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Linear(64, 2))
    model = fully_shard(model) if sys.argv[1] == "fsdp" else DistributedDataParallel(model)
    gradsum.torch.attach(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    optimizer.register_state_dict_pre_hook(disturb_save)
    state = gradsum.State(model=model, optimizer=optimizer)
    state.autosave("saved", every=3)
    for step in state.steps(10**9):
        optimizer.zero_grad()
        model(torch.randn(4, 4)).square().mean().backward()
        optimizer.step()
        if take_order("sleep"):
            time.sleep(SLOW)
            report(done="sleep")
        if take_order("hang before barrier"):
            threading.Event().wait()
        if take_order("fail"):
            raise ValueError("as ordered")
        gradsum.barrier()
        report(rank=gradsum.rank(), step=step, size=gradsum.size(), life=LIFE)
        if gradsum.push_pull(torch.tensor(float(Path("stop").exists())), name="stop"):
            break
        time.sleep(0.05)


train()
