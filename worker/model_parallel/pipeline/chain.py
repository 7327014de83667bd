"""Runs a model's own ``forward`` while intercepting the calls of its blocks.

A *position* is a part of the forward pass: -1 before the blocks, a block's index for that block and
any code since the previous one, and the number of blocks for the rest, including the loss.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, NoReturn, cast

import torch
from torch import Tensor
from torch.nn import Module

from gradsum.errors import UsageError
from gradsum.worker.compat import patches
from gradsum.worker.compat.huggingface import IS_INITIALIZED
from gradsum.worker.compat.modules import (
    calls_only_forward,
    get_buffer_dict,
    get_child_dict,
    get_compiled_call,
    get_parameter_dict,
    get_plain_call,
    is_compiled,
)
from gradsum.worker.compat.tensors import tree_flatten, tree_map_only
from gradsum.worker.model_parallel.blocks import find_blocks
from gradsum.worker.tensors.stream_copies import upload_overlapped

type LossFn = Callable[..., Tensor]
type Replacement = tuple[dict[str, Any], str, Any]

_FLAG_TYPES: Final = frozenset((bool, int, float))
_MISSING: Final = object()
_get_block_call: Final = functools.cache(patches.BLOCK_CALL.require_name)
_is_running: Final = ContextVar("is_running", default=False)


class Batch(NamedTuple):
    """The arguments of one forward pass.

    With a loss function, the last of two or more positional arguments is the target, and the loss
    is ``loss_fn(output, target)``. Without a target it is ``loss_fn(output)``.
    """

    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def to(self, device: torch.device) -> Batch:
        """Return the batch with its tensors on ``device``, without waiting for the device."""

        def move(value: Any) -> Any:  # pytrees are slow, and most arguments are tensors
            if isinstance(value, Tensor):
                return upload_overlapped(value, device)
            return tree_map_only(Tensor, move, value)

        return Batch(tuple(map(move, self.args)), {k: move(v) for k, v in self.kwargs.items()})


class StageOutput(NamedTuple):
    """The loss, or None if the batch has no labels, and the return value of the model."""

    loss: Tensor | None
    output: Any


class StopForward(Exception):
    """Ends a forward pass early."""


class Slot(NamedTuple):
    """The attribute of a module that holds a parameter or buffer."""

    tensors: dict[str, Any]
    key: str
    is_parameter: bool

    @property
    def tensor(self) -> Tensor:
        tensor: Tensor = self.tensors[self.key]
        return tensor


def swap_items(replacements: Iterable[Replacement]) -> list[Replacement]:
    """Set ``mapping[key] = value`` for each replacement, and return those that undo this."""
    previous = []
    for mapping, key, value in replacements:
        previous.append((mapping, key, mapping.get(key, _MISSING)))
        if value is _MISSING:
            mapping.pop(key, None)
        else:
            mapping[key] = value
    return previous[::-1]


@contextlib.contextmanager
def replace_items(replacements: Iterable[Replacement]) -> Iterator[None]:
    """Temporarily set ``mapping[key] = value`` for each (mapping, key, value)."""
    previous = swap_items(list(replacements))
    try:
        yield
    finally:
        swap_items(previous)


@contextlib.contextmanager
def allow_foreign_blocks() -> Iterator[None]:
    """Allow calls of foreign blocks, for callers that substitute their weights."""
    token = _is_running.set(True)
    try:
        yield
    finally:
        _is_running.reset(token)


def refuse_foreign_block(block: Module, args: Any) -> None:
    """Raise UsageError if a block would run on placeholders. This is a forward pre-hook."""
    if not _is_running.get():
        raise UsageError(
            f"a {type(block).__name__} that belongs to another pipeline stage was called",
            hint="use pipe.step() or pipe.evaluate(), or load gradsum.full_state_dict(model) into "
            "an uncut model; apply activation checkpointing to one block at a time",
        )


class Chain:
    """A model and its loss function, viewed as a chain of blocks.

    Attributes:
        slots: all parameters and buffers by name. A tied tensor appears under each of its names.
    """

    def __init__(self, model: Module, path: str | None, loss_fn: LossFn | None) -> None:
        self.model, self.loss_fn = model, loss_fn
        self.path, container = find_blocks(model, path)
        self.blocks: list[Module] = list(container)
        self.slots = {
            f"{prefix}.{key}".lstrip("."): Slot(tensors, key, tensors is get_parameter_dict(module))
            for prefix, module in model.named_modules(remove_duplicate=False)
            for tensors in (get_parameter_dict(module), get_buffer_dict(module))
            for key, tensor in tensors.items()
            if tensor is not None
        }
        self._names = {module: name for name, module in model.named_modules()}
        inner = {module for block in self.blocks for module in block.modules()}
        self._outer = [module for module in self._names if module not in inner]
        if is_compiled(model):
            raise UsageError(
                "a model compiled with torch.compile cannot be cut into stages",
                hint="call block.compile() on each block instead",
            )
        configs = (getattr(module, "config", None) for module in self._outer)
        self._configs = list({id(c): c for c in configs if hasattr(c, "__dict__")}.values())

    def describe(self, position: int) -> str:
        """Return the name of a position for error messages."""
        if 0 <= position < len(self.blocks):
            return f"block {self._names[self.blocks[position]]!r}"
        return f"the code {'before' if position < 0 else 'after'} the blocks"

    def list_slots(self, index: int) -> list[Slot]:
        """Return the slots of a block's parameters."""
        own = {id(get_parameter_dict(module)) for module in self.blocks[index].modules()}
        return [slot for slot in self.slots.values() if id(slot.tensors) in own]

    def read_options(self, batch: Batch, device: torch.device) -> tuple[Any, ...]:
        """Return a key for the settings that may change which code a forward pass runs.

        It covers the batch's structure and flags, the flags of the modules around the blocks and
        of their configurations (including training mode), and autocast.
        """
        arguments = [
            (key, bool(leaf) if isinstance(leaf, (int, float)) else type(leaf))
            for key, value in (*enumerate(batch.args), *batch.kwargs.items())
            for leaf in ((value,) if isinstance(value, Tensor) else tree_flatten(value)[0])
        ]
        flags = [
            (index, key)
            for index, owner in enumerate((*self._outer, *self._configs))
            for key, value in vars(owner).items()
            if type(value) in _FLAG_TYPES and value and key != IS_INITIALIZED
        ]
        autocast = torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type)
        return frozenset(arguments), frozenset(flags), autocast

    def run(
        self, batch: Batch, on_block: Callable[..., Any], first: int | None = None
    ) -> StageOutput | None:
        """Run the model with ``on_block(index, call, args, kwargs)`` in place of each block.

        ``call`` runs the block with its hooks. Return None if ``on_block`` raises StopForward.
        Blocks before ``first`` may be left out, so ``on_block`` must ignore that one's arguments.
        """
        if first is not None and self._is_plain_sequence(batch):
            return self._run_sequence(batch, on_block, first)
        index, is_inside = 0, False

        def intercept(block: Module, call: Any, /, *args: Any, **kwargs: Any) -> Any:
            nonlocal index, is_inside
            if is_inside:
                return call(*args, **kwargs)
            if index == len(self.blocks) or block is not self.blocks[index]:
                self._refuse_order(f"{self._names[block]!r} ran in place of {self.describe(index)}")
            index, is_inside = index + 1, True
            try:
                return on_block(index - 1, call, args, kwargs)
            finally:
                is_inside = False

        # Module.__call__ prefers this attribute. Unlike `forward`, it encloses the block's hooks.
        replacements: list[Replacement] = [
            (
                vars(block),
                _get_block_call(),
                functools.partial(
                    intercept, block, get_compiled_call(block) or get_plain_call(block)
                ),
            )
            for block in self.blocks
        ]
        replacements += [
            (vars(c), "use_cache", False) for c in self._configs if vars(c).get("use_cache")
        ]
        with replace_items(replacements), allow_foreign_blocks():
            try:
                result = self._call_model(batch)
            except StopForward:
                return None
        if index < len(self.blocks):
            self._refuse_order(f"{self.describe(index)} was not called")
        return result

    def _is_plain_sequence(self, batch: Batch) -> bool:
        """Return whether calling the model would run nothing but its blocks, in order."""
        model = self.model
        return (
            type(model) is torch.nn.Sequential
            and len(batch.args) == 2
            and self.loss_fn is not None
            and not (batch.kwargs or self._configs or "forward" in vars(model))
            and calls_only_forward(model)
            and list(get_child_dict(model).values()) == self.blocks
        )

    def _run_sequence(
        self, batch: Batch, on_block: Callable[..., Any], first: int
    ) -> StageOutput | None:
        (value, target), token = batch.args, _is_running.set(True)
        try:
            for index in range(first, len(self.blocks)):
                value = on_block(index, self.blocks[index], (value,), {})
            return StageOutput(cast("LossFn", self.loss_fn)(value, target), value)
        except StopForward:
            return None
        finally:
            _is_running.reset(token)

    def _call_model(self, batch: Batch) -> StageOutput:
        args, kwargs = batch
        for key in ("past_key_values", "cache"):
            if self._configs and kwargs.get(key) is not None:
                raise UsageError(
                    f"a pipeline does not support a key-value cache ({key}=)",
                    hint="pass whole sequences",
                )
        if kwargs.get("use_cache"):
            kwargs = {**kwargs, "use_cache": False}
        if self.loss_fn is not None:
            count = max(1, len(args) - 1)
            output = self.model(*args[:count], **kwargs)
            return StageOutput(self.loss_fn(output, *args[count:]), output)
        output = self.model(*args, **kwargs)
        return StageOutput(_find_loss(output), output)

    def _refuse_order(self, problem: str) -> NoReturn:
        raise UsageError(
            f"the model cannot be cut into stages: {problem}",
            hint="each block must run once, in order: turn off LayerDrop, or choose other blocks=",
        )


def _find_loss(output: Any) -> Tensor | None:
    """Return the output's ``loss``, or else the first scalar tensor in it."""
    loss: Tensor | None
    loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    if loss is not None:
        return cast("Tensor | None", loss)
    items = output if isinstance(output, (tuple, list)) else [output]
    return next((item for item in items if isinstance(item, Tensor) and not item.dim()), None)
