"""A DistributedDataParallel communication hook that averages buckets on gradsum's servers.

- A bucket is identified by its parameter names (V2), since DDP rebuilds its buckets after the first
  step.
- The first bucket of a backward pass is the fence point, where the plan may change: none of the
  model's sums are in flight there.
- A model whose process group is one node has the hook of node_hook.py instead.
- DDP's other communication (buffers, unused parameters) stays on the model's process group.
- With hierarchical reduction, ranks collect the results once the last bucket has started. On GPUs
  that blocks, so it is left to the end of the backward pass where all ranks can do so. They then
  launch NCCL kernels in the same order, including those that DDP uses to find unused parameters.

This module does not import ``annotations``: torch compares a hook's annotations with its own types.
"""

import weakref
from collections import defaultdict
from collections.abc import Callable

import torch
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.allreduce import announce_captured_sums, future_of_all
from gradsum.worker.calls.chunked_sums import Series
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.autograd import call_after_backward, get_running_node, is_in_backward
from gradsum.worker.compat.ddp import get_comm_hooks, is_inside_join
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.data_parallel import sparse_option as sparse
from gradsum.worker.data_parallel.ddp.bucket_checks import require_finite, require_static_divisor
from gradsum.worker.data_parallel.ddp.coded_buckets import CodedBuckets
from gradsum.worker.data_parallel.ddp.node_hook import NodeSums
from gradsum.worker.data_parallel.ddp.node_models import describe_node
from gradsum.worker.data_parallel.ddp.parameter_units import name_bucket
from gradsum.worker.data_parallel.ddp.sparse_buckets import SparseBuckets
from gradsum.worker.data_parallel.ddp.torch_drift import GroupChecks, watch_forwards
from gradsum.worker.data_parallel.hierarchical.choice import (
    choose_local_series,
    choose_series,
    exchange_seats,
    has_nccl,
    judge_order,
)
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums
from gradsum.worker.data_parallel.hierarchical.two_level_sums import begin_sum
from gradsum.worker.data_parallel.hierarchical.unseen_groups import is_seen
from gradsum.worker.data_parallel.slow_paths import explain_relay_on
from gradsum.worker.features.conflicts import (
    NODES,
    SKIPPED_BUCKETS,
    TORCH_DDP,
    Use,
    refuse,
    require_compatible,
)
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.shared_gpus import TORCH_LOCAL_RANK, check_model_gpu
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of

attached_hooks: weakref.WeakKeyDictionary[DistributedDataParallel, object]
attached_hooks = weakref.WeakKeyDictionary()
"""The communication hook of each attached model, to register it with a rebuilt reducer."""


class BucketSums:
    """The DDP communication hook of one model, and its state."""

    def __init__(
        self,
        client: Client,
        model: DistributedDataParallel,
        compressor: Compressor,
        sparse_gradients: bool = False,
    ) -> None:
        self._client = client
        self._compressor = compressor
        self._sparse = SparseBuckets(client) if sparse_gradients else None
        self._group = client.session.next_group("ddp")
        self._drift = GroupChecks(client, self._group)
        self._drift.follow(model)
        self._staging: defaultdict[int, Staging] = defaultdict(Staging)  # torch rebuilds buckets
        self._last_index: int | None = None
        self._model = weakref.ref(model)
        self._names = {id(p): plain_name(name) for name, p in model.module.named_parameters()}
        device = next(p.device for p in model.module.parameters() if p.requires_grad)
        self._skips_buckets = getattr(model, "skip_all_reduce_unused_params", False)
        self._has_nccl = has_nccl(model.process_group)
        is_plain = not compressor.coding and compressor.wire is None
        self._can_capture = self._has_nccl and is_plain and not sparse_gradients
        self._machine: Series | None = choose_local_series(client, device)
        self._auto: GpuSums | None = None  # the same series, if local=auto has chosen the GPUs
        if is_plain and self._machine is None and self._has_nccl and client.session.size > 1:
            seats, is_dense = exchange_seats(client, device), not sparse_gradients
            series = choose_series(client, self._group, (), seats, device, is_dense=is_dense)
            self._machine = series
            if isinstance(series, GpuSums):
                self._auto = series
                series.order = judge_order(model)
                watch_forwards(model, self._expect_pass)
        elif self._machine is None:
            reason = "their process group has no NCCL" if is_plain else "they are compressed"
            explain_relay_on(client, device, reason)
        self._coded = (
            CodedBuckets(client, model, compressor, self._machine, self._group, self._names)
            if compressor.coding
            else None
        )

    @untraced
    def hook(self, state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Start averaging a gradient bucket in place, and return a future of the result."""
        session = self._client.session
        session.check()
        model = self._model()
        require_static_divisor(model)
        if self._can_capture and model is not None and is_capturing(bucket.buffer().device):
            if not is_seen(model.process_group):  # else the group announces the sum, or refuses it
                announce_captured_sums(self._client, session.rank)
            return allreduce_hook(model.process_group, bucket)
        self._drift.count_all_reduce()
        if self._last_index is None or bucket.index() <= self._last_index:
            self._collect()  # leftovers of a backward pass that failed on all ranks
            session.mark_step()
            if self._coded is not None:
                self._coded.begin_pass()
        self._last_index = bucket.index()
        if session.settings.nan_guard:
            require_finite(bucket, self._names, session.rank)
        given = bucket.buffer()
        if given.is_sparse:
            table = self._name(bucket.parameters()[0])
            if self._sparse is not None:
                return self._sparse.average(f"{self._group}/{table}", given, -bucket.index())
            sparse.hint_dense_conversion(self._client, table, given)
        if self._auto is not None and model is not None and is_inside_join(model):
            self._machine = self._auto = None  # on all ranks, before their first sum in it
            require_relays(self._client)
            explain_relay_on(self._client, given.device, "the model uses DDP's join()")
        sums, finish = self._begin_sums(bucket, given.to_dense())
        if bucket.is_last() and self._machine is not None:
            self._machine.last_bucket_started()
        if bucket.is_last() and not self._can_defer(model):
            self._collect()
        elif bucket.is_last() or (self._skips_buckets and is_in_backward()):
            # DDP waits in a callback that it queues later. If it skips buckets, none may be last.
            call_after_backward(self._collect)

        def result() -> torch.Tensor:  # torch expects the layout that it passed in
            return finish().to_sparse(given.sparse_dim()) if given.is_sparse else finish()

        return future_of_all([started.handle for started in sums], result, [given.device])

    def _expect_pass(self, model: DistributedDataParallel) -> None:
        if self._auto is not None and not is_inside_join(model):
            self._auto.expect_pass(model)

    def _can_defer(self, model: DistributedDataParallel | None) -> bool:
        """Return whether all ranks are in a backward pass, and DDP waits only at its end."""
        if self._machine is None or model is None or is_inside_join(model):
            return False
        return hasattr(get_running_node(), "variable")  # the node of a parameter

    @untraced
    def _collect(self) -> None:
        if self._machine is not None:
            self._machine.collect()

    @profiled("gradsum::push")
    def _begin_sums(
        self, bucket: GradBucket, buffer: torch.Tensor
    ) -> tuple[list[Sum], Callable[[], torch.Tensor]]:
        """Start averaging a bucket; return the sums and a function that writes the result."""
        parameters, index = bucket.parameters(), bucket.index()
        name = f"{self._group}/{name_bucket([self._name(parameter) for parameter in parameters])}"
        if self._coded is not None and self._coded.encodes(parameters):
            return self._coded.begin_sums(name, parameters, buffer, -index)
        cast = None if self._coded else self._compressor.form_for(buffer, alone=False)
        spec = spec_of(name, buffer, Policy(), 1, cast)
        started = begin_sum(self._machine, self._client, buffer, spec, -index, self._staging[index])
        return [started], started.finish

    def _name(self, parameter: torch.Tensor) -> str:
        return self._names.get(id(parameter), "?")


def attach(
    client: Client,
    model: DistributedDataParallel,
    compressor: Compressor,
    sparse_gradients: bool = False,
) -> None:
    """Register the hook, so that the service sums the gradients of ``model``."""
    client.session.check()
    node = client.features.find(Node)
    _require_attachable(client, node, model)
    check_model_gpu(client.session, model.parameters(), TORCH_LOCAL_RANK)
    if sparse_gradients:
        sparse.require_supported_job(client)
    if node is None:
        hook = BucketSums(client, model, compressor, sparse_gradients).hook
    else:
        hook = NodeSums(client, node, model, compressor, sparse_gradients).hook
    model.register_comm_hook(None, hook)
    attached_hooks[model] = hook
    client.features.get(ParallelModels).models.add(model)
    del get_comm_hooks(model)[-1:]  # else copies of the model hold the session, too


def _require_attachable(client: Client, node: Node | None, model: DistributedDataParallel) -> None:
    session, group = client.session, model.process_group
    require_compatible(TORCH_DDP, client.features)
    if node is not None and getattr(model, "skip_all_reduce_unused_params", False):
        refuse(SKIPPED_BUCKETS, NODES, Use(f", on {describe_node(node)}"))
    if node is None and (group.rank(), group.size()) != (session.rank, session.size):
        raise UsageError(
            f"the model's process group has rank {group.rank()} of {group.size()}, gradsum has "
            f"{session.rank} of {session.size}",
            hint="attach() sums over all workers of the job: omit process_group=, and start "
            "both with the same ranks",
        )
    refused = [
        plain_name(name)
        for name, p in model.module.named_parameters()
        if p.requires_grad and p.dtype not in SUMMABLE
    ]
    if refused:
        raise TypeError(
            f"the model has parameters of a dtype that cannot be summed: {', '.join(refused[:5])}"
        )
