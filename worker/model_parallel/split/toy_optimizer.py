"""Steps a copy of an optimizer on toy parameters, without any effect on the script."""

from __future__ import annotations

import contextlib
import copy
from collections import OrderedDict, defaultdict
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from gradsum.worker.compat.optimizers import HOOK_TABLES, find_unhooked_step
from gradsum.worker.compat.stack import C10D
from gradsum.worker.compat.tensors import TorchDispatchMode, get_storage_id, has_storage
from gradsum.worker.features.components import WrappedOptimizer
from gradsum.worker.features.trials import forbid_in_trial, run_trial
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.wrapping import original_class
from gradsum.worker.tensors.operators import list_tensors

STEPS: Final = 6  # RAdam and Lookahead change their rule after five
_LEAST_RATE: Final = 0.01  # a warm-up may begin at 0, and small updates vanish in rounding
_LEAST_DECAY: Final = 0.5


class Toy(NamedTuple):
    """A small parameter that stands for a real one.

    Attributes:
        template: The real parameter, whose group's options apply.
        group: Toys with the same key are in the same parameter group.
        weight: The initial values, on the CPU.
        gradients: The gradient of each step, stacked.
    """

    template: Tensor
    group: tuple[int, int]
    weight: Tensor
    gradients: Tensor


class Sandbox(TorchDispatchMode):
    """Ends a trial before it touches a tensor of the script.

    Attributes:
        is_random: Whether an operator has drawn random numbers.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.is_random = False
        self._is_open = False
        self._own: dict[int, Tensor] = {}

    @contextlib.contextmanager
    def allow_reads(self) -> Iterator[None]:
        """Let gradsum's own code copy the script's tensors."""
        was_open = self._is_open
        self._is_open = True
        try:
            yield
        finally:
            self._is_open = was_open

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_known = all(_identify(each) in self._own for each in list_tensors(args, kwargs))
        is_literal = func is torch.ops.aten.lift_fresh.default
        if not (is_known or is_literal or self._is_open):
            forbid_in_trial("uses tensors other than its parameters and its state")
        self.is_random |= torch.Tag.nondeterministic_seeded in func.tags
        result = func(*args, **(kwargs or {}))
        if is_known or is_literal or not func.is_view:
            self._own.update((_identify(each), each) for each in list_tensors(result))
        return result


def _identify(tensor: Tensor) -> int:
    return get_storage_id(tensor.untyped_storage()) if has_storage(tensor) else id(tensor)


class _WithoutCollectives(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__module__", None) == C10D:
            forbid_in_trial("communicates")
        return func(*args, **(kwargs or {}))


def find_class(optimizer: Optimizer) -> Any:
    """Return the optimizer's class, without the mixin of gradsum's wrapper."""
    return original_class(optimizer) if isinstance(optimizer, WrappedOptimizer) else type(optimizer)


def train_toys(
    optimizer: Optimizer, toys: list[Toy], sandbox: Sandbox, *, is_demanding: bool
) -> list[Tensor]:
    """Return the weights of ``toys`` after a few steps of a copy of ``optimizer``.

    Args:
        is_demanding: Whether to pass a closure, and to start from state like that of the real
            parameters. Some optimizers need those, and others fail with them.
    """
    with run_trial(), _WithoutCollectives(), sandbox:
        with sandbox.allow_reads():
            weights = [Parameter(toy.weight.to(toy.template.device, copy=True)) for toy in toys]
            gradients = [toy.gradients.to(toy.template.device, copy=True) for toy in toys]
            copier = _Copier(sandbox, optimizer, list(zip(toys, weights, strict=True)))
            clone = copier.copy_optimizer(optimizer)
            if is_demanding:
                copier.copy_state(optimizer, clone)
        if hasattr(type(clone), "train"):  # schedule-free optimizers step only in that mode
            clone.train()
        for step in range(STEPS):

            def closure(step: int = step) -> Tensor:
                for weight, stacked in zip(weights, gradients, strict=True):
                    weight.grad = stacked[step] * (1 + torch.tanh(10 * weight.detach()) / 2)
                return torch.ones((), device="cpu")

            closure()
            clone.step(*([closure] if is_demanding else []))
    return [weight.detach().cpu() for weight in weights]


class _Copier:
    """Copies an optimizer and those inside it, with toys in place of the parameters.

    An attribute is copied when a step first reads it, since others may be large, or refer to
    the whole job.
    """

    def __init__(
        self, sandbox: Sandbox, optimizer: Optimizer, pairs: list[tuple[Toy, Parameter]]
    ) -> None:
        self._sandbox = sandbox
        self._pairs = pairs
        self._parameters = list(map(id, parameters_of(optimizer)))
        # Any use of a real parameter's copy fails.
        self._memo: dict[int, Any] = dict.fromkeys(self._parameters, NotImplemented)
        self._groups: dict[tuple[int, int], dict[str, Any]] = {}
        for toy, weight in pairs:
            if toy.group not in self._groups:
                self._groups[toy.group] = self._copy_options(optimizer.param_groups[toy.group[0]])
            self._groups[toy.group]["params"].append(weight)

    def copy_optimizer(self, optimizer: Optimizer) -> Any:
        """Return a copy without state and hooks."""
        if id(optimizer) in self._memo:
            return self._memo[id(optimizer)]
        kind = find_class(optimizer)
        real = {name: value for name, value in vars(optimizer).items() if name != "step"}

        def copy_attribute(clone: Any, name: str) -> Any:
            if name not in real:
                raise AttributeError(name)
            with self._sandbox.allow_reads():
                vars(clone)[name] = self._copy_value(real[name])
            return vars(clone)[name]

        body = {"__getattr__": copy_attribute, "__setattr__": object.__setattr__}
        clone: Any = object.__new__(type(kind.__name__, _list_unhooked_bases(kind), body))
        self._memo[id(optimizer)] = clone
        vars(clone).update((name, OrderedDict()) for name in HOOK_TABLES)
        vars(clone)["param_groups"] = list(self._groups.values())
        vars(clone)["state"] = self._memo.setdefault(id(optimizer.state), defaultdict(dict))
        for name in real.keys() - vars(clone).keys():
            if hasattr(kind, name):  # the class's value would hide it
                copy_attribute(clone, name)
        return clone

    def copy_state(self, optimizer: Optimizer, clone: Optimizer) -> None:
        """Give each toy its template's state, with zeros for the tensors of the same shape."""
        for toy, weight in self._pairs:
            for key, value in optimizer.state.get(toy.template, {}).items():
                is_like = isinstance(value, Tensor) and value.shape == toy.template.shape
                new = torch.zeros_like(weight) if is_like else copy.deepcopy(value)
                clone.state[weight][key] = new

    def _copy_options(self, group: dict[str, Any]) -> dict[str, Any]:
        options = {k: v for k, v in group.items() if k not in ("params", "param_names")}
        options = copy.deepcopy(options, dict(self._memo))
        if isinstance(rate := options.get("lr"), int | float | Tensor):
            options["lr"] = rate + _LEAST_RATE
        if isinstance(decay := options.get("weight_decay"), float) and decay > 0:
            options["weight_decay"] = max(decay, _LEAST_DECAY)
        return options | {"params": []}

    def _copy_value(self, value: Any) -> Any:
        if isinstance(value, Optimizer):
            if list(map(id, parameters_of(value))) != self._parameters:
                forbid_in_trial("steps an optimizer of other parameters")
            return self.copy_optimizer(value)
        if isinstance(value, Module):
            forbid_in_trial("uses a module")
        if type(value) in (list, tuple):
            if list(map(id, value)) == self._parameters:
                return [weight for _, weight in self._pairs]
            return type(value)(map(self._copy_value, value))
        return copy.deepcopy(value, self._memo)


def _list_unhooked_bases(kind: type) -> tuple[type, ...]:
    """Return bases for a class like ``kind``, whose steps skip torch's global hooks.

    Each class that calls the hooks is preceded by one that does not, which ``super()`` finds first.
    """
    steps = {base: find_unhooked_step(base) for base in kind.__mro__}
    shims = [type(base.__name__, (base,), {"step": step}) for base, step in steps.items() if step]
    return tuple(shims) if steps[kind] else (kind, *shims)
