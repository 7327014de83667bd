"""Gives Gloo and NCCL the all-reduces of ``--compare``, with the results of the service."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.worker.data_parallel.backend.comparison import Route
from gradsum.worker.data_parallel.backend.comparison_core import Path
from gradsum.worker.data_parallel.backend.host_copies import needs_host_copies, run_on_host
from gradsum.worker.data_parallel.backend.work import ChainedWork

_FLOATS: Final = frozenset((torch.float16, torch.bfloat16, torch.float32, torch.float64))
BACKEND_DTYPES: Final = _FLOATS | {torch.uint8, torch.int8, torch.int32, torch.int64}


def is_diverted(route: Route, tensors: Sequence[torch.Tensor], average: bool) -> bool:
    """Return whether a sum leaves the service. One that the backend cannot run never does."""
    first = tensors[0]
    uses_gloo = not (route.has_nccl and first.is_cuda)
    if first.dtype not in (_FLOATS if average and uses_gloo else BACKEND_DTYPES):
        return False
    if any(t.dtype != first.dtype or t.device != first.device for t in tensors[1:]):
        return False
    return route.choose_path(tensors) is Path.BACKEND


def start_adapted_sum(
    forward: Callable[..., Any],
    size: int,
    uses_gloo: bool,
    tensors: list[torch.Tensor],
    average: bool,
) -> Any:
    """Start a diverted sum, or return None if the backend accepts the call as it was made.

    Not all releases of Gloo have means, and neither backend follows the strides of a tensor.
    ``forward`` calls a method, by its name, of a plain group of ``size`` ranks.
    """
    divides = average and uses_gloo
    joins = uses_gloo and len(tensors) > 1
    if not divides and not joins and all(tensor.is_contiguous() for tensor in tensors):
        return None
    if joins:
        sums = [torch.cat([tensor.detach().reshape(-1) for tensor in tensors])]
        parts = list(sums[0].split([tensor.numel() for tensor in tensors]))
    else:
        parts = sums = [tensor.detach().contiguous() for tensor in tensors]

    def finish() -> list[torch.Tensor]:
        with torch.inference_mode():  # in this mode every tensor can be written
            for tensor, part in zip(tensors, parts, strict=True):
                if divides:
                    part.div_(size)
                if part.data_ptr() != tensor.data_ptr():
                    tensor.copy_(part.view(tensor.shape))
        return tensors

    is_single = len(sums) == 1
    start = partial(forward, "allreduce" if is_single else "allreduce_coalesced")
    options = dist.AllreduceOptions() if is_single else dist.AllreduceCoalescedOptions()
    if average and not divides:
        options.reduceOp = dist.ReduceOp(dist.ReduceOp.AVG)
    if needs_host_copies(sums):
        work = run_on_host(start, "allreduce", (sums, options), {})
    else:
        work = start(sums, options)
    return ChainedWork(work, finish)
