"""The collectives of torch.distributed, on tensors of any shape and strides."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gradsum.worker.exchange.collectives import Collectives
from gradsum.worker.exchange.reductions import combine

Shards = Sequence[tuple[Tensor, Sequence[Tensor]]]
"""This rank's shard with those of all ranks, which are one tensor, or one for each rank."""


def flatten(tensor: Tensor) -> Tensor:
    """Return a tensor's elements in their logical order, as a view if it is contiguous."""
    if tensor.is_conj() or tensor.is_neg() or not tensor.is_contiguous():
        tensor = tensor.resolve_conj().resolve_neg().contiguous()
    if tensor.stride() == (1,):
        return tensor
    return tensor.as_strided((tensor.numel(),), (1,))


def write_back(tensor: Tensor, flat: Tensor) -> None:
    """Copy a flat tensor to ``tensor``, unless it is a view of that."""
    if flat.data_ptr() != tensor.data_ptr():
        tensor.copy_(flat.view(tensor.shape))


def _split(flats: Sequence[Tensor], size: int) -> Sequence[Tensor]:
    return flats[0].tensor_split(size) if len(flats) == 1 else flats


def _flatten_apart(tensors: Sequence[Tensor], others: Sequence[Tensor] = ()) -> list[Tensor]:
    """Flatten tensors, and copy those that share memory with an earlier one or with ``others``."""
    flats = list(map(flatten, tensors))
    spans = [(it.data_ptr(), it.nbytes, -1) for it in others]
    spans += [(it.data_ptr(), it.nbytes, index) for index, it in enumerate(flats)]
    end, owner = 0, -1
    for start, nbytes, index in sorted(span for span in spans if span[1]):
        if start < end and max(index, owner) >= 0:
            shared = index if index >= 0 else owner
            flats[shared] = flats[shared].clone()
        if start + nbytes > end:
            end, owner = start + nbytes, index
    return flats


def _write_each(tensors: Sequence[Tensor], flats: Sequence[Tensor]) -> None:
    for tensor, flat in zip(tensors, flats, strict=True):
        write_back(tensor, flat)


def _scale(flat: Tensor, op: str, factor: Any) -> Tensor:
    if op != "PREMUL_SUM":
        return flat
    return (flat * (factor.reshape(()) if isinstance(factor, Tensor) else factor)).to(flat.dtype)


def broadcast(tensors: Sequence[Tensor], root: int, group: Collectives) -> None:
    """Overwrite all tensors with the first one of ``root``."""
    flat = flatten(tensors[0])
    group.broadcast(flat, root)
    for tensor in tensors[1:] if group.me == root else tensors:
        write_back(tensor, flat)


def all_reduce(tensors: Sequence[Tensor], op: str, factor: Any, group: Collectives) -> None:
    """Reduce all tensors of all ranks with each other."""
    flats = [_scale(flatten(tensor), op, factor) for tensor in tensors]
    flat = flats[0] if len(flats) == 1 else combine(flats, op).to(flats[0].dtype)
    group.all_reduce(flat, op)
    for tensor in tensors:
        write_back(tensor, flat)


def all_reduce_each(tensors: Sequence[Tensor], op: str, factor: Any, group: Collectives) -> None:
    """Reduce each tensor with its counterparts on the other ranks."""
    for tensor in tensors:
        all_reduce([tensor], op, factor, group)


def reduce(tensor: Tensor, root: int, op: str, factor: Any, group: Collectives) -> None:
    """Reduce into the tensor of ``root``."""
    flat = _scale(flatten(tensor), op, factor)
    group.reduce(flat, root, op)
    if group.me == root:
        write_back(tensor, flat)


def sum_sparse(tensors: Sequence[Tensor], group: Collectives) -> None:
    """Sum sparse tensors in place. The result is coalesced, as Gloo's is."""
    # The parts of an ordinary sparse tensor must not become inference tensors.
    with torch.inference_mode(tensors[0].is_inference()), torch.no_grad():
        own = sum(tensors[1:], tensors[0].detach()).coalesce()
        indices, values = own.indices(), own.values()
        counts = torch.zeros(group.size, dtype=torch.int64, device=own.device)
        counts[group.me] = len(values)
        group.all_gather(counts.tensor_split(group.size))
        rows = counts.tolist()
        all_indices = _gather_rows(indices.T, rows, group).T
        all_values = _gather_rows(values, rows, group)
        total = torch.sparse_coo_tensor(
            all_indices, all_values, own.shape, device=own.device, check_invariants=False
        )
        total = total.coalesce()
        for tensor in tensors:
            tensor.copy_(total)


def _gather_rows(own: Tensor, rows: list[int], group: Collectives) -> Tensor:
    width = math.prod(own.shape[1:])
    gathered = own.new_empty(sum(rows) * width)
    parts = gathered.split_with_sizes([count * width for count in rows])
    parts[group.me].copy_(flatten(own))
    group.all_gather(parts)
    return gathered.view(sum(rows), *own.shape[1:])


def all_gather(pairs: Shards, group: Collectives) -> None:
    """Fill the shards of all ranks."""
    for shard, full in pairs:
        flats = [flatten(full[0])] if len(full) == 1 else _flatten_apart(full)
        parts = _split(flats, group.size)
        own = flatten(shard)
        if 0 < abs(own.data_ptr() - parts[group.me].data_ptr()) < own.nbytes:
            own = own.clone()
        write_back(parts[group.me], own)
        group.all_gather(parts)
        _write_each(full, flats)


def reduce_scatter(pairs: Shards, op: str, factor: Any, group: Collectives) -> None:
    """Reduce each rank's part of the inputs into its shard."""
    for shard, full in pairs:
        parts = _split([_scale(flatten(tensor), op, factor) for tensor in full], group.size)
        out = flatten(shard)
        if out.data_ptr() != parts[group.me].data_ptr():
            (out,) = _flatten_apart([out], parts)
        group.reduce_scatter(parts, out, op)
        write_back(shard, out)


def gather(own: Tensor, full: Sequence[Tensor], root: int, group: Collectives) -> None:
    """Fill the root's tensors with those of all ranks."""
    source = flatten(own)
    flats = _flatten_apart(full, [source])
    group.all_to_all({root: source}, dict(enumerate(_split(flats, group.size))))
    _write_each(full, flats)


def scatter(own: Tensor, full: Sequence[Tensor], root: int, group: Collectives) -> None:
    """Fill each rank's tensor with the root's tensor for it."""
    sources = _split(list(map(flatten, full)), group.size)
    (flat,) = _flatten_apart([own], sources)
    group.all_to_all(dict(enumerate(sources)), {root: flat})
    write_back(own, flat)


def all_to_all(outputs: Sequence[Tensor], inputs: Sequence[Tensor], group: Collectives) -> None:
    """Send each rank its input, and fill its output."""
    sources = list(map(flatten, inputs))
    flats = _flatten_apart(outputs, sources)
    sources[group.me] = sources[group.me].view(flats[group.me].dtype)
    group.all_to_all(dict(enumerate(sources)), dict(enumerate(flats)))
    _write_each(outputs, flats)


def all_to_all_single(
    output: Tensor, given: Tensor, receives: list[int], sends: list[int], group: Collectives
) -> None:
    """Send each rank so many consecutive elements, and receive so many."""
    source = flatten(given)
    (flat,) = _flatten_apart([output], [source])
    inputs = source.split_with_sizes(sends)
    group.all_to_all(dict(enumerate(inputs)), dict(enumerate(flat.split_with_sizes(receives))))
    write_back(output, flat)
