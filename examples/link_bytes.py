"""Bytes on a link: what training the digits CNN sends between machines, beside all-reduce.

    python -m gradsum.examples.link_bytes

One process plays 2 and then 4 machines, each with a worker and a summation server. In every step,
it does what a job of DistributedDataParallel does:

1. Each worker divides its gradients by the number of workers, and cuts them into slices.
2. It pushes each slice to the server that sums it.
3. That server sends the sum to all workers.

Every slice that leaves its machine is condensed as for a TCP connection, counted, and restored. The
training continues with the restored numbers. Under autocast the gradients are still float32, but
their lower bits are zero: all-reduce sends those, and gradsum does not.

Headers are counted on neither side. The C extension does the condensing; without it, only rows of
zeros are left out, which this model does not have.

A second table has the bytes of sharded training, which shard_bytes.py counts.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from gradsum.examples import digits, shard_bytes
from gradsum.proto import condensing, kernels
from gradsum.proto.dtypes import CODES

MACHINES = (2, 4)
SLICE_BYTES = 16 << 10  # what a job chooses for so small a model on a slow link
ROW = "{:<19}{:>8}{:>18}{:>12}{:>8}"


@dataclass
class Traffic:
    """The bytes that have crossed the network, and those that all-reduce would have sent."""

    pushes: int = 0
    sums: int = 0
    ring: int = 0
    steps: int = 0


def transmit(values: Tensor, divisor: int) -> tuple[Tensor, int]:
    """Return values as their receiver restores them, and their bytes on the link."""
    payload = values.view(torch.uint8).numpy().data
    code = CODES[str(values.dtype).removeprefix("torch.")]
    level = condensing.find_level(is_enabled=True)
    body: Any = condensing.condense(payload, code, divisor, level)
    sent = payload if body is None else memoryview(body)
    if sent.nbytes == payload.nbytes:  # it does not shrink, and is sent as it is
        return values, payload.nbytes
    restored = bytearray(condensing.open_body(sent, payload.nbytes))
    if restored != payload:
        raise RuntimeError("condensing has changed a bit")
    return torch.frombuffer(restored, dtype=values.dtype), sent.nbytes


def sum_on_servers(
    gradients: list[Tensor], traffic: Traffic, slice_bytes: int = SLICE_BYTES
) -> Tensor:
    """Return the sum of the machines' gradients, and add the bytes that it takes to `traffic`."""
    machines = len(gradients)
    slices = [gradient.split(slice_bytes // gradient.element_size()) for gradient in gradients]
    sums = []
    for number, pushes in enumerate(zip(*slices, strict=True)):
        server = number % machines
        total = torch.zeros_like(pushes[0], dtype=torch.float32)
        for machine, push in enumerate(pushes):
            if machine != server:  # a worker reaches its own server through shared memory
                push, nbytes = transmit(push, divisor=machines)
                traffic.pushes += nbytes
            total += push
        total, nbytes = transmit(total.to(pushes[0].dtype), divisor=1)
        traffic.sums += (machines - 1) * nbytes
        sums.append(total)
    # In a ring, each byte makes machines - 1 hops to be summed, and as many to reach all machines.
    traffic.ring += 2 * (machines - 1) * gradients[0].nbytes
    traffic.steps += 1
    return torch.cat(sums)


def train(
    data: digits.Data, machines: int, autocast: bool, epochs: int, seed: int
) -> tuple[nn.Module, Traffic]:
    """Train as a job on that many machines would, and return its model and its traffic."""
    model = digits.build_model(seed)
    optimizer = digits.build_optimizer(model)
    parameters = list(model.parameters())[::-1]  # the order of DDP's bucket
    sizes = [parameter.numel() for parameter in parameters]
    traffic = Traffic()
    for shards in digits.batches(epochs, seed, machines):
        buckets = []
        for shard in shards:
            with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
                loss = digits.loss_of(model, data, shard)
            gradients = torch.autograd.grad(loss, parameters)
            buckets.append(torch.cat([gradient.flatten() for gradient in gradients]) / machines)
        averages = sum_on_servers(buckets, traffic).split(sizes)
        for parameter, average in zip(parameters, averages, strict=True):
            parameter.grad = average.view_as(parameter)
        optimizer.step()
    return model, traffic


def format_row(precision: str, machines: int, traffic: Traffic) -> str:
    """Return the bytes that the average machine sends in a step. It receives as many."""
    ring = traffic.ring / machines / traffic.steps
    ours = (traffic.pushes + traffic.sums) / machines / traffic.steps
    return format_bytes(precision, machines, ring, ours)


def format_bytes(job: str, machines: int, ring: float, ours: float) -> str:
    sizes = f"{ring / 1e3:.1f} kB", f"{ours / 1e3:.1f} kB"
    return ROW.format(job, machines, *sizes, f"{1 - ours / ring:.0%}")


def print_sharded_table(data: digits.Data, epochs: int, seed: int) -> None:
    print("\nThe same for an MLP that is sharded in bfloat16, as with FSDP:\n")
    print(ROW.format("job", "machines", "ring", "gradsum", "saved"))
    for job, lora in (("FSDP", False), ("FSDP with LoRA", True)):
        for machines in MACHINES:
            _, ring, ours = shard_bytes.train(data, machines, lora, epochs, seed)
            print(format_bytes(job, machines, ring, ours), flush=True)
    print("\nCounted: two gathers of the weights and one reduce-scatter of the gradients, encoded")
    print("and decoded here. The first step, which sends all weights, is left out.")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Counts the bytes of DDP and FSDP on a link.")
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    if args.epochs < 1:
        parser.error("--epochs must be at least 1")
    return args


def main() -> int:
    args = parse()
    torch.set_num_threads(1)
    data = digits.Data()
    epochs = "the first epoch" if args.epochs == 1 else f"{args.epochs} epochs"
    print(f"Bytes that one machine sends per step of the digits CNN, on average over {epochs}:\n")
    print(ROW.format("precision", "machines", "ring all-reduce", "gradsum", "saved"))
    for precision, autocast in (("float32", False), ("bfloat16 autocast", True)):
        for machines in MACHINES:
            _, traffic = train(data, machines, autocast, args.epochs, args.seed)
            print(format_row(precision, machines, traffic), flush=True)
    print("\nCounted: gradients to the other machines' servers, and sums from its own, without")
    print("headers. Each was encoded here, and decoded to the same bits.")
    print("Fewer bytes save time only where the link is the limit.")
    if kernels.native is None:
        print(f"\nOnly rows of zeros were left out: {kernels.unavailable}.")
        print(f"To save more, {kernels.find_remedy()}.")
    print_sharded_table(data, args.epochs, args.seed)
    return 0


if __name__ == "__main__":
    sys.exit(main())
