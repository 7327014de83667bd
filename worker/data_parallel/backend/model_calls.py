"""Recognizes the all-reduces of DDP's reducer and of FSDP2, in a process group that has NCCL.

These are known to have one order on all ranks, and it is known when their results are read. So they
may pass through bounded host memory, be summed on the GPUs first, and complete at the end of the
backward pass. Any other call keeps the path of its job, and waits where its caller does.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.chunked_sums import ChunkedSums, Series
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.compat.autograd import call_after_backward, get_running_node, is_in_backward
from gradsum.worker.compat.c10d import Store
from gradsum.worker.compat.ddp import (
    delays_buckets,
    is_inside_join,
    read_bucket_bytes,
)
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.stack import (
    calling_module,
    find_fsdp_group,
    is_called_by_autograd,
    is_fsdp_result_read,
)
from gradsum.worker.data_parallel.ddp.deferred_shards import DeferredShards
from gradsum.worker.data_parallel.hierarchical.allreduce import MachineAllReduce
from gradsum.worker.data_parallel.hierarchical.choice import Seats, choose_series, judge_order
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums, Order


@dataclass(eq=False)
class _Reducer:
    """What a DDP model sums in one backward pass."""

    owner: int  # the ID of torch's reducer
    parameters: frozenset[int]
    total: int = 0  # bytes; 0 if the model keeps the path of its job
    left: int = 0
    is_delayed: bool = False  # all buckets follow the pass, and DDP waits at once
    is_countable: bool = True  # ``left`` reaches 0 at the last bucket
    is_new: bool = True  # it has started no bucket yet


class Caller(NamedTuple):
    """The model that has called ``all_reduce``.

    Attributes:
        shards: FSDP2's parameter group, or None for a bucket of DDP.
        is_last: Whether no bucket may follow the end of the running backward pass.
        waits: Whether DDP waits for the result before the callbacks of the backward pass run.
        is_new: Whether this is the first bucket of a DDP model.
    """

    shards: Any = None
    is_last: bool = False
    waits: bool = False
    is_new: bool = False


class ModelCalls:
    """Routes the all-reduces that DDP and FSDP2 make in one process group."""

    def __init__(self, client: Client, sums: AllReduce, store: Store, seats: Seats) -> None:
        self._client = client
        self._sums = sums
        self._store = store
        self._seats = seats
        self._reducers: weakref.WeakKeyDictionary[Any, _Reducer] = weakref.WeakKeyDictionary()
        self._series: dict[bool, GpuSums | ChunkedSums] = {}  # by whether it serves FSDP2
        self._order = Order.FIXED
        self._uncollected: list[Series] = []
        self._shards = DeferredShards("choose FSDP's settings before the first backward pass")

    def begin_forward(self, ddp: Any) -> None:
        """Record the buckets that a DDP model will sum after this forward pass."""
        reducer = self._reducers.get(ddp)
        if reducer is None or reducer.owner != id(ddp.reducer):
            parameters = frozenset(map(id, ddp.module.parameters()))
            reducer = self._reducers[ddp] = _Reducer(id(ddp.reducer), parameters)
            for other in self._reducers.values():
                if other is not reducer and not parameters.isdisjoint(other.parameters):
                    other.is_countable = reducer.is_countable = False
            if getattr(ddp, "skip_all_reduce_unused_params", False):
                reducer.is_countable = False
            self._order = max(self._order, judge_order(ddp))
        was_routed = reducer.total > 0
        # A rank that has joined makes its calls from elsewhere.
        reducer.total = reducer.left = 0 if is_inside_join(ddp) else read_bucket_bytes(ddp)
        if was_routed and not reducer.total:
            require_relays(self._client)
        reducer.is_delayed = delays_buckets(ddp)
        if reducer.total and isinstance(series := self._series.get(False), GpuSums):
            series.expect_pass(ddp)

    def find_caller(self, tensor: torch.Tensor) -> Caller | None:
        """Return the model that is all-reducing ``tensor``, if any. Call it once for each call."""
        if not is_in_backward():
            return None
        if (shards := find_fsdp_group()) is not None:
            return Caller(shards)
        is_gradient = tensor.is_floating_point() or tensor.is_complex()
        if not is_gradient or not is_called_by_autograd():
            return None
        node, reducers = get_running_node(), [r for r in self._reducers.values() if r.total]
        if node is None:
            return Caller(None, True, True) if any(r.is_delayed for r in reducers) else None
        parameter = id(getattr(node, "variable", None))
        reducer = next((each for each in reducers if parameter in each.parameters), None)
        if reducer is None:
            return None
        reducer.left -= tensor.numel() * tensor.element_size()
        is_last = reducer.left <= 0 or not reducer.is_countable
        if is_last:
            reducer.left = reducer.total
        is_new, reducer.is_new = reducer.is_new, False
        return Caller(None, is_last or not calling_module(), is_new=is_new)  # no pass encloses it

    def find_series(self, caller: Caller, tensor: torch.Tensor, timeout: float) -> Series | None:
        """Return the series of a model's call, or None for a plain sum."""
        is_sharded = caller.shards is not None
        series: GpuSums | ChunkedSums | None
        if isinstance(self._sums, MachineAllReduce):
            found = None if is_sharded else self._sums.open_device(tensor.device)
            series = found if isinstance(found, GpuSums) else None
        else:
            if not tensor.is_cuda:
                return None
            if is_sharded not in self._series:
                self._series[is_sharded] = choose_series(
                    self._client,
                    f"{self._sums.name} {'FSDP' if is_sharded else 'DDP'}",
                    self._sums.ranks,
                    self._seats,
                    tensor.device,
                    self._store,
                    may_reduce=not is_sharded,
                )
            series = self._series[is_sharded]
            if isinstance(series, GpuSums):
                series.order = self._order
                if caller.is_new:  # the passes of other models say nothing about its collectives
                    series.has_collected = False
        if series is None or not series.supports(tensor):
            return None
        if isinstance(series, GpuSums):
            series.timeout = timeout
            self._uncollected.append(series)
        return series

    def end_bucket(self, caller: Caller) -> None:
        """Have DDP's buckets collected before it waits, which it does in a later callback."""
        if caller.waits:
            self.collect()
        elif caller.is_last:
            call_after_backward(self.collect)

    @untraced
    def collect(self) -> None:
        """Complete the buckets that have been started, also by a backward pass that has failed."""
        uncollected, self._uncollected = self._uncollected, []
        for series in dict.fromkeys(uncollected):
            series.collect()

    def defer_shards(
        self, caller: Caller, tensor: torch.Tensor, wait: Callable[[], object]
    ) -> None:
        """Call ``wait`` for a sum of FSDP2, after the backward pass if nothing reads it before."""
        self._shards.add_sum(caller.shards, tensor, wait, is_fsdp_result_read())
