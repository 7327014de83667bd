"""Gives NCCL's calls between the machines their time. They cost the host and the bus nothing."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist

from benchmarks.scale.resources import Resources, wrap_calls

_CHARGES: Final = {
    "all_gather_single": "ring",
    "all_gather_into_tensor": "ring",
    "reduce_scatter_single": "ring",
    "reduce_scatter_tensor": "ring",
    "all_reduce": "tree",
}


def charge_nccl(resources: Resources) -> None:
    """Wrap the collectives of torch.distributed, for the life of this process."""

    def run_call(charge: str, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        tensors = [each for each in (*args, *kwargs.values()) if isinstance(each, torch.Tensor)]
        nbytes = max(tensor.nbytes for tensor in tensors)
        resources.wait_for_scatter()
        if kwargs.get("async_op"):  # its Work is delayed, but not the caller's stream
            with torch.cuda.stream(resources.start_work(charge, nbytes)):
                return original(*args, **kwargs)
        resources.run_work(charge, nbytes)
        return original(*args, **kwargs)

    for name, charge in _CHARGES.items():
        if hasattr(dist, name):  # the names depend on the version of torch
            wrap_calls(dist, name, partial(run_call, charge))
