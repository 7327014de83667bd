"""Step times of one model's gradients on GPUs: gradsum against DDP. Started by run.py.

The model has the parameters of ResNet-50 or GPT-2 and computes next to nothing, so that a step
takes as long as its sums. Each rank has a GPU of its own, and DDP uses NCCL; with one GPU two ranks
share it, and DDP uses Gloo. All ways take turns. Rank 0 prints medians in milliseconds.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch
from tests.scheduler.simulator.profiles import Layer, profile

WARM, STEPS = 3, 4
ROUNDS = 5
SECONDS = 40.0
"""For all rounds: slow machines make fewer."""


class Gradients(torch.autograd.Function):
    """Gives each parameter the same number as its gradient everywhere."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, number: float, *parameters: torch.Tensor) -> Any:
        ctx.number, ctx.parameters = number, parameters
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        return grads[0], None, *(torch.full_like(p, ctx.number) for p in ctx.parameters)


class Shaped(nn.Module):
    """A layer with parameters of the right sizes."""

    def __init__(self, layer: Layer, device: torch.device) -> None:
        super().__init__()
        for number, count in enumerate(layer.tensors):
            self.register_parameter(f"w{number}", nn.Parameter(torch.zeros(count, device=device)))

    def forward(self, given: tuple[torch.Tensor, float]) -> tuple[torch.Tensor, float]:
        x, number = given
        return Gradients.apply(x, number, *self.parameters()), number  # type: ignore[no-untyped-call]


class Way:
    """One way to train."""

    def __init__(self, name: str, model: str, nbytes: int | None, device: torch.device) -> None:
        shape = profile(model) if nbytes is None else profile(model).shrunk(nbytes)
        self.name = name
        self.device = device
        self.model = nn.Sequential(*(Shaped(layer, device) for layer in shape.layers))
        self.trained: nn.Module = self.model
        self.optimizer: Any = torch.optim.SGD(self.model.parameters(), lr=1.0)
        if name == "gradsum":
            named = [(f"{name}.{key}", p) for key, p in self.model.named_parameters()]
            self.optimizer = gradsum.DistributedOptimizer(self.optimizer, named)
        elif name != "alone":
            self.trained = DistributedDataParallel(self.model)
            if name == "ddp with gradsum":
                gradsum.torch.attach(self.trained)
        self.steps = 0
        self.times: list[float] = []

    def run(self, steps: int) -> None:
        """Train, and note the seconds per step."""
        x = torch.zeros(1, device=self.device, requires_grad=True)
        self._synchronize()
        began = time.perf_counter()
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.trained((x, float(gradsum.rank() + 1)))[0].sum().backward()
            self.optimizer.step()
        self._synchronize()
        self.times.append((time.perf_counter() - began) / steps)
        self.steps += steps

    def _synchronize(self) -> None:
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)

    def check(self) -> None:
        """The weights must be the sum of all means."""
        size = 1 if self.name == "alone" else gradsum.size()
        mean = gradsum.rank() + 1 if self.name == "alone" else (size + 1) / 2
        for name, weight in self.model.named_parameters():
            wrong = int((weight != -self.steps * mean).sum())
            assert not wrong, f"{self.name}: {name} has {wrong} wrong elements"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True)
    parser.add_argument("--bytes", type=int, help="shrink the model to this size")
    parser.add_argument("--device", default="cuda", help="cpu: only to try this script")
    args = parser.parse_args()
    device, backend = torch.device("cpu"), "gloo"
    if args.device == "cuda":
        gpus = torch.cuda.device_count()
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % gpus)
        torch.cuda.set_device(device)
        backend = "nccl" if gpus > 1 else "gloo"
    gradsum.init()
    dist.init_process_group(backend)
    names = ("alone", "gradsum", "ddp with gradsum", "ddp")
    ways = [Way(name, args.model, args.bytes, device) for name in names]
    for way in ways:  # windows are learnt, memory is allocated
        way.run(WARM)
    turn = gradsum.broadcast_object(sum(way.times[0] for way in ways) * STEPS)
    for way in ways:
        way.times.clear()
    for _ in range(max(1, min(ROUNDS, int(SECONDS / turn)))):
        for way in ways:
            gradsum.barrier()
            way.run(STEPS)
    for way in ways:
        way.check()
    if gradsum.rank() == 0:
        size = sum(p.numel() * 4 for p in ways[0].model.parameters())
        steps = {way.name: round(1e3 * statistics.median(way.times), 2) for way in ways}
        found = {"bytes": size, "ranks": gradsum.size(), "ddp_backend": backend}
        print(json.dumps(found | {"ms_per_step": steps}), flush=True)
    dist.destroy_process_group()
    gradsum.shutdown()


if __name__ == "__main__":
    main()
