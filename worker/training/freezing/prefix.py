"""Freezes the first blocks of a model with its stem, and keeps them in eval mode."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial
from typing import TypeVar

from torch.nn import Module, Parameter

from gradsum.errors import UsageError
from gradsum.worker.training.blocks import find_blocks

_Part = TypeVar("_Part", Module, Parameter)


class Prefix:
    """The frozen part of a model. Anything that it shares with a later part keeps training.

    Attributes:
        length: The number of frozen blocks.
        limit: The largest length that leaves the model's head trainable.
        parameters: The parameters that this object has frozen.
        version: The number of changes to ``parameters``.
    """

    def __init__(self, model: Module, path: str | None) -> None:
        self.model = model
        self.path, container = find_blocks(model, path)
        self.blocks = list(container)
        self._paths = [
            f"{name}.{key}.".lstrip(".")
            for name in self.path.split(",")
            for key in model.get_submodule(name)._modules
        ]
        self.length = self.version = 0
        self.parameters: set[Parameter] = set()
        self._modules: set[Module] = set()
        named = model.named_parameters(remove_duplicate=False)
        trainable = [self._find_block(name) for name, each in named if each.requires_grad]
        if all(index is None for index in trainable):
            raise UsageError(
                f"the blocks of {type(model).__name__} have no trainable parameters",
                hint="select other blocks with blocks=, or use gradsum.FeatureCache alone",
            )
        self.limit = len(self.blocks) if trainable[-1] is None else trainable[-1]

    def list_outside(self) -> list[str]:
        """Return the names of the modules and parameters outside of the blocks."""
        named = [*self.model.named_modules(), *self.model.named_parameters()]
        return [name for name, _ in named if self._find_block(name) is None]

    def resize(self, length: int, stem: Collection[str]) -> None:
        """Freeze the first ``length`` blocks, and with them the parts named in ``stem``.

        A smaller length than before, as from an older checkpoint, unfreezes the difference.
        """
        model, self.length, stem = self.model, length, set(stem if length else ())
        selected = self._select(model.named_parameters(remove_duplicate=False), stem)
        parameters = {each for each in selected if each.requires_grad or each in self.parameters}
        for parameter in parameters | self.parameters:
            parameter.requires_grad_(parameter not in parameters)
            parameter.grad = None  # optimizers apply weight decay and momentum to a zero gradient
        modules = self._select(model.named_modules(remove_duplicate=False), stem)
        modules = {m for m in modules if not any(p.requires_grad for p in m.parameters(False))}
        for module in self._modules - modules:
            vars(module).pop("train", None)
            module.training = model.training
        for module in modules:
            vars(module).update(train=partial(_train_frozen, module), training=False)
        self.version += parameters != self.parameters
        self.parameters, self._modules = parameters, modules
        if length:
            _remove_input_gradients(model)

    def _find_block(self, name: str) -> int | None:
        return next((i for i, path in enumerate(self._paths) if f"{name}.".startswith(path)), None)

    def _select(self, named: Iterable[tuple[str, _Part]], stem: Collection[str]) -> set[_Part]:
        """Return the parts that have all of their names in the prefix."""
        paths, parts = tuple(self._paths[: self.length]), dict(named)
        later = {p for n, p in parts.items() if n not in stem and not f"{n}.".startswith(paths)}
        return set(parts.values()) - later


def _train_frozen(module: Module, mode: bool = True) -> Module:
    type(module).train(module, mode)  # a child may be shared with an active block
    module.training = False
    return module


def _remove_input_gradients(model: Module) -> None:
    """Undo Hugging Face's ``enable_input_require_grads``, which prolongs the backward pass."""
    for module in model.modules():
        hooks = module._forward_hooks
        for key, hook in list(hooks.items()):
            if getattr(hook, "__name__", "").startswith("make_inputs_require_grad"):
                del hooks[key]
