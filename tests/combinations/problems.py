"""Models with their data. Every rank has its own batches and its own initial weights.

Each matrix has two blocks of the largest coding, so its blocks are the same whether it is sent
alone, in a fragment, or in a bucket that the two ranks of a machine divide between them.
"""

import torch
from torch import nn

NARROW, WIDE, BATCH = 64, 128, 8
SHAPES = {
    "first": (WIDE, NARROW),
    "second": (WIDE, NARROW),
    "expert": (NARROW, WIDE),
    "last": (NARROW, WIDE),
}


def make_generator(*key):
    return torch.Generator().manual_seed(hash(key) % 2**31)


class Layer(nn.Module):
    def __init__(self, weight, operation):
        super().__init__()
        self.weight = nn.Parameter(weight)
        self.operation = operation

    def forward(self, inputs):
        return self.operation(inputs.to(self.weight.dtype), self.weight)


class Regression(nn.Module):
    """A small network. Its gradients depend on the weights, and every coding changes them."""

    lr, momentum, max_norm = 0.25, 0.5, 0.125
    lossless = False

    def __init__(self, seed):
        super().__init__()
        generator = make_generator(seed)
        for name, shape in SHAPES.items():
            weight = torch.randn(shape, generator=generator) / 8
            self.add_module(name, Layer(weight, nn.functional.linear))
        self.bias = Layer(torch.randn(BATCH, NARROW, generator=generator) / 8, torch.add)

    @staticmethod
    def make_batch(rank, step, index):
        return torch.randn(2, BATCH, NARROW, generator=make_generator(rank, step, index))

    def forward(self, batch, use_expert):
        hidden = self.first(batch[0]).tanh() * self.second(batch[0]).sigmoid()
        output = self.last(hidden)
        if use_expert:
            output = output + self.expert(hidden)
        return (self.bias(output).float() - batch[1]).square().mean()


class LinearLoss(nn.Module):
    """A loss with a known result, whatever the timing and the random numbers of a coding.

    The gradient is a fixed pattern of signs times a small integer, independent of the weights.
    Quantizers and bfloat16 represent it exactly. What top-k leaves out must arrive by ``flush()``.
    """

    lr, momentum, max_norm = 0.125, 0.0, 2 * (len(SHAPES) * NARROW * WIDE) ** 0.5
    lossless = True
    offset = 0  # of the initial magnitudes
    signs = torch.randn(len(SHAPES), NARROW * WIDE, generator=make_generator()).sign()

    def __init__(self, seed):
        super().__init__()
        for name, signs in zip(SHAPES, LinearLoss.signs, strict=True):  # all elements round alike
            self.add_module(name, Layer(signs * (self.offset + (1 + seed) / 8), torch.dot))

    @classmethod
    def make_batch(cls, rank, step, index):
        return cls.signs * (1 + (2 * rank + step + index) % 5)

    def forward(self, batch, use_expert):
        loss = self.first(batch[0]) + self.second(batch[1]) + self.last(batch[2])
        return (loss + self.expert(batch[3]) if use_expert else loss).float()


class SparseLinearLoss(LinearLoss):
    """Top-k sends all of its gradient. Under momentum, the result depends on when it is sent.

    Momentum also fills the low bits of the weights. A bfloat16 step that grows a weight past a
    power of two would round one off, and with slack that bit depends on which means have arrived.
    So the weights start far enough from zero that steps only shrink them, which is exact.
    """

    offset = 7
    signs = LinearLoss.signs * (torch.arange(NARROW * WIDE) % 16 == 0)
    max_norm = LinearLoss.max_norm / 4
