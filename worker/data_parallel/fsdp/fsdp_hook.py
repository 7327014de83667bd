"""An FSDP2 all-reduce hook for models that are sharded within nodes and replicated across them.

FSDP reduce-scatters gradients within one device mesh. The servers then average each shard across
the ranks that have it.

- All meshes have the same shape, and ranks with equal mesh coordinates have the same shard.
- On the nodes of ``init_node_group`` a sum is named by its module and not by a count of calls, so
  a node that joins continues at the job's version.
- The first module of a backward pass is the fence point, where the plan may change: none of the
  model's sums are in flight there.
- FSDP and DTensor are slow to import, so they are imported only for sharded models.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.agreement import require_equal
from gradsum.worker.calls.allreduce import AllReduce, warn_uncompressed
from gradsum.worker.calls.chunked_sums import Series
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import get_local_shard, is_fsdp_module, list_shards
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.data_parallel.ddp import node_models
from gradsum.worker.data_parallel.ddp.torch_drift import GroupChecks
from gradsum.worker.data_parallel.fsdp.accumulated_shards import AccumulatedShards
from gradsum.worker.data_parallel.fsdp.deferred_shards import DeferredShards
from gradsum.worker.data_parallel.fsdp.obstacles import describe_hook
from gradsum.worker.data_parallel.hierarchical.choice import (
    choose_node_series,
    choose_series,
    exchange_seats,
)
from gradsum.worker.data_parallel.hierarchical.two_level_sums import begin_sum
from gradsum.worker.data_parallel.slow_paths import explain_blocking
from gradsum.worker.features.conflicts import FSDP, require_compatible
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.events import observe_scalers
from gradsum.worker.steps.nan_guard import NanGuard
from gradsum.worker.steps.outcomes import OutcomeCheck
from gradsum.worker.steps.summed import Replicas
from gradsum.worker.tensors.accelerators import get_module
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.shared_gpus import TORCH_LOCAL_RANK, check_model_gpu
from gradsum.worker.tensors.wire_bytes import spec_of

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule


def attach(client: Client, model: torch.nn.Module) -> None:
    """Register hooks that average the model's gradient shards across nodes. Collective."""
    client.session.check()
    require_compatible(FSDP, client.features)
    check_model_gpu(client.session, model.parameters(), TORCH_LOCAL_RANK)
    if client.session.settings.compression != "none":
        warn_uncompressed(client)
    if (node := client.features.find(Node)) is not None:
        _attach_on_node(client, node, model)
        return
    hooks, groups = ShardSums(client), _groups(client, model)
    module: Any
    for module in filter(is_fsdp_module, model.modules()):
        if (found := groups.get(_mesh(module))) is not None:
            hooks.attach(module, *found)


def _mesh(module: Any) -> Any:
    """Return the device mesh of a module's sharded parameters, or None if it has none."""
    from torch.distributed.tensor import DTensor

    meshes = (p.device_mesh for p in module.parameters() if isinstance(p, DTensor))
    return next(meshes, None)


def _groups(
    client: Client, model: torch.nn.Module
) -> dict[Any, tuple[AllReduce, Series | None] | None]:
    """Return, for each device mesh, an all-reduce among the ranks that hold this rank's shard.

    It comes with its series, on devices. The value is None if no other rank holds the shard.
    """
    session = client.session
    meshes = list(dict.fromkeys(map(_mesh, filter(is_fsdp_module, model.modules()))))
    groups: dict[Any, tuple[AllReduce, Series | None] | None] = {}
    for mesh in filter(None, meshes):
        require_equal(
            session,
            "fsdp mesh",
            {"a node shards the model over a mesh of another shape": str(list(mesh.shape))},
            hint="sums between nodes need the same number of ranks in each node",
        )
        own = list(mesh.get_coordinate() or []), mesh.device_type
        seen = session.gather("fsdp coordinates", own)
        ranks = [rank for rank in sorted(seen) if seen[rank][0] == seen[session.rank][0]]
        groups[mesh] = None
        is_on_devices = all(seen[rank][1] != "cpu" for rank in seen)
        seats = exchange_seats(client, _find_device(mesh)) if is_on_devices else None
        if len(ranks) > 1:
            sums, series = AllReduce.among(client, ranks, "fsdp"), None
            if seats is not None:
                series = choose_series(
                    client, sums.name, sums.ranks, seats, _find_device(mesh), may_reduce=False
                )
            groups[mesh] = sums, series
    if not groups:
        _refuse_unsharded()
    return groups


def _find_device(mesh: Any) -> torch.device:
    """Return the device on which FSDP reduces gradients, also if it offloads the parameters."""
    if mesh.device_type == "cpu":
        return torch.device("cpu")
    return torch.device(mesh.device_type, get_module(mesh.device_type).current_device())


def _refuse_unsharded() -> NoReturn:
    raise UsageError(
        "the model has no sharded parameters", hint="call fully_shard() before attach()"
    )


def _attach_on_node(client: Client, node: Node, model: torch.nn.Module) -> None:
    """Average each shard over the ranks that have this local rank, on whichever nodes there are."""
    modules: dict[str, Any] = {
        plain_name(name): module for name, module in model.named_modules() if is_fsdp_module(module)
    }
    shards = [
        (f"{name}.{index}", shard)
        for name, module in modules.items()
        for index, (_, shard) in enumerate(list_shards(module))
    ]
    if not shards:
        _refuse_unsharded()
    meshes = {mesh: mesh.mesh.tolist() for mesh in {shard.device_mesh for _, shard in shards}}
    for mesh in meshes:
        node_models.require_node_size(node, mesh.size(), "the model's mesh")
    mesh = shards[0][1].device_mesh
    node_models.require_node_group(node, None, torch.device(mesh.device_type))
    group = client.session.next_group("fsdp")
    summary = f"{len(shards)} parameters in {len(modules)} modules on a mesh {list(mesh.shape)}"
    layouts = [
        (name, p.dtype, p.shape, p.placements, meshes[p.device_mesh], p.requires_grad)
        for name, p in shards
    ]
    node_models.require_same_model(client, node, group, summary, layouts)
    kinds = [
        [(name, get_local_shard(p).detach()) for name, p in shards if p.requires_grad == trained]
        for trained in (True, False)
    ]
    buffers = [(plain_name(name), get_local_shard(b)) for name, b in model.named_buffers()]
    node_models.align_weights(client, node, group, [*kinds, buffers], sharded=True)
    if node.places == node.size:
        return
    if client.session.elastic and client.session.settings.nan_guard:
        observe_scalers("scale", "update")
    outcomes = OutcomeCheck(
        client, group, model, lambda: [pair for m in modules.values() for pair in list_shards(m)]
    )
    hooks = ShardSums(client, AccumulatedShards(client, node, group, shards), outcomes)
    device = _find_device(mesh)
    series = choose_node_series(client, node, group, device, is_sharded=True, is_dense=True)
    for name, module in modules.items():
        hooks.attach(module, _ModuleSums(client, node, f"{group}/{name or 'root'}"), series, name)


class _ModuleSums:
    """Sums one module's gradient shards over a node's column."""

    def __init__(self, client: Client, node: Node, name: str) -> None:
        self._client = client
        self._name = f"{name}/{node.local_rank}"
        self._policy = Policy(ranks=node.column)

    def begin(
        self, tensor: torch.Tensor, *, average: bool, staging: Staging, series: Series | None
    ) -> Sum:
        """Start an in-place sum. Its length depends on which parameters have gradients."""
        spec = spec_of(f"{self._name} x{tensor.numel()}", tensor, self._policy)
        return begin_sum(series, self._client, tensor, spec, staging=staging, average=average)


class ShardSums:
    """Starts one all-reduce per FSDP module, and waits for them as late as it can."""

    def __init__(
        self,
        client: Client,
        accumulated: AccumulatedShards | None = None,
        outcomes: OutcomeCheck | None = None,
    ) -> None:
        self._client = client
        self._accumulated = accumulated
        self._outcomes = outcomes
        self._drift = GroupChecks(client, f"fsdp{client.turn('fsdp drift')}")
        self._first: Any = None
        remedy = "call gradsum.torch.attach(model) again after you change FSDP's settings"
        end_pass = outcomes.end_pass if outcomes else lambda: None
        self._deferred = DeferredShards(
            remedy,
            end_pass,
            partial(explain_blocking, client),
            client.session.settings.staging_bytes,
        )

    def attach(
        self,
        module: FSDPModule,
        sums: AllReduce | _ModuleSums,
        series: Series | None = None,
        name: str = "",
    ) -> None:
        """Register a hook that averages the gradients that ``module`` manages directly."""

        staging = Staging()

        @untraced
        def hook(gradient: torch.Tensor) -> None:
            session = self._client.session
            session.check()
            if (lanes := lanes_of(gradient.device)) is not None:
                lanes.require_no_capture(name or type(module).__name__)
            self._first = self._first or module
            if module is self._first:
                session.mark_step()
            if (guard := self._client.features.find(NanGuard)) and session.elastic:
                guard.require_contribution(name or type(module).__name__, gradient)
            elif guard:
                guard.inspect_contribution([gradient])
            if self._accumulated is not None:
                self._accumulated.share()
            self._drift.count_shard_reduction(module)
            if self._outcomes is not None:
                self._outcomes.add_gradient(gradient)
            if gradient.numel():
                started = sums.begin(gradient.data, average=True, staging=staging, series=series)
                conversion = describe_hook()
                self._deferred.add_sum(module, gradient, partial(self._finish, started), conversion)

        module.set_all_reduce_hook(hook)
        self._client.features.get(Replicas).sharded.add(module)

    def _finish(self, started: Sum) -> None:
        started.handle.wait(self._client.session.settings.stall_timeout)
        started.finish()
