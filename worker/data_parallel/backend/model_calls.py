"""Recognizes the all-reduces of DDP's reducer and of FSDP2, in a process group that has NCCL.

These are known to have one order on all ranks, and it is known when their results are read. So they
may pass through bounded host memory, be summed on the GPUs first, and complete at the end of the
backward pass. Any other call keeps the path of its job, and waits where its caller does.

Torch's 16-bit hooks count as the reducer. Any other hook may wait for its sum at once, and so may a
wrapper of ``all_reduce``. If only some ranks have a hook, as when rank 0 has one for a log, all
ranks still take one path (same_hooks.py).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.distributed import GradBucket  # type: ignore[attr-defined]

from gradsum.errors import GradsumError
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.chunked_sums import ChunkedSums, Series
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.compat.autograd import call_after_backward, get_running_node, is_in_backward
from gradsum.worker.compat.c10d import Store
from gradsum.worker.compat.ddp import (
    delays_buckets,
    get_comm_hooks,
    has_16_bit_hook,
    has_allreduce_hook,
    is_inside_join,
    read_reducer,
)
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp_reduce import find_fsdp_conversion
from gradsum.worker.compat.stack import (
    DEFAULT_HOOKS,
    FSDP1,
    POWERSGD,
    Conversion,
    Origin,
    calling_module,
    is_torch_collective,
    read_all_variables,
)
from gradsum.worker.data_parallel.backend.same_hooks import Hook, SameHooks
from gradsum.worker.data_parallel.fsdp.deferred_shards import DeferredShards
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum
from gradsum.worker.data_parallel.hierarchical.allreduce import MachineAllReduce
from gradsum.worker.data_parallel.hierarchical.choice import Seats, choose_series, judge_order
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums, Order
from gradsum.worker.data_parallel.slow_paths import (
    LARGE_ELEMENTS,
    WRAPPED_ALL_REDUCE,
    count_gradient_elements,
    explain_blocking,
    explain_own_all_reduces,
    explain_relay_on,
)
from gradsum.worker.steps.parallel_models import ParallelModels


@dataclass(eq=False)
class _Reducer:
    """What a DDP model sums in one backward pass."""

    owner: int  # the ID of torch's reducer
    parameters: frozenset[int]
    total: int = 0  # bytes; 0 if the model keeps the path of its job
    left: int = 0
    hook: Hook = Hook.NONE
    listed_hooks: int = 0  # in DDP's own list, when ``hook`` was read
    may_wait: bool = False  # its hook may wait for a sum within the backward pass
    obstacle: str = ""  # why the GPUs do not sum its buckets
    is_delayed: bool = False  # all buckets follow the pass, and DDP waits at once
    is_countable: bool = True  # ``left`` reaches 0 at the last bucket
    is_new: bool = True  # it has started no bucket yet
    path: Hook | None = None  # the hook whose path the ranks have chosen, once they have
    compared: Hook = Hook.NONE  # this rank's hook at that time

    @property
    def must_compare(self) -> bool:
        """Whether the ranks compare their hooks at the next bucket."""
        if self.path is Hook.OTHER:
            return False
        return self.path is None or (self.compared is Hook.NONE and self.hook is not Hook.NONE)

    @property
    def is_routed(self) -> bool:
        """Whether its buckets take the path of models, as far as the ranks have compared."""
        if self.path is Hook.OTHER:
            return False
        return self.hook is not Hook.OTHER or self.compared is Hook.OTHER


class Caller(NamedTuple):
    """The model that has called ``all_reduce``.

    Attributes:
        shards: FSDP2's parameter group, or None for a bucket of DDP.
        is_last: Whether no bucket may follow the end of the running backward pass.
        waits: Whether DDP waits for the result before the callbacks of the backward pass run.
        is_new: Whether this is the first bucket of a DDP model.
        hook: The communication hook whose path the call takes.
        is_foreign: Whether a hook of the script has made the call, and may add any callback to it.
    """

    shards: Any = None
    is_last: bool = False
    waits: bool = False
    is_new: bool = False
    hook: Hook = Hook.NONE
    is_foreign: bool = False


class ModelCalls:
    """Routes the all-reduces that DDP and FSDP2 make in one process group."""

    def __init__(self, client: Client, sums: AllReduce, store: Store, seats: Seats) -> None:
        self._client = client
        self._sums = sums
        self._store = store
        self._seats = seats
        self._reducers: weakref.WeakKeyDictionary[Any, _Reducer] = weakref.WeakKeyDictionary()
        self._series: dict[bool, GpuSums | ChunkedSums] = {}  # by whether it serves FSDP2
        self._hooks = SameHooks(client.session, store, sums.name, len(seats))
        self._order = Order.FIXED
        self._uncollected: list[Series] = []
        self._shards = DeferredShards(
            explain=partial(explain_blocking, client),
            staging_bytes=client.session.settings.staging_bytes,
        )
        machines = [seat.machine for seat in seats.values()]
        shares_machines = len(set(machines)) < len(machines)
        self._may_take_relay = shares_machines and not isinstance(sums, MachineAllReduce)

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
        was_routed = reducer.total > 0 and not reducer.obstacle
        _update_reducer(reducer, ddp)
        if reducer.obstacle:
            if was_routed:
                require_relays(self._client)
            if self._may_take_relay:
                explain_model(self._client, reducer.obstacle, ddp)
        elif isinstance(series := self._series.get(False), GpuSums):
            series.expect_pass(ddp)

    def find_caller(
        self, origin: Origin, tensor: torch.Tensor, timeout: float, *, is_async: bool
    ) -> Caller | None:
        """Return the model that is all-reducing ``tensor``, if any. Call it once for each call."""
        self._hooks.count_sum(tensor)
        if not is_in_backward():
            self._explain_relay([tensor], is_async)  # ZeRO-1 sums after the pass
            return None
        if origin.shards is not None:
            if origin.is_wrapped:
                conversion = Conversion(is_wrapped=True)
                self._shards.must_block(origin.shards, tensor, conversion)  # which says why
            return Caller(origin.shards)
        if not tensor.is_floating_point() and not tensor.is_complex():
            return None
        bucket = None if origin.is_autograd else self._find_bucket(origin)
        reducer = None
        if origin.is_autograd or bucket is not None:
            reducer = self._find_reducer(bucket)
        if reducer is not None and reducer.must_compare:
            self._compare_hooks(reducer, tensor, timeout)
        if reducer is None or reducer.path is None or not reducer.is_routed:
            if not origin.is_autograd and (bucket is None or not _is_from_torch_hook(origin)):
                self.explain_call(origin, [tensor], is_async=is_async)
            return None
        caller = Caller(hook=reducer.path, is_foreign=reducer.may_wait)
        if get_running_node() is None:
            return caller._replace(is_last=True, waits=True)
        if bucket is None:
            is_last = _count_bucket(reducer, tensor) or not calling_module()  # no pass encloses it
        else:
            is_last = bucket.is_last() or not reducer.is_countable
        is_new, reducer.is_new = reducer.is_new, False
        return caller._replace(is_last=is_last, is_new=is_new)

    def _find_bucket(self, origin: Origin) -> GradBucket | None:
        """Return the bucket that a hook is summing on this thread, if that can change its path."""
        for ddp, reducer in list(self._reducers.items()):
            if len(get_comm_hooks(ddp)) > reducer.listed_hooks:  # since the forward pass
                _read_hook(reducer, ddp, has_hook=True)
        if _is_from_torch_hook(origin):
            return _search_bucket(DEFAULT_HOOKS)
        others = (each for each in self._reducers.values() if each.hook is Hook.OTHER)
        if any(each.total and (each.must_compare or each.is_routed) for each in others):
            return _search_bucket("")
        return None

    def _find_reducer(self, bucket: GradBucket | None) -> _Reducer | None:
        """Return the reducer of a hook's bucket, or else the one that calls from C++."""
        # The newest comes first, since only some ranks may have freed an earlier wrapper.
        reducers = [each for each in self._reducers.values() if each.total][::-1]
        if bucket is not None:
            parameter = id(next(iter(bucket.parameters()), None))
            owners = [each for each in reducers if parameter in each.parameters]
            # Of several wrappers with hooks around one model, any may be calling.
            others = [each for each in owners if each.hook is Hook.OTHER]
            halves = [each for each in owners if each.hook is Hook.HALF]
            return next(iter(others + halves), None)
        reducers.sort(key=lambda each: each.hook is not Hook.NONE)  # a built-in hook is C++ too
        if (node := get_running_node()) is None:
            return next((each for each in reducers if each.is_delayed), None)
        parameter = id(getattr(node, "variable", None))
        return next((each for each in reducers if parameter in each.parameters), None)

    def _compare_hooks(self, reducer: _Reducer, bucket: torch.Tensor, timeout: float) -> None:
        """Choose the path of a model together with the other ranks.

        After a model's first pass, ranks without a new hook stay on their path and do not answer.
        A new hook then follows them, unless it may wait for a sum that only ``collect`` completes.
        """
        needs_collect = isinstance(self._sums, MachineAllReduce)
        needs_collect |= isinstance(self._series.get(False), GpuSums)
        assumed = reducer.path or reducer.hook
        if needs_collect and reducer.may_wait:
            assumed = Hook.OTHER
        reducer.path = self._hooks.choose_path(bucket, reducer.hook, assumed, timeout)
        reducer.compared = reducer.hook

    def explain_call(self, origin: Origin, tensors: list[torch.Tensor], *, is_async: bool) -> None:
        """Say why an all-reduce of gradients from another module is slower."""
        if origin.module == FSDP1:
            reason = "FSDP1 (FullyShardedDataParallel) reads each at once; use fully_shard()"
            explain_blocking(self._client, reason)
        elif origin.module == POWERSGD:
            explain_blocking(self._client, "PowerSGD's hook chains its all-reduces")
        else:
            self._explain_relay(tensors, is_async)

    def _explain_relay(self, tensors: list[torch.Tensor], is_async: bool) -> None:
        if self._may_take_relay and count_gradient_elements(tensors) >= LARGE_ELEMENTS:
            if not any(each.obstacle for each in self._reducers.values()):
                reason = "their all-reduces come neither from DDP's buckets nor from FSDP2"
                overlaps = is_async and is_in_backward()
                explain_own_all_reduces(self._client, tensors[0].device, reason, overlaps=overlaps)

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
                    one_hop=self._sums.one_hop,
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
            series.widens = caller.hook is Hook.HALF
            self._uncollected.append(series)
        return series

    def end_bucket(self, caller: Caller) -> None:
        """Have DDP's buckets collected before it waits, which it does in a later callback."""
        if caller.waits:
            self.collect()
        elif caller.is_last:
            call_after_backward(self.collect)

    @untraced
    @hidden_from_modes
    def collect(self) -> None:
        """Complete the buckets that have been started, also by a backward pass that has failed."""
        uncollected, self._uncollected = self._uncollected, []
        for series in dict.fromkeys(uncollected):
            series.collect()

    def abort(self, error: GradsumError) -> None:
        """End the series of the group's models, after ``AllReduce.abort``."""
        self._hooks.abort(error)
        for series in list(self._series.values()):
            series.abort(error)

    def defer_shards(
        self, caller: Caller, tensor: torch.Tensor, wait: Callable[[], object]
    ) -> LateSum | None:
        """Call ``wait`` for a sum of FSDP2, after the backward pass if nothing reads it before.

        Return the late sum if ``wait`` has been deferred.
        """
        return self._shards.add_sum(caller.shards, tensor, wait, find_fsdp_conversion())


def explain_model(client: Client, reason: str, ddp: Any, remedy: str = "") -> None:
    """Say why a DDP model takes the relay, unless ``attach`` sums its gradients."""
    attached = client.features.find(ParallelModels)
    if attached is not None and ddp in attached.models:
        return
    if remedy:
        explain_relay_on(client, torch.device(ddp.device_type), reason, remedy)
    else:
        explain_own_all_reduces(client, torch.device(ddp.device_type), reason, overlaps=True)


def _update_reducer(reducer: _Reducer, ddp: Any) -> None:
    """Read how the next backward pass will sum. A copy of a model lists hooks that it lacks."""
    total, hook = read_reducer(ddp)
    _read_hook(reducer, ddp, has_hook=bool(hook))
    reducer.obstacle = ""
    if is_inside_join(ddp):  # a rank that has joined makes its calls from elsewhere
        total, reducer.obstacle = 0, "the model uses DDP's join()"
    elif not total:
        reducer.obstacle = "DDP uses its Python reducer, or delays all of its all-reduces"
    elif not reducer.is_routed:
        reducer.obstacle = _describe_hook(reducer, ddp, hook)
    reducer.total = reducer.left = total
    reducer.is_delayed = delays_buckets(ddp)


def _read_hook(reducer: _Reducer, ddp: Any, *, has_hook: bool) -> None:
    is_unwrapped = is_torch_collective(torch.distributed.all_reduce)
    reducer.listed_hooks = len(get_comm_hooks(ddp))
    if not has_hook:
        reducer.hook = Hook.NONE
    elif is_unwrapped and has_16_bit_hook(ddp):
        reducer.hook = Hook.HALF
    else:
        reducer.hook = Hook.OTHER
    is_plain = is_unwrapped and has_allreduce_hook(ddp)
    reducer.may_wait = reducer.hook is Hook.OTHER and not is_plain


def _describe_hook(reducer: _Reducer, ddp: Any, name: str) -> str:
    """Return why a hook keeps a model on the path of its job."""
    if reducer.hook is not Hook.OTHER:
        return "the ranks have different communication hooks"
    if has_16_bit_hook(ddp):
        return WRAPPED_ALL_REDUCE
    return f"the communication hook {name} is not one of torch's 16-bit hooks"


def _count_bucket(reducer: _Reducer, tensor: torch.Tensor) -> bool:
    """Return whether a bucket may be the last of its pass."""
    reducer.left -= tensor.numel() * tensor.element_size()
    is_last = reducer.left <= 0 or not reducer.is_countable
    if is_last:
        reducer.left = reducer.total
    return is_last


def _is_from_torch_hook(origin: Origin) -> bool:
    return origin.module == DEFAULT_HOOKS and not origin.is_wrapped


def _search_bucket(package: str) -> GradBucket | None:
    """Return the bucket that a hook in a package is summing on this thread."""
    values = read_all_variables(package)
    return next((value for value in values if type(value) is GradBucket), None)
