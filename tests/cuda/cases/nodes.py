"""A node that is lost, and joins a node that sums on its GPUs again, perhaps in another way."""

import os
import signal
import time
from itertools import groupby
from pathlib import Path

import torch
from torch import nn

import gradsum
from tests.cuda.cases.common import DEVICE, RANK
from tests.cuda.cases.models import MACHINE
from tests.cuda.cases.observations import count_launches, count_scatters
from tests.support import PROCESS_LIMIT
from tests.support.polling import until

STEPS = 3  # that the nodes take together, each time


def _count_losses():
    return len(list(Path().glob("lost *")))


def _init_node(kind):
    if kind == "relay":  # what the launcher does for --local relay
        del os.environ["GRADSUM_AUTO_RELAY"]
    torch.cuda.set_device(DEVICE)
    gradsum.torch.init_node_group("gloo" if kind in ("cpu", "gloo") else "nccl")


def _lose_node(losses):
    """Kill rank 2 once its neighbor has finished the last step too."""
    if RANK == 2:
        until(Path(f"finished {losses}").exists, PROCESS_LIMIT, "rank 3 finishes its step")
        Path(f"lost {losses}").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    Path(f"finished {losses}").touch()
    signal.pause()


class Patterns(nn.Module):
    """Has gradients that are its input times a pattern. No number of GPUs divides their sizes."""

    def __init__(self):
        super().__init__()
        kinds = (150_001, torch.float32), (1001, torch.bfloat16), (1, torch.float16)
        self.weights = nn.ParameterList(torch.zeros(size, dtype=dtype) for size, dtype in kinds)

    def forward(self, factor):
        return sum(
            (each * make_pattern(each).to(each.device)).sum() * factor for each in self.weights
        )


def make_pattern(weight):
    return (torch.arange(weight.numel()) % 7 + 1).to(weight.dtype)


def returns_as(*kinds):
    """Train until the second node has come back as each of ``kinds``. Inputs are rank + 1.

    A kind is "alike", or says why the node cannot sum on its GPUs: "relay", "gloo" or "cpu".
    """
    losses = _count_losses()
    kind = ("alike", *kinds)[losses]
    if losses:
        until(Path(f"alone {losses}").exists, PROCESS_LIMIT, "the first node takes a step alone")
    _init_node(kind)
    module = Patterns().to("cpu" if kind == "cpu" else "cuda")
    model = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=0.001)
    gradsum.torch.attach(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    state, means = gradsum.State(model=model, optimizer=optimizer, together=0), []
    for step in state.steps(100_000):
        optimizer.zero_grad()
        if MACHINE and len(means) == STEPS and losses < len(kinds):
            _lose_node(losses)
        first = count_launches()
        model(RANK + 1.0).backward()
        assert (count_scatters(first) > 0) == (kind == "alike"), step
        factors = [each.grad.cpu().float() / make_pattern(each) for each in module.weights]
        (mean,) = torch.cat(factors).unique().tolist()
        means.append(mean)
        optimizer.step()
        if mean == 2.5:
            state.together += 1
        else:
            Path(f"alone {_count_losses()}").touch()
            time.sleep(0.2)  # leaves the cores to the node that restarts
        if state.together == STEPS * (len(kinds) + 1):
            break
    weights = [each[:50].tolist() for each in module.weights]
    return {"means": [(mean, len([*run])) for mean, run in groupby(means)], "weights": weights}
