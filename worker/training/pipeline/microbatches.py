"""Splits a batch into micro-batches, and joins their outputs."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gradsum.errors import UsageError
from gradsum.worker.training.pipeline.stage import Batch

_CHECKED_ELEMENTS: Final = 1 << 14
"""The number of elements of a large tensor that enter the checksum of a batch."""


class Microbatch(NamedTuple):
    """A part of a batch. ``count`` is the number of samples or labels that its loss averages."""

    batch: Batch
    count: float  # type: ignore[assignment]  # hides tuple.count


def map_tensors(function: Callable[[str, Tensor], Any], value: Any, path: str = "") -> Any:
    """Copy nested containers, replacing each tensor by ``function(path, tensor)``."""
    if isinstance(value, Tensor):
        return function(path, value)
    if isinstance(value, Batch):
        return Batch(map_tensors(function, value.args, "args"), map_tensors(function, value.kwargs))
    kind: Any = type(value)
    if isinstance(value, Mapping):
        prefix = f"{path}." if path else ""
        items = {key: map_tensors(function, each, f"{prefix}{key}") for key, each in value.items()}
        if hasattr(kind, "__dataclass_fields__"):  # a ModelOutput of transformers
            return kind(**items)
        return items if isinstance(value, dict) else kind(items)
    if isinstance(value, list | tuple):
        parts = [map_tensors(function, each, f"{path}[{i}]") for i, each in enumerate(value)]
        return kind(*parts) if hasattr(kind, "_fields") else kind(parts)
    return value


def list_tensors(value: Any) -> dict[str, Tensor]:
    """Return the tensors in nested containers by path, such as ``labels`` or ``args[1]``."""
    found: dict[str, Tensor] = {}
    map_tensors(found.setdefault, value)
    return found


def count_samples(batch: Batch) -> int:
    """Return the size of dimension 0. Tensors in which it is 1 apply to all samples."""
    sizes = {path: len(each) for path, each in list_tensors(batch).items() if each.ndim}
    distinct = set(sizes.values()) - {1}
    if len(distinct) > 1 or (not sizes and (batch.args or batch.kwargs)):
        raise UsageError(
            f"cannot split a batch whose tensors have these sizes in dimension 0: {sizes}",
            hint="pass tensors, or lists and dicts of them, with the samples in dimension 0; "
            "give a tensor that applies to all samples a leading dimension of 1",
        )
    return distinct.pop() if distinct else min(len(sizes), 1)


def check_splittable(value: Any, size: int, path: str) -> None:
    """Refuse lists and arrays with an entry per sample, which every micro-batch would get whole."""
    is_plain = isinstance(value, list) and not list_tensors(value)
    shape = value.shape if isinstance(value, np.ndarray) else (len(value),) if is_plain else ()
    if size > 1 and shape[:1] == (size,):
        raise UsageError(
            f"{path} has one entry per sample, but only tensors are split into micro-batches",
            hint="pass a tensor, or a tuple if the value applies to all samples",
        )
    if isinstance(value, Mapping | list | tuple) and not is_plain:
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            check_splittable(each, size, f"{path}[{key!r}]")


def select_samples(batch: Batch, rows: slice | list[int], size: int) -> Batch:
    """Return some of the ``size`` samples of a batch."""
    part: Batch = map_tensors(lambda _, t: t[rows] if t.shape[:1] == (size,) else t, batch)
    return part


def split_batch(batch: Batch, parts: int) -> list[Batch]:
    """Split a batch into at most ``parts`` non-empty ones, whose sizes differ by at most 1."""
    size = count_samples(batch)
    bounds = sorted({size * part // parts for part in range(parts + 1)})
    return [select_samples(batch, slice(*pair), size) for pair in itertools.pairwise(bounds)]


def describe_batch(batch: Batch) -> str:
    """Return the shape and a checksum of each tensor, by which stages compare their batches."""
    parts = []
    for path, tensor in sorted(list_tensors(batch).items()):
        sample = tensor.detach().reshape(-1)[:: tensor.numel() // _CHECKED_ELEMENTS | 1]
        raw = sample.clone(memory_format=torch.contiguous_format).cpu().view(torch.uint8)
        parts.append(f"{path}={list(tensor.shape)} with checksum {zlib.crc32(raw.numpy().data):x}")
    return ", ".join(parts)


def join_outputs(outputs: list[Any], weights: list[float]) -> Any:
    """Concatenate the tensors of the micro-batches' outputs, and add up scalars by weight."""
    tensors = [list_tensors(output) for output in outputs]

    def join(path: str, first: Tensor) -> Any:
        parts = [each[path] for each in tensors]
        if first.ndim or not path or any(part.ndim for part in parts):
            return torch.cat([part if part.ndim else part[None] for part in parts])
        terms = (part * weight for part, weight in zip(parts, weights, strict=True) if weight)
        return sum(terms, torch.zeros_like(first))

    return map_tensors(join, outputs[0]) if outputs else None
