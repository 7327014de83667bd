"""The communication hook of a DistributedDataParallel model whose process group is one node.

- Every rank contributes its whole gradient, so a mean is over all ranks that contributed (E3).
- Sums are those of parameter_units.py, since the buckets of a new node differ from the others'.
  All are registered at ``attach``, so a new node's first step asks the coordinator nothing.
- The first bucket of a backward pass is the fence point: none of the model's sums are in flight.
- A pack may span buckets, so all futures resolve together, just before DDP waits for them.

This module does not import ``annotations``: torch compares a hook's annotations with its own types.
"""

import weakref
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel

from gradsum.worker.calls.chunked_sums import Series
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Prepare, Sum
from gradsum.worker.compat.autograd import call_after_backward, is_in_backward
from gradsum.worker.compat.ddp import list_replicated
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.compat.tensors import foreach_copy_
from gradsum.worker.data_parallel import sparse_option as sparse
from gradsum.worker.data_parallel.ddp import node_models
from gradsum.worker.data_parallel.ddp.bucket_checks import require_finite, require_static_divisor
from gradsum.worker.data_parallel.ddp.coded_buckets import CodedBuckets, split_bucket
from gradsum.worker.data_parallel.ddp.parameter_units import Unit, Units
from gradsum.worker.data_parallel.ddp.sparse_buckets import SparseBuckets
from gradsum.worker.data_parallel.ddp.torch_drift import GroupChecks, watch_forwards
from gradsum.worker.data_parallel.ddp.unused_gradients import UnusedGradients
from gradsum.worker.data_parallel.hierarchical.choice import (
    choose_local_series,
    choose_node_series,
    judge_order,
)
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums
from gradsum.worker.data_parallel.hierarchical.two_level_sums import (
    begin_sum,
    register_sums,
)
from gradsum.worker.data_parallel.slow_paths import explain_relay_on
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.outcomes import OutcomeCheck
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.lanes import lanes_of


@dataclass
class _Pass:
    """The sums of one backward pass, and what to do with their results."""

    sums: list[Sum] = field(default_factory=list)
    filled: dict[Unit, int] = field(default_factory=dict)  # elements of packs that have not begun
    runs: list[tuple[list[torch.Tensor], list[torch.Tensor]]] = field(default_factory=list)
    coded: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)  # with its view
    results: list[tuple[torch.futures.Future[Any], torch.Tensor, int]] = field(default_factory=list)
    """Each bucket's future and buffer, and its sparse dimensions."""


class NodeSums:
    """The DDP communication hook of one model on a node, and its state."""

    def __init__(
        self,
        client: Client,
        node: Node,
        model: DistributedDataParallel,
        compressor: Compressor,
        sparse_gradients: bool = False,
    ) -> None:
        self._client = client
        self._model = weakref.ref(model)
        self._group = group = client.session.next_group("ddp")
        self._names = {id(p): plain_name(name) for name, p in model.module.named_parameters()}
        self._sparse = SparseBuckets(client) if sparse_gradients else None
        self._is_static = bool(model.static_graph)
        parameters, buffers = list_replicated(model)
        trained = [p for _, p in parameters if p.requires_grad]
        node_models.require_node_group(node, model.process_group, trained[0].device)
        device = trained[0].device
        is_plain = not compressor.coding and compressor.wire is None
        self._machine: Series | None = choose_local_series(client, device)
        options = model.find_unused_parameters, self._is_static, sparse_gradients
        node_models.require_same_model(
            client,
            node,
            group,
            f"{len(trained)} of {len(parameters)} parameters trained, with "
            f"{sum(p.numel() for p in trained)} elements",
            [
                (*map(bool, options), compressor.name, self._machine is None),
                *((n, p.dtype, p.shape, p.stride(), p.requires_grad) for n, p in parameters),
            ],
        )
        if is_plain and self._machine is None:
            self._machine = choose_node_series(
                client, node, group, device, is_sharded=False, is_dense=not sparse_gradients
            )
        elif self._machine is None:
            explain_relay_on(client, device, "they are compressed")
        if isinstance(self._machine, GpuSums):
            self._machine.order = judge_order(model)
            watch_forwards(model, self._machine.expect_pass)
        kinds = [
            [(n, p.detach()) for n, p in parameters if p.requires_grad == t] for t in (True, False)
        ]
        node_models.align_weights(client, node, group, [*kinds, buffers], sharded=False)
        self._drift = GroupChecks(client, group)
        self._drift.follow(model)
        named = [(plain_name(name), p) for name, p in model.module.named_parameters()]
        self._outcomes = OutcomeCheck(client, group, model, named.copy)
        self._coded = (
            CodedBuckets(client, model, compressor, self._machine, group, self._names)
            if compressor.coding
            else None
        )
        self._unused = (
            UnusedGradients(client, group, [*self._names], are_views=model.gradient_as_bucket_view)
            if model.find_unused_parameters or self._is_static
            else None
        )
        tables = sparse.find_tables(model.module)
        self._units = Units(group, self._names, partial(_choose_wire, compressor, self._coded))
        units = self._units.assign(
            [p for p in trained if not (sparse_gradients and p in tables)],
            lambda p: p not in tables and not self._is_coded(p),
            ascending=model.find_unused_parameters and not self._is_static,
        )
        register_sums(self._machine, client, [(unit.tensor, unit.spec) for unit in units])
        self._pass = _Pass()

    @untraced
    def hook(self, state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Start averaging a gradient bucket in place, and return a future of the result."""
        session = self._client.session
        session.check()
        if (lanes := lanes_of(bucket.buffer().device)) is not None:
            lanes.require_no_capture(self._names[id(bucket.parameters()[0])])
        if bucket.index() == 0:
            self._begin_pass()
        if session.settings.nan_guard:
            require_finite(bucket, self._names, session.rank)
        self._outcomes.add_gradient(bucket.buffer())
        future = self._add_bucket(bucket.parameters(), bucket.buffer())
        if bucket.is_last():
            self._outcomes.end_pass()
            self._end_pass()
        return future

    def _begin_pass(self) -> None:
        require_static_divisor(self._model())
        self._drift.count_all_reduce()
        if self._machine is not None:
            self._machine.collect()  # leftovers of a backward pass that failed on all ranks
        failed, self._pass = self._pass, _Pass()
        for started in failed.sums:  # they may still write to the packs
            started.handle.wait()
        self._client.session.mark_step()
        if self._coded is not None:
            self._coded.begin_pass()
        if self._unused is not None:
            self._unused.begin_pass()

    @profiled("gradsum::push")
    def _add_bucket(
        self, parameters: list[torch.Tensor], given: torch.Tensor
    ) -> torch.futures.Future[torch.Tensor]:
        if given.is_sparse:
            table = self._names[id(parameters[0])]
            if self._sparse is not None:
                return self._sparse.average(f"{self._group}/{table}", given, 0)
            sparse.hint_dense_conversion(self._client, table, given)
        buffer, current = given.to_dense(), self._pass
        flat = buffer.detach().view(-1).view(parameters[0].dtype)  # DDP views complex ones as real
        if self._unused is not None and not given.is_sparse:
            self._unused.add_bucket(parameters, flat)
        route = self._units.find_route(parameters)
        runs = flat.split_with_sizes(route.sizes)
        for index, unit in route.alone:
            self._begin_alone(unit, runs[index])
        if route.packed:
            packed = [runs[index] for index in route.packed]
            foreach_copy_(route.places, packed)
            current.runs.append((packed, route.places))
        for unit, count in route.filled.items():
            current.filled[unit] = current.filled.get(unit, 0) + count
            if current.filled[unit] == unit.tensor.numel():
                del current.filled[unit]
                self._begin(unit, unit.tensor)
        devices: list[Any] = [] if given.is_cpu else [given.device]
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future(devices=devices)
        current.results.append((future, buffer, given.sparse_dim() if given.is_sparse else 0))
        return future

    def _is_coded(self, parameter: torch.Tensor) -> bool:
        return self._coded is not None and self._coded.encodes([parameter])

    def _begin_alone(self, unit: Unit, run: torch.Tensor) -> None:
        parameter = unit.tensor
        if self._coded is None or not self._is_coded(parameter):
            self._begin(unit, run.view(parameter.shape))
            return
        (view,) = split_bucket(run, [parameter])
        self._begin(unit, view, self._coded.prepare_gradient(parameter, view))
        self._pass.coded.append((parameter, view))
        if self._unused is not None and self._coded.counts_uses:
            self._unused.set_flag(parameter, self._coded.pop_use(parameter))

    def _begin(self, unit: Unit, tensor: torch.Tensor, prepare: Prepare | None = None) -> None:
        started = begin_sum(
            self._machine,
            self._client,
            tensor,
            unit.spec,
            unit.priority,
            unit.staging,
            prepare=prepare,
        )
        self._pass.sums.append(started)

    def _end_pass(self) -> None:
        """Start the remaining sums, and have the results written before DDP reads them."""
        for unit in self._pass.filled:  # the reducer has lost parameters, as under AutoFreeze
            self._begin(unit, unit.tensor)
        if self._unused is not None:
            self._pass.sums.append(self._unused.begin_sum())
        if self._machine is not None:
            self._machine.last_bucket_started()
        # DDP queues its callback after this one, but a static graph's first pass waits at once.
        if is_in_backward() and not self._is_static:
            call_after_backward(self._finish)
        else:
            self._finish()

    @untraced
    def _finish(self) -> None:
        ended, self._pass = self._pass, _Pass()
        if self._machine is not None:
            self._machine.collect()
        for started in ended.sums:
            started.handle.wait()
        for started in ended.sums:
            started.finish()
        for runs, places in ended.runs:
            foreach_copy_(runs, places)
        coded, unused = self._coded, self._unused
        if coded is not None:
            for parameter, view in ended.coded:
                is_used = unused is None or not coded.counts_uses or unused.is_used(parameter)
                coded.record_mean(parameter, view if is_used else view.zero_(), is_used)
        for future, buffer, sparse_dim in ended.results:  # torch expects the layout that it passed
            future.set_result(buffer.to_sparse(sparse_dim) if sparse_dim else buffer)
        if unused is not None and is_in_backward():
            # Queued by a callback, it follows DDP's own, even if that has not been queued yet.
            call_after_backward(partial(call_after_backward, untraced(unused.write_means)))


def _choose_wire(
    compressor: Compressor, coded: CodedBuckets | None, tensor: torch.Tensor
) -> str | None:
    return compressor.form_for(tensor, alone=False) if coded is None else coded.get_wire(tensor)
