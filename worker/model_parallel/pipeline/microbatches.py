"""Splits a batch into micro-batches, and joins their outputs."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gradsum.errors import UsageError
from gradsum.worker.model_parallel.pipeline.chain import Batch
from gradsum.worker.tensors.stream_copies import OverlappedDownload

_CHECKED_ELEMENTS: Final = 1 << 14
"""The number of elements of a large tensor that enter the checksum of a batch."""

READY_MADE_HINT: Final = (
    "for packed rows, images or pairs, pass ready-made micro-batches as "
    "gradsum.Microbatches([batch, ...]) to example=, step() and evaluate(), or set microbatches=1"
)

type Offsets = Mapping[str, Sequence[int]]
"""For tensors without one row per sample: where each sample's rows start, and where all end."""


class Microbatches(tuple[Any, ...]):
    """A batch that is already divided into micro-batches, which a ``Pipeline`` never splits.

    Pass it as ``example``, and as the only argument of ``step`` and ``evaluate``. Each element
    holds the arguments of one forward pass, as a dict or a tuple. Their number and shapes may
    differ between steps and between pipelines. Example::

        pipe.step(gradsum.Microbatches(collate(samples[i : i + 8]) for i in range(0, 32, 8)))
    """

    __slots__ = ()

    def __new__(cls, batches: Iterable[Any] = ()) -> Microbatches:
        if isinstance(batches, Mapping | Tensor):
            raise TypeError(f"Microbatches takes a list of batches, got a {type(batches).__name__}")
        return super().__new__(cls, batches)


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
        items = {key: map_tensors(function, item, f"{prefix}{key}") for key, item in value.items()}
        if hasattr(kind, "__dataclass_fields__"):  # a ModelOutput of transformers
            return kind(**items)
        return items if isinstance(value, dict) else kind(items)
    if isinstance(value, list | tuple):
        parts = [map_tensors(function, item, f"{path}[{i}]") for i, item in enumerate(value)]
        return kind(*parts) if hasattr(kind, "_fields") else kind(parts)
    return value


def list_tensors(value: Any) -> dict[str, Tensor]:
    """Return the tensors in nested containers by path, such as ``labels`` or ``args[1]``."""
    tensors: dict[str, Tensor] = {}
    map_tensors(tensors.setdefault, value)
    return tensors


def parse_batch(value: Any) -> Batch:
    """Return the arguments that a dict, a tuple or a single value stands for."""
    if isinstance(value, Mapping):
        return Batch((), dict(value))
    return Batch(tuple(value) if isinstance(value, list | tuple) else (value,), {})


def list_sizes(batch: Batch) -> dict[str, int]:
    """Return the number of rows of each tensor that is not a scalar, by path."""
    return {
        path: tensor.shape[_find_sample_dim(batch, path, tensor)]
        for path, tensor in list_tensors(batch).items()
        if tensor.ndim
    }


def _find_sample_dim(batch: Batch, path: str, tensor: Tensor) -> int:
    """Return 0, or 1 for the positions of multimodal rotary embeddings: [axes, samples, tokens]."""
    if path != "position_ids" or tensor.ndim != 3 or len(tensor) not in (3, 4):
        return 0
    return int(tensor.shape[1:] == getattr(batch.kwargs.get("input_ids"), "shape", None))


def is_empty(batch: Batch) -> bool:
    """Return whether a batch has no arguments, or no rows except those that apply to all."""
    sizes = list_sizes(batch)
    if "input_ids" in sizes:
        return not sizes["input_ids"]
    return not (batch.args or batch.kwargs) or set(sizes.values()) - {1} == {0}


def count_samples(batch: Batch, offsets: Offsets | None = None) -> int:
    """Return the size of dimension 0. Tensors in which it is 1 apply to all samples."""
    sizes = list_sizes(batch) | {path: len(bounds) - 1 for path, bounds in (offsets or {}).items()}
    distinct = set(sizes.values()) - {1}
    if len(distinct) > 1 or (not sizes and (batch.args or batch.kwargs)):
        raise UsageError(
            f"cannot split a batch whose tensors have these sizes in dimension 0: {sizes}",
            hint="pass tensors, or lists and dicts of them, with the samples in dimension 0; "
            "give a tensor that applies to all samples a leading dimension of 1; "
            + READY_MADE_HINT,
        )
    return distinct.pop() if distinct else min(len(sizes), 1)


def estimate_samples(batch: Batch) -> int:
    """Return the number of samples of a micro-batch, whose tensors may differ in dimension 0."""
    sizes = list_sizes(batch)
    if "input_ids" in sizes:
        rest = {k: n for k, n in sizes.items() if "pixel_values" not in k and "_grid" not in k}
        sizes = {"input_ids": sizes["input_ids"]} | rest
    return next((size for size in sizes.values() if size > 1), 1)


def check_splittable(value: Any, size: int, path: str) -> None:
    """Refuse lists and arrays with an entry per sample, which every micro-batch would get whole."""
    is_plain = isinstance(value, list) and not list_tensors(value)
    shape = value.shape if isinstance(value, np.ndarray) else (len(value),) if is_plain else ()
    if size > 1 and shape[:1] == (size,):
        raise UsageError(
            f"{path} has one entry per sample, but only tensors are split into micro-batches",
            hint=f"pass a tensor, or a tuple if it applies to all samples; {READY_MADE_HINT}",
        )
    if isinstance(value, Mapping | list | tuple) and not is_plain:
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            check_splittable(item, size, f"{path}[{key!r}]")


def select_samples(batch: Batch, rows: slice | list[int], offsets: Offsets | None = None) -> Batch:
    """Return some samples of a batch. Arguments in ``offsets`` are left out if they have none."""
    size, ragged = count_samples(batch, offsets), offsets or {}

    def select(path: str, tensor: Tensor) -> Tensor:
        if (bounds := ragged.get(path)) is not None:
            chosen = range(size)[rows] if isinstance(rows, slice) else rows
            return torch.cat([tensor[bounds[row] : bounds[row + 1]] for row in chosen])
        if _find_sample_dim(batch, path, tensor):
            return tensor[:, rows]
        return tensor[rows] if tensor.shape[:1] == (size,) else tensor

    args, kwargs = map_tensors(select, batch)
    return Batch(args, {k: v for k, v in kwargs.items() if k not in ragged or len(v)})


def split_batch(batch: Batch, parts: int, offsets: Offsets | None = None) -> list[Batch]:
    """Split a batch into at most ``parts`` non-empty ones, whose sizes differ by at most 1."""
    size = count_samples(batch, offsets)
    bounds = sorted({size * part // parts for part in range(parts + 1)})
    return [select_samples(batch, slice(*pair), offsets) for pair in itertools.pairwise(bounds)]


def describe_batch(batch: Batch) -> str:
    """Return the shape and a checksum of each tensor, by which stages compare their batches."""
    return start_description(batch)()


def start_description(batch: Batch) -> Callable[[], str]:
    """Return a function that returns ``describe_batch(batch)``. Only it waits for the device."""
    tensors = dict(sorted(list_tensors(batch).items()))
    steps = ((tensor, tensor.numel() // _CHECKED_ELEMENTS | 1) for tensor in tensors.values())
    download = OverlappedDownload([tensor.detach().reshape(-1)[::step] for tensor, step in steps])

    def describe(path: str, sample: Tensor) -> str:
        raw = sample.clone(memory_format=torch.contiguous_format).view(torch.uint8)
        return f"{path}={list(tensors[path].shape)} with checksum {zlib.crc32(raw.numpy().data):x}"

    return lambda: ", ".join(map(describe, tensors, download.wait(), strict=True))


def join_outputs(outputs: list[Any], weights: list[float]) -> Any:
    """Concatenate the tensors of the micro-batches' outputs, and add up scalars by weight."""
    tensors = [list_tensors(output) for output in outputs]

    def join(path: str, first: Tensor) -> Any:
        parts = [by_path[path] for by_path in tensors]
        if first.ndim or not path or any(part.ndim for part in parts):
            return torch.cat([part if part.ndim else part[None] for part in parts])
        terms = (part * weight for part, weight in zip(parts, weights, strict=True) if weight)
        return sum(terms, torch.zeros_like(first))

    return map_tensors(join, outputs[0]) if outputs else None
