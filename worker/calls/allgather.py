"""allgather: every rank receives the rows of all ranks, concatenated in rank order.

Rules:

- Ranks may have different numbers of rows, also none. The dtype and all dimensions but the first
  must be equal, or all ranks raise the error.
- Each rank broadcasts its rows bit by bit. The buffer's size is rounded up to a power of two, so
  that changing sizes register few tensor names.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch

from gradsum.errors import MismatchError
from gradsum.worker.calls import broadcast, pushpull
from gradsum.worker.calls.client import Client
from gradsum.worker.tensors.compression import Compression
from gradsum.worker.tensors.wire_bytes import dtype_name, host_copy, require_dense, wire_bytes

_MIN_BUFFER_BYTES: Final = 1024
"""The minimum size of an allgather buffer, in bytes."""


class AllGatherHandle:
    """The handle of a pending allgather."""

    def __init__(
        self,
        like: torch.Tensor,
        rows: list[int],
        buffers: list[torch.Tensor],
        handles: list[broadcast.BroadcastHandle],
        own: slice,
    ) -> None:
        self._like = like
        self._rows = rows
        self._buffers = buffers
        self._handles = handles
        self._result: torch.Tensor | None = None
        self.own: Final = own
        """This rank's rows in the result."""

    def poll(self) -> bool:
        """Return whether ``wait`` would return or raise without blocking."""
        return all(handle.done() for handle in self._handles)

    def wait(self) -> torch.Tensor:
        """Wait for the result: the rows of rank 0, then those of rank 1, and so on."""
        if self._result is None:
            for handle in self._handles:
                handle.wait()
            parts = []
            for rows, buffer in zip(self._rows, self._buffers, strict=True):
                shape = (rows, *self._like.shape[1:])
                part = torch.empty(shape, dtype=self._like.dtype, device="cpu")
                wire_bytes(part)[:] = wire_bytes(buffer)[: part.nbytes]
                parts.append(part)
            self._result = torch.cat(parts).to(self._like.device)
        return self._result


def begin(client: Client, tensor: torch.Tensor, name: str) -> AllGatherHandle:
    """Start an allgather. All ranks call it with the same name. A scalar counts as one row."""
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
    each = local.element_size() * local.shape[1:].numel()
    buffers, handles = [], []
    for rank, count in rows.items():
        buffer = torch.zeros(_rounded(count * each), dtype=torch.uint8, device="cpu")
        if rank == client.session.rank:
            wire_bytes(buffer)[: local.nbytes] = wire_bytes(local)
        pair = (f"gathered/{name}/{buffer.numel()}", buffer)
        buffers.append(buffer)
        handles.append(broadcast.begin(client, [pair], rank))
    before = sum(count for rank, count in rows.items() if rank < client.session.rank)
    own = slice(before, before + rows[client.session.rank])
    return AllGatherHandle(tensor, list(rows.values()), buffers, handles, own)


def gather_floats(client: Client, values: Sequence[float], name: str) -> torch.Tensor:
    """Return each rank's values as a row of a float64 CPU tensor, with one exact sum."""
    session = client.session
    rows = torch.zeros(session.size, len(values), dtype=torch.float64, device="cpu")
    rows[session.ranks.index(session.rank)] = rows.new_tensor(values)
    pushpull.start(
        client,
        rows,
        name=f"gathered/{name}",
        average=False,
        priority=None,
        compression=Compression.none,
        inplace=True,
    ).wait()
    return rows


def _described(tensor: torch.Tensor) -> list[Any]:
    return [dtype_name(tensor.dtype), tensor.shape[0], list(tensor.shape[1:])]


def _rounded(nbytes: int) -> int:
    return max(_MIN_BUFFER_BYTES, 1 << max(nbytes - 1, 0).bit_length())
