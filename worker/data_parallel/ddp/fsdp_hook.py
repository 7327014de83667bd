"""An FSDP2 all-reduce hook for models that are sharded within nodes and replicated across them.

FSDP reduce-scatters gradients within one device mesh. The servers then average each shard across
the ranks that have it.

- All meshes have the same shape, and ranks with equal mesh coordinates have the same shard.
- On the nodes of ``init_node_group`` a sum is named by its module and not by a count of calls, so
  a node that joins continues at the job's version.
- The first module of a backward pass is the fence point, where the plan may change: none of the
  model's sums are in flight there.
- Names that are missing in older versions of torch are imported only for sharded models.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch

from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.agreement import require_equal
from gradsum.worker.calls.allreduce import AllReduce, warn_uncompressed
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.autograd import (
    call_after_backward,
    get_backward_id,
    has_accumulation_hooks,
)
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import get_local_shard, is_fsdp_module, list_shards
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.ddp import node_models
from gradsum.worker.data_parallel.ddp.accumulated_shards import AccumulatedShards
from gradsum.worker.data_parallel.ddp.torch_drift import GroupChecks
from gradsum.worker.data_parallel.hierarchical.two_level_sums import begin_sum
from gradsum.worker.features.conflicts import FSDP, require_compatible
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.events import observe_scalers
from gradsum.worker.steps.nan_guard import NanGuard
from gradsum.worker.steps.outcomes import OutcomeCheck
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.wire_bytes import spec_of

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule


def attach(client: Client, model: torch.nn.Module) -> None:
    """Register hooks that average the model's gradient shards across nodes. Collective."""
    client.session.check()
    if not hasattr(model, "set_all_reduce_hook"):
        raise UsageError(
            f"attach() of a sharded model needs torch 2.7 or newer, this is {torch.__version__}",
            hint="install a newer torch; DistributedDataParallel works with this version",
        )
    require_compatible(FSDP, client.features)
    if client.session.settings.compression != "none":
        warn_uncompressed(client)
    if (node := client.features.find(Node)) is not None:
        _attach_on_node(client, node, model)
        return
    hooks, groups = ShardSums(client), _groups(client, model)
    module: Any
    for module in filter(is_fsdp_module, model.modules()):
        sums = groups.get(_mesh(module))
        if sums is not None:
            hooks.attach(module, sums)


def _mesh(module: Any) -> Any:
    """Return the device mesh of a module's sharded parameters, or None if it has none."""
    from torch.distributed.tensor import DTensor

    meshes = (p.device_mesh for p in module.parameters() if isinstance(p, DTensor))
    return next(meshes, None)


def _groups(client: Client, model: torch.nn.Module) -> dict[Any, AllReduce | None]:
    """Return, for each device mesh, an all-reduce among the ranks that hold this rank's shard.

    The value is None if no other rank holds it.
    """
    session = client.session
    meshes = list(dict.fromkeys(map(_mesh, filter(is_fsdp_module, model.modules()))))
    groups: dict[Any, AllReduce | None] = {}
    for mesh in filter(None, meshes):
        require_equal(
            session,
            "fsdp mesh",
            {"a node shards the model over a mesh of another shape": str(list(mesh.shape))},
            hint="sums between nodes need the same number of ranks in each node",
        )
        seen = session.gather("fsdp coordinates", list(mesh.get_coordinate() or []))
        ranks = [rank for rank in sorted(seen) if seen[rank] == seen[session.rank]]
        groups[mesh] = AllReduce.among(client, ranks, "fsdp") if len(ranks) > 1 else None
    if not groups:
        _refuse_unsharded()
    return groups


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
    for name, module in modules.items():
        hooks.attach(module, _ModuleSums(client, node, f"{group}/{name or 'root'}"), name)


class _ModuleSums:
    """Sums one module's gradient shards over a node's column."""

    def __init__(self, client: Client, node: Node, name: str) -> None:
        self._client = client
        self._name = f"{name}/{node.local_rank}"
        self._policy = Policy(ranks=node.column)

    def begin(self, tensor: torch.Tensor, *, average: bool, staging: Staging) -> Sum:
        """Start an in-place sum. Its length depends on which parameters have gradients."""
        spec = spec_of(f"{self._name} x{tensor.numel()}", tensor, self._policy)
        return begin_sum(None, self._client, tensor, spec, staging=staging, average=average)


class _HookCall(NamedTuple):
    """One all-reduce hook call. ``version`` is the buffer's version counter when it returned."""

    module: Any
    sum: Sum
    version: int
    waits: bool


class _BackwardPass:
    """The hook calls of one backward pass, which activation checkpointing may nest in another.

    Only autograd references it, so it is freed if the pass fails.
    """

    def __init__(self) -> None:
        self.calls: list[_HookCall] = []


class ShardSums:
    """Starts one all-reduce per FSDP module, and waits for them at the end of the backward pass.

    FSDP calls the hook on the thread that launches the backward pass, so blocking there would
    prevent communication from overlapping with computation.

    - If FSDP's gradients are views of the hook's buffer, the average can be written later. The
      first backward pass blocks in every hook and detects where this is true. It is not with CPU
      offloading, or if FSDP casts or divides after the hook.
    - The hook also blocks if FSDP reads the result immediately, to accumulate it or to call a user
      hook.
    - The final wait follows FSDP's own end-of-backward work: autograd runs callbacks in
      registration order, and FSDP registers first.
    """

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
        self._passes: weakref.WeakValueDictionary[int, _BackwardPass] = (
            weakref.WeakValueDictionary()
        )
        self._direct: set[Any] = set()  # modules whose gradients are views of the summed memory

    def attach(self, module: FSDPModule, sums: AllReduce | _ModuleSums, name: str = "") -> None:
        """Register a hook that averages the gradients that ``module`` manages directly."""

        staging = Staging()

        @untraced
        def hook(gradient: torch.Tensor) -> None:
            session = self._client.session
            session.check()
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
                self._sum(module, sums.begin(gradient, average=True, staging=staging))

        module.set_all_reduce_hook(hook)

    def _sum(self, module: FSDPModule, started: Sum) -> None:
        task = get_backward_id()
        running = self._passes.get(task)
        if running is None and task != -1:
            running = self._passes[task] = _BackwardPass()
            finish = partial(self._finish, running)
            call_after_backward(finish)
        waits = running is None or module not in self._direct or not _only_stores_gradients(module)
        if waits:
            self._await(started)
            started.finish()
        if running is not None:
            running.calls.append(_HookCall(module, started, get_version(started.tensor), waits))

    def _await(self, started: Sum) -> None:
        started.handle.wait(self._client.session.settings.stall_timeout)

    @untraced
    def _finish(self, ended: _BackwardPass) -> None:
        """Wait for the outstanding all-reduces of a backward pass, and write their results."""
        if self._outcomes is not None:
            self._outcomes.end_pass()
        late = [call for call in ended.calls if not call.waits]
        for call in late:
            self._await(call.sum)
        for call in late:
            call.sum.finish()
        for module, started, version, waits in ended.calls:
            if get_version(started.tensor) == version and _are_views_of(module, started.tensor):
                self._direct.add(module)
            elif not waits:
                raise UsageError(
                    "FSDP has changed how it computes gradients since the last backward pass",
                    hint="call gradsum.torch.attach(model) again after you change FSDP's settings",
                )


def _only_stores_gradients(module: Any) -> bool:
    """Return whether FSDP will store the next gradients without accumulating or running hooks."""
    return all(p.grad is None and not has_accumulation_hooks(p) for _, p in list_shards(module))


def _are_views_of(module: Any, memory: torch.Tensor) -> bool:
    """Return whether all gradients of a module are views of ``memory``."""
    gradients = [p.grad for _, p in list_shards(module) if p.grad is not None]
    address = memory.untyped_storage().data_ptr()
    return bool(gradients) and all(
        get_local_shard(grad).untyped_storage().data_ptr() == address for grad in gradients
    )
