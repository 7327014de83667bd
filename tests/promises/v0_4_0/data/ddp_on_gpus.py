"""DDP's features on simulated GPUs. Rank 0 prints how far gradsum's results are from NCCL's."""

from __future__ import annotations

import contextlib
import json
import os

from tests.device.simulator import nccl  # isort: skip (it must precede torch)

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

import gradsum.torch
from tests.promises.models import flatten, make_batch, make_blocks, make_sgd, train


class Blocks(nn.Module):
    def __init__(self, seed=0):
        super().__init__()
        self.blocks = make_blocks(seed).cuda()

    def forward(self, inputs, depth=4, recomputes=False):
        inputs, rest = self.blocks[0](inputs), self.blocks[1:depth]
        return checkpoint(rest, inputs, use_reentrant=True) if recomputes else rest(inputs)


def compute_loss(model, step, **options):
    inputs, targets = (each.cuda() for each in make_batch(step))
    return (model(inputs, **options) - targets).square().mean()


def train_with_uneven_data(wrap):
    model = wrap(Blocks())
    optimizer = make_sgd(model)
    train(model, optimizer, range(2), compute_loss)
    with model.join():
        train(model, optimizer, range(1 + 2 * dist.get_rank()), compute_loss)
    train(model, make_sgd(model), range(2), compute_loss)
    return flatten(model)


def train_with_unused_blocks(wrap):
    model, depth = wrap(Blocks(), find_unused_parameters=True), 2 + dist.get_rank()
    train(model, make_sgd(model), range(3), lambda m, step: compute_loss(m, step, depth=depth))
    return flatten(model)


def train_with_checkpointing(wrap):
    model = wrap(Blocks())
    train(model, make_sgd(model), range(3), lambda m, step: compute_loss(m, step, recomputes=True))
    return flatten(model)


def train_two_models_with_accumulation(wrap):
    first, second = wrap(Blocks()), wrap(Blocks(1), gradient_as_bucket_view=True)
    both = nn.Sequential(first, second)
    optimizer = make_sgd(both)
    for step in range(6):
        with contextlib.ExitStack() as stack:
            for model in () if step % 2 else both:
                stack.enter_context(model.no_sync())
            compute_loss(both, step).backward()
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()
    return flatten(both)


def train_with_sums_in_hooks(wrap):
    model, norms = wrap(Blocks()), []

    def log_norm(gradient):
        norms.append(gradient.norm()[None])
        dist.all_reduce(norms[-1])

    model.module.blocks[1][0].weight.register_hook(log_norm)
    train(model, make_sgd(model), range(3), compute_loss)
    return torch.cat([flatten(model), *norms])


def main():
    nccl.install()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("gradsum")
    plain = dist.new_group(backend="nccl")

    def wrap_for_backend(module, **options):
        return nn.parallel.DistributedDataParallel(module, bucket_cap_mb=5e-5, **options)

    def wrap_for_nccl(module, **options):
        return wrap_for_backend(module, process_group=plain, **options)

    def attach(module, **options):
        return gradsum.torch.attach(wrap_for_nccl(module, **options))

    errors = {}
    for program in (
        train_with_unused_blocks,
        train_with_checkpointing,
        train_two_models_with_accumulation,
        train_with_sums_in_hooks,
        train_with_uneven_data,
    ):
        expected = program(wrap_for_nccl)
        for wrap in (wrap_for_backend, attach):
            error = (program(wrap) - expected).abs().max().item()
            errors[f"{program.__name__}, {wrap.__name__}"] = error
    if dist.get_rank() == 0:
        print(json.dumps(errors), flush=True)
    dist.barrier()


if __name__ == "__main__":
    main()
