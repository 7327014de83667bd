"""A few steps of a small model with each of the main front ends."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.moe
import gradsum.torch
from gradsum.deploy.inspect.device.sync_counter import SyncCounter

WARM_UP: Final = 4
"""Steps in which gradsum and DDP learn the model, and may wait for the device."""
COUNTED: Final = 4
_WIDTH: Final = 64


class Trial:
    """One rank's training with one front end on one device."""

    def __init__(self, name: str, device: torch.device) -> None:
        self.name = f"{name}_{device.type}"
        self.device = device
        self.syncs = SyncCounter(device)

    def prepare(self, module: nn.Module) -> nn.Module:
        """Move a module to the device, and give its parameters names that are new to the job."""
        model = nn.Sequential()
        model.add_module(self.name, module)
        return model.to(self.device)

    def take_steps(self, step: Callable[[Tensor], object], seed: int) -> None:
        """Call ``step`` with one batch after another, counting after the warm-up."""
        generator = torch.Generator().manual_seed(seed)
        batches = torch.randn(WARM_UP + COUNTED, 32, _WIDTH, generator=generator).to(self.device)
        for index, batch in enumerate(batches):
            with self.syncs.count() if index >= WARM_UP else nullcontext():
                step(batch)

    def train(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> list[Tensor]:
        """Train on this rank's own data, and return the change of each parameter."""

        def step(batch: Tensor) -> None:
            optimizer.zero_grad()
            _compute_loss(model(batch), batch).backward()
            optimizer.step()

        before = [each.detach().clone() for each in model.parameters()]
        self.take_steps(step, gradsum.rank())
        gradsum.flush()
        pairs = zip(model.parameters(), before, strict=True)
        return [(new.detach() - old).cpu() for new, old in pairs]


def _compute_loss(output: Tensor, target: Tensor) -> Tensor:
    return (output - target).square().sum(-1).mean()


def _make_mlp(hidden: int = 4096) -> nn.Module:
    """Return a model with weights that are sent alone, and biases that are packed."""
    return nn.Sequential(nn.Linear(_WIDTH, hidden), nn.Tanh(), nn.Linear(hidden, _WIDTH))


def _make_sgd(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.002, momentum=0.9)


def _train_optimizer(trial: Trial, **options: Any) -> list[Tensor]:
    model = trial.prepare(_make_mlp())
    optimizer = gradsum.DistributedOptimizer(_make_sgd(model.parameters()), model=model, **options)
    return trial.train(model, optimizer)


def _train_ddp(trial: Trial, *, attaches: bool) -> list[Tensor]:
    uses_gloo = attaches and trial.device.type in dist.Backend.backend_capability["gloo"]
    group = None if uses_gloo else dist.new_group(backend="gradsum")
    model = DistributedDataParallel(trial.prepare(_make_mlp()), process_group=group)
    if attaches:
        gradsum.torch.attach(model)
    return trial.train(model, _make_sgd(model.parameters()))


def _train_diloco(trial: Trial) -> list[Tensor]:
    model = trial.prepare(_make_mlp())
    inner, outer = _make_sgd(model.parameters()), torch.optim.SGD(model.parameters(), 0.7, 0.9)
    with gradsum.DiLoCo(model, inner, outer, COUNTED):
        return trial.train(model, inner)


def _train_pipeline(trial: Trial) -> list[Tensor]:
    stages = gradsum.size()
    blocks = (nn.Sequential(nn.Linear(_WIDTH, _WIDTH), nn.Tanh()) for _ in range(stages))
    model = nn.Sequential(*blocks)
    for block in model.modules():
        if isinstance(block, nn.Linear):
            nn.init.orthogonal_(block.weight)  # so that gradients reach the first of many stages
    before = {name: each.clone() for name, each in model.state_dict().items()}
    pipeline = gradsum.Pipeline(
        model,
        _make_sgd,
        example=(torch.randn(32, _WIDTH), torch.randn(32, _WIDTH)),
        loss_fn=_compute_loss,
        stages=stages,
        cut=list(range(1, stages)),
        device=trial.device,
    )
    trial.take_steps(lambda batch: pipeline.step(batch, batch), seed=0)
    pipeline.flush()
    return [each.cpu() - before[name] for name, each in gradsum.full_state_dict(model).items()]


def _train_experts(trial: Trial) -> list[Tensor]:
    model = trial.prepare(gradsum.moe.MoE(_WIDTH, 2 * gradsum.size()))
    gradsum.moe.shard(model)
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.05), model=model)
    return trial.train(model, optimizer)


class FrontEnd(NamedTuple):
    """A way to train, and the relative difference between devices that rounding explains."""

    train: Callable[[Trial], list[Tensor]]
    tolerance: float = 1e-3


FRONT_ENDS: Final[Mapping[str, FrontEnd]] = {
    "optimizer": FrontEnd(_train_optimizer),
    "cross-barrier": FrontEnd(functools.partial(_train_optimizer, cross_barrier=True)),
    # A difference in the last bit can move a value to the next of 255 levels.
    "compression": FrontEnd(functools.partial(_train_optimizer, compression="int8+ef"), 2e-2),
    "attach": FrontEnd(functools.partial(_train_ddp, attaches=True)),
    "backend": FrontEnd(functools.partial(_train_ddp, attaches=False)),
    "diloco": FrontEnd(_train_diloco),
    "pipeline": FrontEnd(_train_pipeline),
    "experts": FrontEnd(_train_experts),
}
