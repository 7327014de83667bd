"""Moves weights and training state between ranks when a running pipeline is cut again.

Each new pipeline continues one old pipeline, that of its first rank, since pipelines may differ in
their buffers and, with waves, in their optimizer state. All ranks derive the same transfers from
the two plans. No rank changes its model before all have received their parts.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import get_child_dict
from gradsum.worker.compat.tensors import tree_map_only
from gradsum.worker.exchange import Group
from gradsum.worker.model_parallel.pipeline.analysis import ModelInfo
from gradsum.worker.model_parallel.pipeline.chain import Batch
from gradsum.worker.model_parallel.pipeline.microbatches import (
    describe_batch,
    is_empty,
    list_tensors,
)
from gradsum.worker.model_parallel.pipeline.param_groups import ParamGroups
from gradsum.worker.model_parallel.pipeline.plan import PipelinePlan
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers
from gradsum.worker.tensors.coder import CoderState
from gradsum.worker.tensors.layouts import (
    apply_strides,
    compute_strides,
    counts_on_device,
)

WHAT: Final = "Pipeline.rebalance()"


class _Arrival(NamedTuple):
    """A received tensor with its optimizer state, on the CPU."""

    value: Tensor
    state: dict[str, Any]
    group: int | None


class Transition:
    """One rank's part in the change from plan ``old`` to plan ``new``.

    Call ``exchange``, cut the model with its result, and then call ``update_optimizer``.

    Args:
        tensors: The model's parameters and buffers, with tied ones under their first name.
    """

    def __init__(
        self,
        world: Group,
        model: nn.Module,
        info: ModelInfo,
        tensors: Mapping[str, Tensor],
        optimizer: Optimizer,
        old: PipelinePlan,
        new: PipelinePlan,
    ) -> None:
        if any(inner.state is not optimizer.state for inner in find_inner_optimizers(optimizer)):
            raise UsageError(
                f"cannot move the state of {type(optimizer).__name__}, which wraps an optimizer",
                hint="use a plain optimizer, or pass adapt=() to Pipeline",
            )
        self._world, self._rank = world, world.ranks[world.index]
        self._model, self._info, self._tensors, self._optimizer = model, info, tensors, optimizer
        self._before, self._after = (
            {rank: set(info.names_of(*span)) for rank, span in _list_spans(plan)}
            for plan in (old, new)
        )
        self._origins = {
            rank: next(layout for layout in old.pipelines if ranks[0] in layout.ranks)
            for ranks, _ in new.pipelines
            for rank in ranks
        }
        self._groups = ParamGroups(optimizer)
        self._indices = {p: i for i, g in enumerate(optimizer.param_groups) for p in g["params"]}
        self._arrivals: dict[str, _Arrival] = {}

    def exchange(self, scaler: GradScaler | None) -> dict[str, Tensor]:
        """Transfer all state, and return the values of the tensors that are new on this rank."""
        for rank in self._world.ranks:
            for name, source in self._list_sources(rank):
                if source == self._rank:
                    self._send(name, rank)
        for name, source in self._list_sources(self._rank):
            self._arrivals[name] = self._receive(name, source)
        self._copy_module_state(scaler)  # also a barrier
        for name, tensor in self._tensors.items():
            tensor.grad = None
            if name in self._arrivals or name not in self._after[self._rank]:
                self._optimizer.state.pop(tensor, None)
                self._indices.pop(tensor, None)
        return {name: arrival.value for name, arrival in self._arrivals.items()}

    def update_optimizer(self) -> None:
        """Give the optimizer the new stage's parameters and their state."""
        groups = self._optimizer.param_groups
        arrivals = [(self._tensors[name], arrival) for name, arrival in self._arrivals.items()]
        self._indices |= {p: arrival.group for p, arrival in arrivals if arrival.group is not None}
        for index, group in enumerate(groups):
            members = {n: t for n, t in self._tensors.items() if self._indices.get(t) == index}
            group["params"] = list(members.values())
            if "param_names" in group:
                group["param_names"] = list(members)
        for parameter, (_, state, position) in arrivals:
            if state and position is not None:
                self._optimizer.state[parameter] = _place_state(state, parameter, groups[position])

    def exchange_residuals(self, own: Mapping[str, Any]) -> dict[str, dict[str, Tensor]]:
        """Redistribute compression residuals and momentum, preserving their mean over holders."""
        routes = [route for name in self._tensors for route in self._route_residual(name)]
        received: dict[str, dict[str, Tensor]] = defaultdict(dict)

        def read(name: str) -> tuple[list[Tensor], list[str]]:
            keys = [key for key in CoderState._fields if own.get(name, {}).get(key) is not None]
            return [own[name][key].cpu() for key in keys], keys

        for name, source, target, _ in routes:
            if source == self._rank != target:
                values, keys = read(name)
                self._world.send(values, target, WHAT, keys)
        for name, source, target, factor in routes:
            if target == self._rank:
                parts = read(name) if source == target else self._world.recv(source, "cpu", WHAT)
                for value, key in zip(*parts, strict=True):
                    received[name][key] = value * factor + received[name].get(key, 0)
        return dict(received)

    def _route_residual(self, name: str) -> list[tuple[str, int, int, float]]:
        old, new = ([r for r in held if name in held[r]] for held in (self._before, self._after))
        if not self._tensors[name].requires_grad or min(len(old), len(new)) < 2:
            return []  # its gradient is not sent
        sources = [old[i % len(old)] for i in range(max(len(old), len(new)))]
        return [
            (name, source, new[i % len(new)], len(new) / len(old) / sources.count(source))
            for i, source in enumerate(sources)
        ]

    def _list_sources(self, rank: int) -> Iterator[tuple[str, int]]:
        """Yield the name and sender of each tensor that ``rank`` receives."""
        for name in filter(self._after[rank].__contains__, self._tensors):
            holders = [r for r in self._origins[rank].ranks if name in self._before[r]]
            if rank not in holders:
                yield name, holders[0]

    def _send(self, name: str, rank: int) -> None:
        tensor = self._tensors[name]
        state, index = self._optimizer.state.get(tensor, {}), self._indices.get(tensor)
        arrays = {k: v.to_dense() for k, v in state.items() if isinstance(v, Tensor)}
        rest = {key: None if key in arrays else value for key, value in state.items()}
        group = None if index is None else (index, self._groups.descriptions[index])
        values = [t.detach().cpu() for t in (tensor, *arrays.values())]  # pins no memory
        strides = [compute_strides(t) for t in (tensor, *arrays.values())]
        self._world.send(values, rank, WHAT, (list(arrays), rest, group, strides))

    def _receive(self, name: str, source: int) -> _Arrival:
        values, (keys, rest, group, strides) = self._world.recv(source, "cpu", WHAT)
        # Each tensor keeps its layout.
        value, *arrays = map(apply_strides, values, map(tuple, strides), strict=True)
        index = None if group is None else self._groups.find_group(name, *group)
        return _Arrival(value, rest | dict(zip(keys, arrays, strict=True)), index)

    def _copy_module_state(self, scaler: GradScaler | None) -> None:
        """Take modes, extra state and the loss scale from the ranks that ran each module."""
        modules, origin = dict(self._model.named_modules()), self._origins[self._rank]
        modes = {path: module.training for path, module in modules.items()}
        extras = {
            path: module.get_extra_state()
            for path, module in modules.items()
            if type(module).get_extra_state is not nn.Module.get_extra_state
        }
        mine = modes, extras, scaler and scaler.state_dict()
        gathered = self._world.all_gather_object(mine, WHAT)
        for path, position in self._locate_modules().items():
            rank = origin.ranks[bisect.bisect(origin.boundaries[1:-1], position)]
            modes, extras, _ = gathered[rank]
            modules[path].training = modes[path]
            if path in extras:
                modules[path].set_extra_state(extras[path])
        if scaler is not None:
            scaler.load_state_dict(gathered[origin.ranks[0]][2])

    def _locate_modules(self) -> dict[str, int]:
        """Return the position of each module that is known to run in a single one."""
        used: dict[str, set[int]] = defaultdict(set)
        for path, positions in self._info.tensors.items():
            while path := path.rpartition(".")[0]:
                used[path] |= positions
        blocks = get_child_dict(self._model.get_submodule(self._info.path)).values()
        inside = {m: i for i, b in enumerate(blocks) if b is not None for m in b.modules()}
        located = {}
        for path, module in self._model.named_modules():
            parent = used[path.rpartition(".")[0]]
            used[path] = {inside[module]} if module in inside else used[path] or parent
            if len(used[path]) == 1:
                (located[path],) = used[path]
        return located


def refuse_duplicates(world: Group, stage: int, former_replica: int, batch: Batch) -> bool:
    """Raise UsageError if the former stages of one pipeline still pass the same batch.

    Return whether any pipeline had a batch to compare.
    """
    has_data = any(t.numel() for t in list_tensors(batch).values()) and not is_empty(batch)
    mine = (former_replica, describe_batch(batch)) if stage == 0 and has_data else None
    gathered = world.all_gather_object(mine, "Pipeline.step()")
    for rank, report in enumerate(gathered):
        if report and gathered.index(report) != rank:
            raise UsageError(
                f"ranks {gathered.index(report)} and {rank} passed the same batch, but are in "
                "different pipelines since the last rebalance()",
                hint="iterate over pipe.batches(loader), shard the data by the current "
                'pipe.replica, or keep the pipelines with Pipeline(adapt=["cut"])',
            )
    return any(gathered)


def _list_spans(plan: PipelinePlan) -> Iterator[tuple[int, tuple[int, ...]]]:
    for ranks, boundaries in plan.pipelines:
        yield from ((rank, boundaries[stage : stage + 2]) for stage, rank in enumerate(ranks))


def _place_state(state: dict[str, Any], parameter: Tensor, group: dict[str, Any]) -> dict[str, Any]:
    """Move optimizer state to the devices that ``Optimizer.load_state_dict`` would choose."""
    placed: dict[str, Any] = tree_map_only(Tensor, lambda t: t.to(parameter.device), state)
    if "step" in state and not counts_on_device(group):
        placed["step"] = state["step"]
    return placed
