"""A node that is lost, and each time joins the nodes that sum on their GPUs in another way."""

import os
import signal
import time
from itertools import groupby
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import gradsum
from tests.device import simulator
from tests.device.simulator import nccl
from tests.support.polling import until

LOSSES = Path("losses")
STEPS = 3  # that the nodes take together, each time


def find_kind(kinds):
    """Return how this process differs from the first node's. The kinds follow the losses."""
    losses = len(LOSSES.read_text()) if LOSSES.exists() else 0
    return ("alike", *kinds)[losses] if os.environ["SIM_MACHINE"] == "1" else "alike"


def init_node(names):
    """Create the node's process group, as the case ``unlike`` wants it if it is among ``names``."""
    import gradsum.torch

    if names[0].startswith("churn") and Path("lost").exists():
        until(Path("alone").exists, 300.0, "the first node takes a step alone")
    kind = find_kind(names[0].split("-")[2:]) if names[0].startswith("unlike") else "alike"
    if kind == "relay":  # what the launcher does for --local relay
        del os.environ["GRADSUM_AUTO_RELAY"]
    gradsum.torch.init_node_group("gloo" if kind == "cpu" else "nccl")
    if kind == "gloo":  # torch's Gloo lacks the simulated device, so DDP itself keeps NCCL
        dist.is_nccl_available = lambda: False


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


def count_scatters():
    return sum(launch.operation == "reduce_scatter_base" for launch in nccl.launches)


def unlike(place, *kinds):
    """Train until the second node has come back as each of ``kinds``. Inputs are rank + 1."""
    kind = find_kind(kinds)
    module = Patterns().to("cpu" if kind == "cpu" else "cuda")
    model = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=0.001)
    gradsum.torch.attach(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    state, means = gradsum.State(model=model, optimizer=optimizer, together=0), []
    for step in state.steps(100_000):
        optimizer.zero_grad()
        if place.machine and len(means) == STEPS and kind != kinds[-1]:
            place.announce(f"lost {kind}")
            assert place.wait_for(f"lost {kind}", range(2, 4))
            if place.rank == 2:
                with LOSSES.open("a") as file:
                    file.write("x")
                os.kill(os.getpid(), signal.SIGKILL)
            signal.pause()
        first = count_scatters()
        model(place.rank + 1.0).backward()
        assert (count_scatters() > first) == (kind == "alike"), step
        factors = [each.grad.cpu().float() / make_pattern(each) for each in module.weights]
        (mean,) = torch.cat(factors).unique().tolist()
        assert not simulator.faults, dict(simulator.faults)
        means.append(mean)
        optimizer.step()
        state.together += mean == 2.5
        if state.together == STEPS * (len(kinds) + 1):
            break
        time.sleep(0.2 * (mean != 2.5))
    weights = [each[:50].tolist() for each in module.weights]
    return {"means": [(mean, len([*run])) for mean, run in groupby(means)], "weights": weights}
