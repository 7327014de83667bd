"""What sharded training sends between machines. link_bytes.py prints it.

One process plays all ranks of an FSDP2 job in bfloat16. In every step, it
does this for each block of the model:

1. It gathers the weights for the forward pass, and again for the backward pass. A rank looks its
   shard up in gradsum's cache, and sends only the difference to the other machines.
2. It sums the gradients within each machine. Each shard of that sum is condensed, and sent to the
   rank that owns it.

Everything that leaves a machine is encoded by gradsum's own code, counted, and decoded.
"""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gradsum.examples import digits
from gradsum.proto import condensing
from gradsum.worker.data_parallel.sharded import pieces
from gradsum.worker.data_parallel.sharded.cache import Bytes, Kind, Mirrors, Owner
from gradsum.worker.data_parallel.sharded.channel import PIECE_BYTES
from gradsum.worker.data_parallel.sharded.sums import add_parts
from gradsum.worker.exchange.pieces import Format, condense_piece

WIDTH = 256
LORA_RANK = 4
LEARNING_RATE = 1e-4


def cut_into_shards(tensors: Sequence[Tensor], ranks: int) -> Tensor:
    """Return one row for each rank. Like FSDP2, this pads and cuts each first dimension."""
    columns = []
    for tensor in tensors:
        padding = tensor.new_zeros(-len(tensor) % ranks, *tensor.shape[1:])
        columns.append(torch.cat([tensor.detach(), padding]).view(ranks, -1))
    return torch.cat(columns, dim=1).bfloat16()


def join_shards(shards: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Undo `cut_into_shards` for tensors of these shapes."""
    widths = [math.ceil(len(tensor) / len(shards)) * tensor[0].numel() for tensor in like]
    columns = zip(shards.split(widths, dim=1), like, strict=True)
    return [column.flatten()[: tensor.numel()].view_as(tensor) for column, tensor in columns]


def cut_into_pieces(shard: Tensor) -> list[Bytes]:
    return [piece.numpy() for piece in shard.view(torch.uint8).split(PIECE_BYTES)]


class ShardLinks:
    """The links of machines with `gpus` ranks each, whose caches have room for the whole model.

    Attributes:
        sent: The bytes that all machines have sent.
        ring: Those of a ring over the machines, in which a shard makes machines - 1 hops.
    """

    def __init__(self, machines: int, gpus: int = 1) -> None:
        self.machines, self.gpus, self.ranks = machines, gpus, machines * gpus
        self.sent = self.ring = 0
        self._form = Format("bfloat16", 2, condensing.find_level(is_enabled=True))
        self._owners = [Owner(budget=sys.maxsize) for _ in range(self.ranks)]
        self._mirrors = Mirrors()  # all receivers of a shard have the same

    def reset_counts(self) -> None:
        self.sent = self.ring = 0

    def gather_weights(self, weights: Sequence[Tensor]) -> list[Tensor]:
        """Return a block's weights in bfloat16, as the other machines decode them."""
        shards = cut_into_shards(weights, self.ranks)
        received = torch.empty_like(shards)
        for rank in range(self.ranks):
            self._send_weights(rank, shards[rank], received[rank])
        if not torch.equal(received.view(torch.int16), shards.view(torch.int16)):
            raise RuntimeError("a gather has changed a bit")
        self.ring += (self.machines - 1) * shards.nbytes
        return join_shards(received, weights)

    def average_gradients(self, gradients: Sequence[Sequence[Tensor]]) -> list[Tensor]:
        """Return the mean of each rank's gradients of a block, as its owners compute it."""
        scale = 1 << (self.gpus - 1).bit_length()  # keeps a machine's sum from overflowing
        sums = []
        for first in range(0, self.ranks, self.gpus):
            total = cut_into_shards(gradients[first], self.ranks) / scale
            for own in gradients[first + 1 : first + self.gpus]:
                total += cut_into_shards(own, self.ranks) / scale  # rounds, as NCCL does
            sums.append(total)
        means = torch.empty_like(sums[0])
        for rank in range(self.ranks):
            shards = [cut_into_pieces(total[rank]) for total in sums]
            for out, *parts in zip(cut_into_pieces(means[rank]), *shards, strict=True):
                for machine in range(self.machines):
                    if machine != rank // self.gpus:
                        parts[machine] = self._send_gradients(parts[machine])
                out[:] = add_parts(parts, torch.bfloat16, [1] * self.machines, self.ranks / scale)
        self.ring += (self.machines - 1) * means.nbytes
        return join_shards(means, gradients[0])

    def _send_weights(self, rank: int, shard: Tensor, received: Tensor) -> None:
        owner, form = self._owners[rank], self._form
        receivers = tuple(r for r in range(rank % self.gpus, self.ranks, self.gpus) if r != rank)
        owner.begin_gather()
        pairs = zip(cut_into_pieces(shard), cut_into_pieces(received), strict=True)
        for number, (data, out) in enumerate(pairs):
            kind = Kind("", receivers, form.width, shard.nbytes, number * PIECE_BYTES, data.size)
            entry, mirror = owner.choose_entry(kind, data), None
            is_difference, body = pieces.encode_piece(data, entry, form)
            self.sent += len(receivers) * len(body)
            if entry is not None:
                mirror = self._mirrors.advance_entry(rank, entry.number, entry.version, data.size)
            pieces.decode_piece(out, mirror, form, is_difference, memoryview(body))

    def _send_gradients(self, data: Bytes) -> Bytes:
        body = condense_piece(data, self._form, self.ranks)
        self.sent += len(body)
        received = ~data  # so that a byte which is not decoded shows
        pieces.decode_piece(received, None, self._form, False, body)
        if (received != data).any():
            raise RuntimeError("condensing has changed a bit")
        return received


def list_trained(module: nn.Module) -> list[nn.Parameter]:
    return [weight for weight in module.parameters() if weight.requires_grad]


def compute_gradients(
    model: nn.Sequential, links: ShardLinks, compute_loss: Callable[[nn.Module, int], Tensor]
) -> None:
    """Run both passes of all ranks in bfloat16, and set the gradients of the model's blocks."""
    gathered = copy.deepcopy(model).bfloat16()
    for block, replica in zip(model, gathered, strict=True):
        weights = links.gather_weights(list(block.parameters()))
        for parameter, weight in zip(replica.parameters(), weights, strict=True):
            parameter.data = weight
    gradients: list[list[Any]] = []  # by rank and block
    for rank in range(links.ranks):
        gathered.zero_grad()
        compute_loss(gathered, rank).backward()
        gradients.append([[weight.grad for weight in list_trained(block)] for block in gathered])
    for number, block in reversed(list(enumerate(model))):
        links.gather_weights(list(block.parameters()))  # FSDP has freed them after the forward pass
        means = links.average_gradients([own[number] for own in gradients])
        for parameter, mean in zip(list_trained(block), means, strict=True):
            parameter.grad = mean.float()


class LoraLinear(nn.Module):
    """A frozen linear layer with a trained update of low rank."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.frozen = nn.Linear(inputs, outputs).requires_grad_(False)
        self.down = nn.Linear(inputs, LORA_RANK, bias=False)
        self.up = nn.Linear(LORA_RANK, outputs, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        return torch.add(self.frozen(x), self.up(self.down(x)))


def build_model(lora: bool, seed: int) -> nn.Sequential:
    """Build an MLP of two blocks. The CNN's layers are so small that Gloo would gather them."""
    torch.manual_seed(seed)
    linear = LoraLinear if lora else nn.Linear
    return nn.Sequential(
        nn.Sequential(nn.Flatten(), linear(64, WIDTH), nn.Tanh(), linear(WIDTH, WIDTH), nn.Tanh()),
        nn.Sequential(linear(WIDTH, WIDTH), nn.Tanh(), linear(WIDTH, 10)),
    )


def train(
    data: digits.Data, machines: int, lora: bool, epochs: int, seed: int
) -> tuple[nn.Module, float, float]:
    """Return the trained model, and the bytes of a ring and of gradsum per machine and step."""
    model, links = build_model(lora, seed), ShardLinks(machines)
    optimizer = torch.optim.AdamW(list_trained(model), LEARNING_RATE)
    batches = list(digits.batches(epochs, seed, machines))

    def compute_loss(gathered: nn.Module, rank: int) -> Tensor:
        index = batches[step][rank]
        scores = gathered(data.images[index].bfloat16())
        return nn.functional.cross_entropy(scores.float(), data.labels[index])

    for step in range(len(batches)):
        compute_gradients(model, links, compute_loss)
        optimizer.step()
        if step == 0:  # it has filled the caches
            links.reset_counts()
    counted = machines * (len(batches) - 1)
    return model, links.ring / counted, links.sent / counted
