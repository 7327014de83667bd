"""Gives NCCL's calls between the machines their time. They cost the host and the bus nothing."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib import import_module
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
        start = partial(original, *args, **kwargs)
        return _delay_call(resources, charge, nbytes, start, is_async=bool(kwargs.get("async_op")))

    for name, charge in _CHARGES.items():
        if hasattr(dist, name):  # the names depend on the version of torch
            wrap_calls(dist, name, partial(run_call, charge))


def charge_diverted_shards(resources: Resources) -> None:
    """Wrap the gathers and scatters that ``--compare-all`` gives to NCCL, with the same charge."""
    routes = import_module("gradsum.worker.data_parallel.backend.compared_shards").ShardRoutes

    def run_call(original: Callable[..., Any], owner: Any, call: Any, forward: Any) -> Any:
        start = partial(original, owner, call, forward)
        return _delay_call(resources, "ring", call.nbytes, start, is_async=call.is_async)

    wrap_calls(routes, "start_call", run_call)


def _delay_call(
    resources: Resources, charge: str, nbytes: int, start: Callable[[], Any], *, is_async: bool
) -> Any:
    resources.wait_for_scatter()
    if is_async:  # its Work is delayed, but not the caller's stream
        with torch.cuda.stream(resources.start_work(charge, nbytes)):
            return start()
    resources.run_work(charge, nbytes)
    return start()
