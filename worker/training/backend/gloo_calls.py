"""Collectives over Gloo with the shapes that NCCL accepts.

Libraries avoid Gloo's restrictions only if the backend is named "gloo".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from gradsum.worker.training.backend.work import ChainedWork, adapt_work


def flatten_pair(output: torch.Tensor, source: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Flatten the tensors of an all-gather or reduce-scatter. Gloo splits the larger one along
    dimension 0, while NCCL only compares the numbers of elements."""
    if output.dim() == source.dim() == 1 or not output.is_contiguous():
        return output, source
    return output.detach().view(-1), source.detach().reshape(-1)


def exchange_uneven(
    group: Any, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor], opts: Any
) -> Any:
    """Start an all-to-all of tensors of any sizes."""
    sizes = [each.numel() for each in outputs]
    sent = torch.cat([each.detach().reshape(-1) for each in inputs])
    received = sent.new_empty(sum(sizes))
    options = dist.AllToAllOptions()
    if opts is not None:
        options.timeout = opts.timeout

    def unpack() -> list[torch.Tensor]:
        with torch.inference_mode():  # in this mode every tensor can be written
            for output, part in zip(outputs, received.split(sizes), strict=True):
                output.copy_(part.view(output.shape))
        return list(outputs)

    start = getattr(group, "all_to_all_single", None) or group.alltoall_base
    work = start(received, sent, sizes, [each.numel() for each in inputs], options)
    return adapt_work(ChainedWork(work, unpack))
