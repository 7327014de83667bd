"""A narrow VGG-16 whose computation is charged to the GPU, and whose gradients are prepared."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.scale import vgg
from benchmarks.scale.blocks import Passes

_TILE: Final = 32  # pixels of an image's side that become one position of the last feature map


@cache
def compute_gradients(machine: int) -> list[tuple[Tensor, Tensor]]:
    """Return the gradients of each weight and bias for one machine's batch, computed on the CPU.

    Whole images would take minutes, so each is put together from a common stock of random tiles.
    Without normalization, random weights would leave many units inactive for all images, and the
    rows of zeros in their gradients would flatter condensing.
    """
    layers = vgg.list_layers(vgg.NARROWING)
    images = vgg.MACHINE.gpus * vgg.BATCH
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        weights = [nn.init.kaiming_normal_(torch.empty(it.shape)).requires_grad_() for it in layers]
        biases = [torch.zeros(it.shape[0], requires_grad=True) for it in layers]
        torch.default_generator.manual_seed(1 + machine)
        x = torch.randn(images, 3, _TILE, _TILE)
        for index, layer in enumerate(layers):
            if len(layer.shape) == 4:
                x = _activate(functional.conv2d(x, weights[index], biases[index], padding=1))
                if layers[index + 1].positions < layer.positions:
                    x = functional.max_pool2d(x, 2)
                continue
            if x.dim() == 4:
                tiles = torch.randint(images, (images, vgg.POSITIONS))
                x = x.flatten(1)[tiles].transpose(1, 2).flatten(1)
            x = _apply_linear(x, weights[index], biases[index])
            if layer is not layers[-1]:
                x = functional.dropout(_activate(x))
        functional.cross_entropy(x, torch.randint(x.shape[1], (images,))).backward()
    return [(_get_gradient(w), _get_gradient(b)) for w, b in zip(weights, biases, strict=True)]


def _apply_linear(x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    """Apply a linear layer in float64, so that its gradients are rounded to float32 only once.

    The float32 kernels of some processors leave the last bit clear in two of three results.
    """
    return functional.linear(x.double(), weight.double(), bias.double()).float()


def _activate(x: Tensor) -> Tensor:
    """Apply ReLU to channels whose mean and variance are normalized, as if by constants."""
    others = [0, *range(2, x.dim())]
    deviation, mean = torch.std_mean(x.detach(), others, keepdim=True)
    return functional.relu((x - mean) / deviation)


def _get_gradient(tensor: Tensor) -> Tensor:
    assert tensor.grad is not None
    return tensor.grad


class _Compute(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, bias: Tensor, layer: Layer) -> Tensor:
        context.layer = layer
        layer.passes.run_layer("forward", layer.work)
        return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor, Tensor, None]:
        layer = context.layer
        layer.passes.run_layer("backward", layer.work)
        weight, bias = layer.gradients
        return gradient, weight * gradient, bias * gradient, None


class Layer(nn.Module):
    """Passes a scalar on. Its gradients are the given ones, times that of the scalar."""

    def __init__(self, passes: Passes, work: int, weight: Tensor, bias: Tensor) -> None:
        super().__init__()
        self.passes = passes
        self.work = work
        self.gradients = weight.cuda(), bias.cuda()
        self.weight = nn.Parameter(torch.zeros_like(self.gradients[0]))
        self.bias = nn.Parameter(torch.zeros_like(self.gradients[1]))

    def forward(self, x: Tensor) -> Any:
        return _Compute.apply(x, self.weight, self.bias, self)


def create_layers(passes: Passes, machine: int) -> list[Layer]:
    """Return the layers of one machine. Weights start at zero, and so show only their updates."""
    pairs = zip(vgg.divide_computation(), compute_gradients(machine), strict=True)
    return [Layer(passes, work, *gradients) for work, gradients in pairs]
