"""Ways to apply stacked weights to rows that are sorted by expert.

The numbers of rows are on the host, so no kernel waits for the device.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional

from gradsum.worker.tensors.accelerators import has_streams

type Linear = Callable[[Tensor, Tensor, Tensor | None], Tensor]
"""Applies a weight of shape ``[experts, in, out]`` and a bias to each expert's rows."""
type Network = Callable[[Tensor, Linear], Tensor]
type Kernel = Callable[[Network, Tensor, list[int]], Tensor]

_CPU_CALL_COST: Final = 400_000
"""The overhead of one matrix multiplication on a CPU, in multiply-adds."""
_MAX_PADDING: Final = 2
"""The largest ratio of padded to real rows on an accelerator, which bounds activation memory."""


def select_kernel(rows: Tensor, counts: list[int], up: Tensor, down: Tensor) -> Kernel:
    """Return the fastest kernel for a network with the weights ``up`` and ``down``."""
    if not len(rows):
        return run_padded
    if _prefers_grouped_mm(rows, up, down):
        return run_grouped
    padded = len(counts) * max(counts)
    if rows.is_cpu:
        wasted = (padded - len(rows)) * up.shape[1:].numel()
        return run_padded if wasted < _CPU_CALL_COST * len(counts) else run_loop
    return run_padded if padded <= _MAX_PADDING * len(rows) else run_loop


def run_padded(network: Network, rows: Tensor, counts: list[int]) -> Tensor:
    """Pad all experts to the same number of rows and use batched multiplications."""
    longest = max(counts, default=0)

    def linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        batch = rows.unflatten(0, (len(counts), longest))
        batch = batch.bmm(weight) if bias is None else bias[:, None].baddbmm(batch, weight)
        return batch.flatten(0, 1)

    return _pad(lambda _, rows: network(rows, linear), counts, [longest] * len(counts), rows)


def run_grouped(network: Network, rows: Tensor, counts: list[int]) -> Tensor:
    """Use ``grouped_mm``, which supports neither autocast nor a bias."""

    def run(counts: list[int], rows: Tensor) -> Tensor:
        ends, experts, dtype = find_ends(rows, counts), find_row_experts(rows, counts), rows.dtype

        def linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
            rows = functional.grouped_mm(rows.to(dtype), weight.to(dtype), offs=ends)
            if bias is None:
                return rows
            # Accumulate the gradient of the bias in float32.
            return rows + bias.float().index_select(0, experts).to(dtype)

        return network(rows, linear)

    return avoid_empty_groups(run, counts, rows)


def run_loop(network: Network, rows: Tensor, counts: list[int]) -> Tensor:
    """Use one multiplication per expert."""

    def linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        biases = [None] * len(weight) if bias is None else bias.unbind()
        parts = zip(rows.split(counts), weight.unbind(), biases, strict=True)
        return torch.cat([apply_linear(*part) for part in parts if len(part[0])])

    return network(rows, linear)


def avoid_empty_groups(run: Callable[..., Tensor], counts: list[int], *tensors: Tensor) -> Tensor:
    """Return ``run(counts, *tensors)``. On CUDA, each idle expert is given a row of zeros.

    ``grouped_mm`` may leave the weight gradient of an empty group uninitialized there.
    """
    if all(counts) or not tensors[0].is_cuda:
        return run(counts, *tensors)
    return _pad(run, counts, [max(count, 1) for count in counts], *tensors)


def apply_linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Apply one weight of shape ``[in, out]`` and its bias."""
    return rows.mm(weight) if bias is None else bias.addmm(rows, weight)


def find_ends(rows: Tensor, counts: list[int]) -> Tensor:
    """Return where each expert's rows end, as ``grouped_mm`` expects it."""
    return _to_device([*itertools.accumulate(counts)], rows).int()


def find_row_experts(rows: Tensor, counts: list[int]) -> Tensor:
    """Return the expert of each sorted row."""
    return torch.repeat_interleave(_to_device(counts, rows), output_size=len(rows))


def _pad(
    run: Callable[..., Tensor], counts: list[int], sizes: list[int], *tensors: Tensor
) -> Tensor:
    """Call ``run`` with each expert's rows padded to ``sizes``, and return the real rows."""
    rows = tensors[0]
    padding = itertools.accumulate((a - b for a, b in zip(sizes, counts, strict=True)), initial=0)
    shifts = _to_device([*padding][:-1], rows)[find_row_experts(rows, counts)]
    slots = torch.arange(len(rows), device=rows.device) + shifts
    padded = (t.new_zeros(sum(sizes), t.shape[1]).index_copy_(0, slots, t) for t in tensors)
    return run(sizes, *padded).index_select(0, slots)


def _to_device(values: list[int], like: Tensor) -> Tensor:
    # Without streams, as on MPS, an asynchronous copy may read a source that has been freed.
    host = torch.tensor(values, dtype=torch.long, device="cpu")
    return host.to(like.device, non_blocking=has_streams(like.device))


def _prefers_grouped_mm(rows: Tensor, *weights: Tensor) -> bool:
    """Return whether ``grouped_mm`` supports these tensors and, on a GPU, is a single kernel."""
    aligned = all(
        (w.is_contiguous() or w.mT.is_contiguous())
        and w.data_ptr() % 16 == 0
        and w.shape[1] * rows.element_size() % 16 == 0
        for w in weights
    )
    if not (aligned and hasattr(functional, "grouped_mm")):
        return False
    if rows.is_cpu:
        return rows.dtype != torch.float64
    return (
        rows.is_cuda
        and rows.dtype == torch.bfloat16
        and torch.version.hip is None
        and torch.cuda.get_device_capability(rows.device)[0] in (9, 10)
        and len(weights[0]) < 1024
    )
