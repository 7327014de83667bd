"""Gathers through the service: every rank receives the tensors of all ranks.

- ``start_rows`` concatenates rows in rank order. Ranks may have any numbers of rows, also none.
  The dtype and all dimensions but the first must be equal, or all ranks raise the error. Each rank
  broadcasts its rows bit by bit, in a buffer whose size is rounded up to a power of two, so that
  changing sizes register few tensor names.
- ``start_packed`` and ``gather_floats`` know the shapes, and need one sum, to which each rank adds
  zeros but for its own part. Unlike a broadcast, a sum may start on either side of a fence on
  different ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch

from gradsum.errors import MismatchError
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.lengths import pad_length
from gradsum.worker.calls.negotiation import Domain
from gradsum.worker.calls.pushpull import PushPullHandle
from gradsum.worker.tensors.wire_bytes import dtype_name, host_copy, require_dense, wire_bytes

_MIN_BUFFER_BYTES: Final = 1024
"""The minimum size of an allgather buffer, in bytes."""


def start_rows(
    client: Client, tensor: torch.Tensor, name: str
) -> tuple[list[broadcast.BroadcastHandle], Callable[[], tuple[torch.Tensor, slice]]]:
    """Start an allgather. All ranks call it with the same name. A scalar counts as one row.

    Return the broadcasts, and a function that, after their ``wait``, returns the concatenation
    and the slice of this rank's rows.
    """
    local = host_copy(require_dense(tensor, name).detach())
    local = local.reshape(1) if local.dim() == 0 else local
    seen = client.session.gather(f"allgather {name}", _described(local))
    kinds = {rank: (dtype, tuple(rest)) for rank, (dtype, _, rest) in seen.items()}
    first = min(kinds)
    mismatched = next((rank for rank, kind in kinds.items() if kind != kinds[first]), None)
    if mismatched is not None:
        raise MismatchError(
            f"allgather {name!r}: rank {first} has rows of {kinds[first]}, "
            f"rank {mismatched} of {kinds[mismatched]}",
            tensor=name,
            hint="ranks may differ in the first dimension only",
        )
    rows = {rank: int(seen[rank][1]) for rank in sorted(seen)}
    row_bytes = local.element_size() * local.shape[1:].numel()
    buffers, handles = [], []
    for rank, count in rows.items():
        buffer = torch.zeros(_rounded(count * row_bytes), dtype=torch.uint8, device="cpu")
        if rank == client.session.rank:
            wire_bytes(buffer)[: local.nbytes] = wire_bytes(local)
        pair = (f"gathered/{name}/{buffer.numel()}", buffer)
        buffers.append(buffer)
        handles.append(broadcast.begin(client, [pair], rank))
    before = sum(count for rank, count in rows.items() if rank < client.session.rank)
    own = slice(before, before + rows[client.session.rank])

    def concatenate() -> tuple[torch.Tensor, slice]:
        parts = []
        for count, buffer in zip(rows.values(), buffers, strict=True):
            part = local.new_empty((count, *local.shape[1:]))
            wire_bytes(part)[:] = wire_bytes(buffer)[: part.nbytes]
            parts.append(part)
        return torch.cat(parts).to(tensor.device), own

    return handles, concatenate


def gather_floats(client: Client, values: Sequence[float], name: str) -> torch.Tensor:
    """Return each rank's values as a row of a float64 CPU tensor, with one exact sum."""
    session = client.session
    rows = torch.zeros(session.size, len(values), dtype=torch.float64, device="cpu")
    rows[session.ranks.index(session.rank)] = rows.new_tensor(values)
    return sum_in_place(client, rows, f"gathered/{name}")


def sum_in_place(client: Client, tensor: torch.Tensor, name: str) -> torch.Tensor:
    """Replace ``tensor`` with its uncompressed sum over the ranks, and return it."""
    Domain(client, client.session.ranks, subset=False).sum(tensor, name).wait()
    return tensor


def start_packed(
    domain: Domain, name: str, tensor: torch.Tensor, shapes: Mapping[int, Sequence[int]]
) -> tuple[PushPullHandle, Callable[[], dict[int, torch.Tensor]]]:
    """Start to gather a tensor from each rank in ``shapes``, whose keys are indices in the domain.

    Return the sum, and a function that returns the CPU tensors by index once it is done. The
    result omits a rank that has called ``join()``, or was lost before all its data had arrived.
    The sum is one of integers, so every dtype and every NaN arrives unchanged.
    """
    dtype, itemsize = tensor.dtype, tensor.element_size()
    spans, words = {}, 0
    for place, shape in shapes.items():
        length = 1 + -(-math.prod(shape) * itemsize // 8)  # the first word is a checksum
        spans[place], words = slice(words, words + length), words + length
    words = pad_length(words)
    buffer = torch.zeros(words, dtype=torch.int64, device="cpu")
    elastic = domain.client.session.elastic
    if domain.place in spans:
        own = buffer[spans[domain.place]]
        if tensor.numel():
            wire_bytes(own[1:])[: tensor.nbytes] = wire_bytes(host_copy(tensor.detach()))
        own[0] = _checksum(own[1:]) if elastic else 1

    def unpack() -> dict[int, torch.Tensor]:
        parts = {}
        for place, span in spans.items():
            part = buffer[span]
            if int(part[0]) == (_checksum(part[1:]) if elastic else 1):
                parts[place] = result = torch.empty(tuple(shapes[place]), dtype=dtype, device="cpu")
                if result.numel():
                    wire_bytes(result)[:] = wire_bytes(part[1:])[: result.nbytes]
        return parts

    return domain.sum(buffer, f"{name}/{words}"), unpack


def _checksum(words: torch.Tensor) -> int:
    """Return a positive number that changes if any words are replaced by zeros."""
    return 1 + int(words.count_nonzero())


def _described(tensor: torch.Tensor) -> list[Any]:
    return [dtype_name(tensor.dtype), tensor.shape[0], list(tensor.shape[1:])]


def _rounded(nbytes: int) -> int:
    return max(_MIN_BUFFER_BYTES, 1 << max(nbytes - 1, 0).bit_length())
