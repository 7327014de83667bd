"""Creates a stage's optimizer, which may combine several, such as Muon and AdamW."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, MutableMapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.compat.optimizers import (
    get_optimizer_load_hooks,
    get_optimizer_load_pre_hooks,
    get_optimizer_save_hooks,
    get_optimizer_save_pre_hooks,
)
from gradsum.worker.exchange import Group
from gradsum.worker.model_parallel.pipeline.stage import Stage
from gradsum.worker.model_parallel.split.optimizers import check_optimizer
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers
from gradsum.worker.steps.split_state import SPLIT_KEY
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.steps.wrapping import require_unwrapped, require_wrappable
from gradsum.worker.tensors.saved_state import KEY

type OptimizerFactory = Callable[[list[Any]], Optimizer | Sequence[Optimizer]]


class _JointState(MutableMapping[Tensor, Any]):
    """A view of the ``state`` of several optimizers."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.optimizers = list(optimizers)

    def __getitem__(self, parameter: Tensor) -> Any:
        return self._find_state(parameter)[parameter]

    def __delitem__(self, parameter: Tensor) -> None:
        del self._find_state(parameter)[parameter]

    def __setitem__(self, parameter: Tensor, value: Any) -> None:
        owners = [o for o in self.optimizers if any(p is parameter for p in parameters_of(o))]
        owners[0].state[parameter] = value

    def __iter__(self) -> Iterator[Tensor]:
        return itertools.chain.from_iterable(member.state for member in self.optimizers)

    def __len__(self) -> int:
        return sum(len(member.state) for member in self.optimizers)

    def _find_state(self, parameter: Tensor) -> MutableMapping[Tensor, Any]:
        return next((member.state for member in self.optimizers if parameter in member.state), {})


class CombinedOptimizer(Optimizer):
    """Presents optimizers of different parameters as one, which shares their groups and state.

    Averaging, clipping, loss scaling and checkpoints thus cover all of them at once.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        _check_members(optimizers)
        super().__init__([{"params": []}], {})
        self.state: Any = _JointState(optimizers)
        self._is_saving = False
        self._collect_groups()
        for member in optimizers:
            member.register_state_dict_pre_hook(self._refuse_partial_save)
            # Loading replaces the groups.
            member.register_load_state_dict_post_hook(self._collect_groups)

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers, in the order in which they step."""
        return list(self.state.optimizers)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raise UsageError, since a group must belong to one of the optimizers."""
        if isinstance(self.state, _JointState):
            raise UsageError(
                "cannot tell which of the pipeline's optimizers should get the parameter group",
                hint="call add_param_group() on one of pipe.optimizers",
            )

    def step(self, closure: Any = None) -> Any:
        """Step each optimizer."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for member in self.optimizers:
            member.step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of each optimizer."""
        self._collect_groups()
        for member in self.optimizers:
            member.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizers' state dicts, merged into the format of a single optimizer."""
        self._collect_groups()
        for hook in get_optimizer_save_pre_hooks(self).values():
            hook(self)
        self._is_saving = True
        try:
            parts = [dict(member.state_dict()) for member in self.optimizers]
        finally:
            self._is_saving = False
        merged: dict[str, Any] = {"state": {}, "param_groups": [], "optimizers": []}
        for optimizer, part in zip(self.optimizers, parts, strict=True):
            _append_groups(merged, part.pop("param_groups"), part.pop("state"))
            rest = {key: value for key, value in part.items() if key not in (KEY, SPLIT_KEY)}
            merged["optimizers"].append({"kind": type(optimizer).__name__, "rest": rest})
        for post_hook in get_optimizer_save_hooks(self).values():
            merged = post_hook(self, merged) or merged
        return merged

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Give each optimizer its part of a state dict."""
        for hook in get_optimizer_load_pre_hooks(self).values():
            state_dict = hook(self, state_dict) or state_dict
        self._collect_groups()
        saved, groups = state_dict.get("optimizers", ()), list(state_dict["param_groups"])
        own = [type(member).__name__ for member in self.optimizers], len(self.param_groups)
        if own != (loaded := ([entry["kind"] for entry in saved], len(groups))):
            raise MismatchError(
                f"the pipeline has the optimizers {own[0]} with {own[1]} parameter groups, but "
                f"the state dict has {loaded[0] or 'a single one'} with {loaded[1]}",
                hint="return the same optimizers from make_optimizer as in the run that saved it",
            )
        remaining, states = iter(groups), state_dict["state"]
        for optimizer, entry in zip(self.optimizers, saved, strict=True):
            part: dict[str, Any] = {"state": {}, "param_groups": []}
            _append_groups(part, itertools.islice(remaining, len(optimizer.param_groups)), states)
            optimizer.load_state_dict(entry["rest"] | part)
        self._collect_groups()
        for post_hook in get_optimizer_load_hooks(self).values():
            post_hook(self)

    def _collect_groups(self, *_: object) -> None:
        self.param_groups[:] = [group for inner in self.optimizers for group in inner.param_groups]

    def _refuse_partial_save(self, optimizer: Optimizer) -> None:
        if self._is_saving:
            return
        entry = self.state_dict().get(KEY, {})
        if any(state for (states,) in entry.values() for state in states.values()):
            raise UsageError(
                f"the state dict of {type(optimizer).__name__} alone would lack the state of "
                "compression, waves or AutoFreeze",
                hint="save pipe.optimizer, which includes all of pipe.optimizers",
            )


def _append_groups(state_dict: dict[str, Any], groups: Iterable[Any], states: Any) -> None:
    """Add groups and their parameters' states to a state dict, numbering the parameters anew."""
    numbers = itertools.count(sum(len(group["params"]) for group in state_dict["param_groups"]))
    for group in groups:
        indices = dict(zip(group["params"], numbers, strict=False))
        state_dict["state"] |= {new: states[i] for i, new in indices.items() if i in states}
        state_dict["param_groups"].append(group | {"params": list(indices.values())})


def _check_members(optimizers: Sequence[Optimizer]) -> None:
    owners: dict[Tensor, Optimizer] = {}
    for member in optimizers:
        require_unwrapped(member)
        require_wrappable(member)
        name = type(member).__name__
        if any(inner.state is not member.state for inner in find_inner_optimizers(member)):
            raise UsageError(
                f"make_optimizer returned a list with {name}, which wraps other optimizers",
                hint="return a flat list of plain optimizers",
            )
        for parameter in parameters_of(member):
            if (owner := owners.setdefault(parameter, member)) is not member:
                raise UsageError(
                    f"a parameter of shape {list(parameter.shape)} is in both "
                    f"{type(owner).__name__} and {name}",
                    hint="give each parameter to one optimizer",
                )


def list_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that ``make_optimizer`` has created."""
    return optimizer.optimizers if isinstance(optimizer, CombinedOptimizer) else [optimizer]


def combine_optimizers(made: object) -> Optimizer:
    """Return the result of ``make_optimizer`` as one optimizer."""
    if isinstance(made, list | tuple) and made:
        return CombinedOptimizer(made)
    if not isinstance(made, Optimizer):
        raise TypeError(
            f"make_optimizer returned a {type(made).__name__}, not an optimizer or a list of them"
        )
    require_unwrapped(made)
    return made


def create_optimizer(make_optimizer: OptimizerFactory, stage: Stage, world: Group) -> Optimizer:
    """Return the optimizer of a stage's parameters. All ranks must call this.

    Several optimizers are created for the whole model and then reduced to the stage, so that all
    stages have the same optimizers and groups, even those for which they have no parameters.
    """
    own = [parameter for _, parameter in stage.named_parameters()]
    # Optimizers refuse an empty list, but every stage needs one for the script's scheduler.
    filler = nn.Parameter(torch.zeros(1, 1, device=stage.device))
    made, extra = None, set[Tensor]([filler])
    try:
        made = make_optimizer(own if any(p.requires_grad for p in own) else [*own, filler])
        needs_all = isinstance(made, list | tuple)
    except Exception:  # one of several may be empty; a faulty factory fails again below
        needs_all = True
    if any(world.all_gather_object(needs_all, "creating the optimizer")):
        del made  # it may have allocated state
        extra = set[Tensor](stage.model.parameters()) - set(own)
        made = make_optimizer(list(stage.model.parameters()))
    optimizer = combine_optimizers(made)
    check_optimizers(optimizer, stage, world.size, has_all_parameters=filler not in extra)
    for group in optimizer.param_groups:
        kept = [index for index, p in enumerate(group["params"]) if p not in extra]
        for key in group.keys() & {"params", "param_names"}:
            group[key] = [group[key][index] for index in kept]
    for parameter in extra:
        optimizer.state.pop(parameter, None)
    return optimizer


def check_optimizers(
    optimizer: Optimizer, stage: Stage, world_size: int, *, has_all_parameters: bool = False
) -> None:
    """Raise UsageError if an optimizer would update a stage differently than the whole model."""
    own = {parameter for _, parameter in stage.named_parameters()}
    trains_others = any(p.requires_grad and p not in own for p in stage.model.parameters())
    for member in list_optimizers(optimizer):
        check_optimizer(member, world_size, is_partial=trains_others and not has_all_parameters)
