"""The blocks of the scale model, whose computation is charged to the GPU."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import Tensor, nn

import gradsum.moe
from benchmarks.scale.costs import BLOCK_BYTES, WIDTH
from benchmarks.scale.machines import LAUNCH_SHARE
from benchmarks.scale.resources import Resources


class Passes:
    """Charges the blocks' computation in the forward and the backward pass."""

    def __init__(self, resources: Resources) -> None:
        self._resources = resources

    def run_block(self, direction: str) -> None:
        """Occupy the GPU with the next block, and the calling thread with its launches."""
        self.run_layer(direction, BLOCK_BYTES)

    def run_layer(self, direction: str, nbytes: int) -> None:
        """Do the same for a layer that computes as long as so many bytes of the model."""
        seconds = self._resources.delay_stream(direction, nbytes)
        time.sleep(LAUNCH_SHARE * seconds)


class PartialPasses(Passes):
    """Charges a ``share`` of a block's computation in each call, as for a micro-batch."""

    def __init__(self, resources: Resources, share: float) -> None:
        super().__init__(resources)
        self._share = share

    def run_block(self, direction: str) -> None:
        self.run_layer(direction, round(self._share * BLOCK_BYTES))


class HybridPasses(Passes):
    """Also charges HSDP's calls within a machine, which FSDP2 omits for a single GPU."""

    def __init__(self, resources: Resources, blocks: int) -> None:
        super().__init__(resources)
        self._blocks = blocks
        self._done = 0  # blocks of the running pass

    def run_block(self, direction: str) -> None:
        """Wait for the block's weights, prefetch the next ones, compute, and scatter gradients."""
        if self._done == 0:
            self._start_gather()
        torch.cuda.current_stream().wait_event(self._gathered)
        self._done = (self._done + 1) % self._blocks
        if self._done:
            self._start_gather()
        super().run_block(direction)
        if direction == "backward":
            self._resources.start_work("local scatter", BLOCK_BYTES)

    def _start_gather(self) -> None:
        self._gathered = self._resources.start_work("local gather", BLOCK_BYTES).record_event()


class _Compute(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, passes: Passes) -> Tensor:
        context.passes = passes
        passes.run_block("forward")
        return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        context.passes.run_block("backward")
        return gradient, None


class Block(nn.Module):
    """A residual linear layer that stands for a twelfth of the model."""

    def __init__(self, passes: Passes, *, is_frozen: bool) -> None:
        super().__init__()
        self._passes = passes
        self.bias = nn.Parameter(torch.zeros(WIDTH))
        self.weight = nn.Parameter(0.02 * torch.randn(WIDTH, WIDTH), not is_frozen)

    def forward(self, x: Tensor) -> Any:
        y = nn.functional.linear(x, self.weight, self.bias)
        return x + _Compute.apply(y, self._passes)


class ExpertBlock(nn.Module):
    """A residual layer of two tiny experts that stands for a twelfth of the model."""

    def __init__(self, passes: Passes, width: int) -> None:
        super().__init__()
        self._passes = passes
        self.layer = gradsum.moe.MoE(width, 2, top_k=2, intermediate_size=8)

    def forward(self, x: Tensor) -> Any:
        return x + _Compute.apply(self.layer(x), self._passes)
