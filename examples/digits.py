"""Handwritten digits: a small CNN, trained by any number of processes.

    python -m gradsum.examples.digits                                                # one process
    gradsum launch --standalone --nproc-per-node 2 -- python -m gradsum.examples.digits --compare

Each worker computes the gradients of its own part of each batch. The servers sum them, and each
worker divides by the number of workers and takes the same optimizer step. So all workers always
have the same weights. `--compare` checks that these are the weights that a single process would
get: bit for bit with two workers.

This is BytePS's way of training. `--cross-barrier` adds ByteScheduler's: the next forward pass
starts while the sums of later layers are on their way. `--device cuda` trains on GPUs.

Search for "gradsum" to see everything that distributed training adds to a plain torch program.

The data is in digits.npz: 1,797 images of 8x8 pixels, the test set of "Optical Recognition of
Handwritten Digits" by E. Alpaydin and C. Kaynak (UCI Machine Learning Repository, 1998, CC BY 4.0).
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import gradsum
from gradsum.examples.devices import add_device_option, select_device

BATCH = 16  # images per worker and step
TRAIN_IMAGES = 1500  # the other 297 are for testing
GOAL = 0.95  # test accuracy below which the script fails


class Data:
    """The digits as tensors, shuffled once, in the same order on every worker."""

    def __init__(self, device: torch.device | str = "cpu") -> None:
        digits = np.load(Path(__file__).with_name("digits.npz"))
        order = torch.randperm(len(digits["labels"]), generator=torch.Generator().manual_seed(0))
        images = torch.tensor(digits["images"], dtype=torch.float32)[order].unsqueeze(1) / 16
        labels = torch.tensor(digits["labels"], dtype=torch.int64)[order]
        images = images.to(device)
        labels = labels.to(device)
        self.images, self.labels = images[:TRAIN_IMAGES], labels[:TRAIN_IMAGES]
        self.test_images, self.test_labels = images[TRAIN_IMAGES:], labels[TRAIN_IMAGES:]


def steps_per_epoch(size: int) -> int:
    return TRAIN_IMAGES // (BATCH * size)


def batches(epochs: int, seed: int, size: int) -> Iterator[list[Tensor]]:
    """Yield, for each step, a list with the sample indices of each rank."""
    shuffle = torch.Generator().manual_seed(seed)
    for _ in range(epochs):
        order = torch.randperm(TRAIN_IMAGES, generator=shuffle)
        for step in range(steps_per_epoch(size)):
            first = step * size * BATCH
            yield list(order[first : first + size * BATCH].split(BATCH))


def build_model(seed: int) -> nn.Module:
    """Build a CNN without ReLU or max pooling, so that rounding differences stay small."""
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Conv2d(1, 16, kernel_size=3, padding=1),
        nn.Tanh(),
        nn.Conv2d(16, 32, kernel_size=3, padding=1),
        nn.Tanh(),
        nn.AvgPool2d(2),
        nn.Flatten(),
        nn.Linear(32 * 4 * 4, 64),
        nn.Tanh(),
        nn.Linear(64, 10),
    )


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def loss_of(model: nn.Module, data: Data, index: Tensor) -> Tensor:
    return F.cross_entropy(model(data.images[index]), data.labels[index])


@torch.no_grad()
def accuracy_of(model: nn.Module, data: Data) -> float:
    hits = model(data.test_images).argmax(dim=1) == data.test_labels
    return float(hits.float().mean())


def train(args: argparse.Namespace, data: Data, cross_barrier: bool = False) -> nn.Module:
    """Run distributed training, and return the model, which is identical on all workers."""
    rank, size = gradsum.rank(), gradsum.size()
    model = build_model(args.seed + rank)  # differs between ranks until the broadcast from rank 0
    model.to(data.images.device)
    gradsum.broadcast_parameters(model.state_dict(), root_rank=0)
    if cross_barrier:
        optimizer = gradsum.DistributedOptimizer(
            build_optimizer(model), model=model, cross_barrier=True
        )
    else:
        optimizer = gradsum.DistributedOptimizer(
            build_optimizer(model), named_parameters=model.named_parameters()
        )
    steps = args.epochs * steps_per_epoch(size)
    for step, shards in enumerate(batches(args.epochs, args.seed, size), 1):
        optimizer.zero_grad()
        loss = loss_of(model, data, shards[rank])
        loss.backward()  # gradients are sent while this is still running
        optimizer.step()  # waits for the averages, unless it crosses the barrier
        if rank == 0 and (step % 10 == 0 or step == steps):
            end = "\n" if step == steps else ""
            print(f"\rtraining: step {step} of {steps}", end=end, file=sys.stderr, flush=True)
    if cross_barrier:
        gradsum.flush()  # applies the last step
    gradsum.assert_in_sync(model)  # raises on every rank if a single bit differs between ranks
    return model


def train_alone(args: argparse.Namespace, data: Data, size: int) -> nn.Module:
    """Train in a single process without gradsum, as the reference for `--compare`.

    It computes the gradients of each worker with the same batches, adds them in rank order in
    float32, and divides once by the number of workers, as the service does.
    """
    model = build_model(args.seed).to(data.images.device)
    optimizer = build_optimizer(model)
    parameters = list(model.parameters())
    for shards in batches(args.epochs, args.seed, size):
        totals: list[Tensor] = []
        for shard in shards:
            gradients = torch.autograd.grad(loss_of(model, data, shard), parameters)
            if not totals:
                totals = [gradient.clone() for gradient in gradients]
            else:
                for total, gradient in zip(totals, gradients, strict=True):
                    total += gradient
        for parameter, total in zip(parameters, totals, strict=True):
            parameter.grad = total / size
        optimizer.step()
    return model


def compare(model: nn.Module, reference: nn.Module, exact: bool) -> tuple[bool, str]:
    """Return whether the weights match (bitwise if `exact`, else within 1e-5), and a message."""
    mine = nn.utils.parameters_to_vector(model.parameters()).detach()
    its = nn.utils.parameters_to_vector(reference.parameters()).detach()
    if torch.equal(mine.view(torch.int32), its.view(torch.int32)):
        return True, "equal to the single-process reference, bit for bit"
    largest = (mine - its).abs().max().item()
    agree = not exact and largest <= 1e-5
    word = "within 1e-5 of" if agree else "DIFFERENT from"
    return agree, f"{word} the single-process reference (largest difference {largest:.1e})"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Trains a small CNN on handwritten digits.")
    parser.add_argument("--epochs", type=int, default=12)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--compare", action="store_true", help="check against a single process")
    parser.add_argument("--json", action="store_true", help="print the result as one line of JSON")
    parser.add_argument("--cross-barrier", action="store_true", help="do not wait in step()")
    add_device_option(parser)
    return parser.parse_args()


def main() -> int:
    args = parse()
    torch.set_num_threads(1)
    torch.use_deterministic_algorithms(True)
    if args.device == "cuda":  # --compare needs repeatable kernels, in full float32
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.backends.cudnn.allow_tf32 = False
    gradsum.init()
    data = Data(select_device(args.device, gradsum.local_rank()))
    rank, size = gradsum.rank(), gradsum.size()
    start = time.perf_counter()
    model = train(args, data, args.cross_barrier)
    seconds = time.perf_counter() - start
    gradsum.shutdown()
    if rank != 0:
        return 0

    steps = args.epochs * steps_per_epoch(size)
    model_bytes = sum(p.numel() * p.element_size() for p in model.parameters())
    pushed = model_bytes * steps if size > 1 else 0
    accuracy = accuracy_of(model, data)
    agree, verdict = True, "not compared (--compare)"
    if args.compare:
        # With more than two workers, each machine may add its own first, which rounds differently.
        agree, verdict = compare(model, train_alone(args, data, size), exact=size <= 2)

    if args.json:
        result = {"workers": size, "accuracy": accuracy, "seconds": seconds, "steps": steps}
        result |= {"bytes_pushed": pushed, "agree": agree, "weights": verdict}
        print(json.dumps(result), flush=True)
    else:
        print(f"workers           {size}")
        print(f"training          {steps} steps in {seconds:.1f} s")
        print(f"gradients pushed  {pushed / 1e6:.1f} MB by each worker")
        print(f"test accuracy     {accuracy:.1%}")
        print(f"weights           {verdict}", flush=True)
    if accuracy <= GOAL:
        print(f"test accuracy is not above {GOAL:.0%}", file=sys.stderr)
    return 0 if agree and accuracy > GOAL else 1


if __name__ == "__main__":
    sys.exit(main())
