"""Observes which module reads which parameter, and in which order.

Sums should arrive in the order in which the next forward pass needs them. With ``cross_barrier``,
this pass must also wait before it reads a parameter whose update is delayed. Rules:

- A module waits for its own parameters when its forward pass begins.
- A module may read parameters of another one (tied weights). A torch function mode observes this
  until the first window ends; from then on the reading module waits for them, too.
- Parameters that no module was seen to read are awaited when the whole model is called. In
  evaluation mode this holds for all parameters.
- A compiled module counts as one module, without its submodules.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from gradsum.worker.compat.modules import (
    PARAMETER_DICT,
    get_parameter_dict,
    is_compiled,
    register_load_pre_hook,
)
from gradsum.worker.data_parallel.optimizer.pending_parameters import uses_values
from gradsum.worker.tensors.nested import list_tensors

log = logging.getLogger(__name__)

ModuleCallback = Callable[[torch.nn.Module], None]
ApplySteps = Callable[[Iterable[torch.Tensor]], None]


class ForwardOrder:
    """Records the order in which the forward pass uses parameters, with one-shot module hooks."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._positions: dict[int, int] = {}
        self._hooks: dict[int, Any] = {}
        for module in model.modules():
            if any(True for _ in module.parameters(recurse=False)):
                first = First(weakref.ref(self))
                self._hooks[id(module)] = module.register_forward_pre_hook(first)

    def on_first_call(self, module: torch.nn.Module) -> None:
        """Append the module's parameters to the forward order, and remove its hook."""
        self._called(module, ())

    def apply_all(self) -> None:
        """Apply all delayed parameter updates. There are none without ``cross_barrier``."""

    def _called(self, module: torch.nn.Module, _inputs: object) -> None:  # named in old pickles
        hook = self._hooks.pop(id(module), None)
        if hook is not None:
            hook.remove()
        for parameter in module.parameters(recurse=False):
            self._positions.setdefault(id(parameter), len(self._positions))

    def end(self) -> None:
        """Stop recording the forward order, and remove the remaining hooks."""
        for hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()

    def position(self, parameter: torch.Tensor) -> int | None:
        """Return the parameter's index in forward order, or None if it was not used."""
        return self._positions.get(id(parameter))


class Readers(ForwardOrder):
    """Applies the updates delayed by ``cross_barrier`` just before modules read the parameters.

    Args:
        model: The model whose modules are hooked.
        apply_for: Applies the delayed updates of the given parameters.
        apply_all: Applies all delayed updates.
    """

    def __init__(
        self, model: torch.nn.Module, apply_for: ApplySteps, apply_all: Callable[[], None]
    ) -> None:
        super().__init__(model)
        self._apply_for = apply_for
        self._apply_all = apply_all
        self._modules = list(_readers(model))
        self._own = {id(module): own for module, own in self._modules}
        self._foreign: dict[int, dict[int, torch.Tensor]] = {}
        self._used: set[int] = set()
        self._entries: set[int] = {id(model)}
        self._modes: set[bool] = set()  # ``training`` in the recorded passes with gradients
        self._unread: list[torch.Tensor] = []
        self._call_stack: list[torch.nn.Module] = []
        self._observer: _ReadObserver | None = None
        self._compiled = any(is_compiled(module) for module in model.modules())
        self._exit_hooks: list[Any] = []
        self.on_enter: ModuleCallback = torch.compiler.disable(self._on_enter)
        self.on_exit: ModuleCallback = torch.compiler.disable(self._on_exit)
        self._watch(model)

    def _watch(self, model: torch.nn.Module) -> None:
        reference = weakref.ref(self)
        for module, _ in self._modules:
            module.register_forward_pre_hook(Entrance(reference), prepend=True)
            on_exit = Exit(reference)
            self._exit_hooks.append(module.register_forward_hook(on_exit, always_call=True))
        for module in model.modules():
            module.register_state_dict_pre_hook(Settled(reference))
            register_load_pre_hook(module, Settled(reference))
            kept = module.__dict__
            if PARAMETER_DICT in kept:  # move last: pickling the hooks applies pending updates
                kept[PARAMETER_DICT] = kept.pop(PARAMETER_DICT)

    # -- a forward pass ----------------------------------------------------------------------

    def _on_enter(self, module: torch.nn.Module) -> None:
        """Apply the delayed updates of the parameters that ``module`` is about to read."""
        if self._exit_hooks:
            self._record_call(module)
        if id(module) in self._entries:
            if not module.training:
                self._apply_all()
            self._apply_for(self._unread)
        self._apply_for(self._own[id(module)]())
        foreign = self._foreign.get(id(module))
        if foreign:
            self._apply_for(foreign.values())

    def apply_all(self) -> None:
        self._apply_all()

    # -- recording ---------------------------------------------------------------------------

    def _record_call(self, module: torch.nn.Module) -> None:
        self._used.update(id(parameter) for parameter in self._own[id(module)]())
        if not self._call_stack:
            self._entries.add(id(module))
            if torch.is_grad_enabled():
                self._modes.add(module.training)
            if not self._compiled:
                self._observer = _ReadObserver(self._on_read)
                self._observer.__enter__()  # type: ignore[no-untyped-call]
        self._call_stack.append(module)

    def _on_exit(self, module: torch.nn.Module) -> None:
        """Pop ``module`` from the call stack after its forward pass returns or raises."""
        while self._call_stack and self._call_stack.pop() is not module:
            pass  # modules whose end was not observed
        if not self._call_stack and self._observer is not None:
            self._observer.__exit__(None, None, None)  # type: ignore[no-untyped-call]
            self._observer = None

    def _on_read(self, parameter: torch.Tensor) -> None:
        """Record that the innermost running module reads ``parameter``."""
        reader = self._call_stack[-1]
        self._used.add(id(parameter))
        if all(parameter is not own for own in self._own[id(reader)]()):
            self._foreign.setdefault(id(reader), {})[id(parameter)] = parameter

    def end(self) -> None:
        """Stop recording which modules read which parameters.

        Parameters that no module read get their delayed updates when the whole model is called.
        """
        super().end()
        if self._modes == {False}:
            log.warning(
                "cross_barrier=True overlaps nothing, because the model is trained in evaluation "
                "mode, where a forward pass waits for all sums; call model.train(), which "
                "from_pretrained() does not do"
            )
        self._modes.clear()
        for hook in self._exit_hooks:
            hook.remove()
        self._exit_hooks.clear()
        self._call_stack.clear()
        every = (parameter for _, own in self._modules for parameter in own())
        self._unread = [parameter for parameter in every if id(parameter) not in self._used]


class _Hook[R: ForwardOrder]:
    """A module hook with a weak reference to the ForwardOrder that installed it.

    In copies and pickles of the model it becomes a no-op from the standard library, so that they
    load without gradsum. Older pickles refer to the subclasses by name.
    """

    __slots__ = ("_readers",)

    def __init__(self, readers: weakref.ref[R] | None = None) -> None:
        self._readers = readers

    def __reduce__(self) -> tuple[Any, ...]:
        readers = self.alive()
        if readers is not None:
            readers.apply_all()
        return getattr, (contextlib.nullcontext(), "__exit__")

    def alive(self) -> R | None:
        """Return the hook's owner, or None if its optimizer has been garbage collected."""
        return None if self._readers is None else self._readers()


class First(_Hook[ForwardOrder]):
    """A forward pre-hook that records a module's position in the forward order."""

    __slots__ = ()

    def __call__(self, module: torch.nn.Module, _inputs: object) -> None:
        order = self.alive()
        if order is not None:
            order.on_first_call(module)


class Entrance(_Hook[Readers]):
    """A forward pre-hook that applies the delayed parameter updates that a module needs."""

    __slots__ = ()

    def __call__(self, module: torch.nn.Module, _inputs: object) -> None:
        readers = self.alive()
        if readers is not None:
            readers.on_enter(module)


class Exit(_Hook[Readers]):
    """A forward hook that tracks the module call stack until the first step."""

    __slots__ = ()

    def __call__(self, module: torch.nn.Module, _inputs: object, _outputs: object) -> None:
        readers = self.alive()
        if readers is not None:
            readers.on_exit(module)


class Settled(_Hook[Readers]):
    """A hook that applies delayed updates before ``state_dict()`` and ``load_state_dict()``."""

    __slots__ = ()

    def __call__(self, *_args: object) -> None:
        readers = self.alive()
        if readers is not None:
            readers.apply_all()


class _ReadObserver(TorchFunctionMode):
    """Calls ``on_read`` for every parameter whose values a torch function reads."""

    def __init__(self, on_read: Callable[[torch.Tensor], None]) -> None:
        super().__init__()
        self._on_read = on_read

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = kwargs or {}
        if uses_values(func):
            for tensor in list_tensors((args, given)):
                if isinstance(tensor, torch.nn.Parameter):
                    self._on_read(tensor)
        return func(*args, **given)


def _own(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Return a module's direct parameters, including its ParameterLists and ParameterDicts."""
    held = [p for p in get_parameter_dict(module).values() if p is not None]
    for child in module.children():
        if isinstance(child, torch.nn.ParameterList | torch.nn.ParameterDict):
            held += child.parameters()
    return held


def _readers(
    module: torch.nn.Module, seen: set[int] | None = None
) -> Iterator[tuple[torch.nn.Module, Callable[[], list[torch.nn.Parameter]]]]:
    """Yield each module with a function that lists its parameters. Compiled modules are leaves."""
    seen = set() if seen is None else seen
    if id(module) in seen:
        return
    seen.add(id(module))
    if is_compiled(module):
        yield module, lambda: list(module.parameters())
        return
    yield module, lambda: _own(module)
    for child in module.children():
        yield from _readers(child, seen)
