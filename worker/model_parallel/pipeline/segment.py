"""Runs a range of a model's blocks, skipping the computation before and after it."""

from __future__ import annotations

import functools
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gradsum.errors import UsageError
from gradsum.worker.compat.autograd import is_forward_ad_enabled
from gradsum.worker.compat.tensors import TreeSpec, tree_flatten, tree_unflatten
from gradsum.worker.model_parallel.pipeline.chain import (
    Batch,
    Chain,
    Replacement,
    StageOutput,
    StopForward,
    swap_items,
)
from gradsum.worker.model_parallel.pipeline.counts import CountWatcher
from gradsum.worker.model_parallel.pipeline.placeholders import (
    AbsentTensor,
    TensorSpec,
    iter_tensors,
    refuse_bypass,
)


class OutputLayout(NamedTuple):
    """The structure of a block's return value.

    Attributes:
        tree: its nesting.
        specs: each leaf in the traced batch, or None where the block returns None.
        keeps_shape: whether the i-th returned tensor has the shape of the i-th tensor argument.
    """

    tree: TreeSpec
    specs: list[TensorSpec | None]
    keeps_shape: bool

    def pack(self, tensors: Sequence[Tensor]) -> Any:
        """Return ``tensors`` in the structure that the block returns."""
        if self.tree.is_leaf():
            return tensors[0]
        rest = iter(tensors)
        return tree_unflatten([next(rest) if spec else None for spec in self.specs], self.tree)

    def unpack(self, output: Any, block: str) -> tuple[Tensor, ...]:
        """Return the tensors of a block's return value."""
        if isinstance(output, Tensor) and self.tree.is_leaf():
            return (output,)
        leaves, tree = tree_flatten(output)
        if tree != self.tree or [x is None for x in leaves] != [x is None for x in self.specs]:
            raise UsageError(
                f"the structure of the output of {block} has changed",
                hint="return the same number of tensors for every batch",
            )
        return tuple(leaf for leaf in leaves if leaf is not None)


class Segment:
    """The blocks ``[start, stop)``, plus the code before the first or after the last block.

    Args:
        layouts: the output layout of each block.
        positions: the positions that use each parameter and buffer.
        attributes: the module attributes in which a position leaves tensors behind.
        dropped: the keys of the model's outputs that do not reach the last stage.
    """

    def __init__(
        self,
        chain: Chain,
        start: int,
        stop: int,
        device: torch.device,
        layouts: list[OutputLayout],
        positions: Mapping[str, set[int]],
        attributes: list[tuple[dict[str, Any], str, TensorSpec, int]],
        dropped: Collection[Any],
    ) -> None:
        self._chain, self._start, self._stop, self._device = chain, start, stop, device
        self._layouts, self._dropped = layouts, dropped
        self._names = [chain.describe(index) for index in range(len(chain.blocks))]
        self._skipped: dict[Any, list[Tensor]] = {}
        self._is_sequential = type(chain.model) is torch.nn.Sequential and not chain.path
        own = list_positions(start, stop, len(chain.blocks))
        self._foreign: list[Replacement] = [
            (mapping, key, AbsentTensor(spec, device, f"{key!r} of {chain.describe(position)}"))
            for mapping, key, spec, position in attributes
            if position not in own
        ]
        self._tied: list[Replacement] = []  # absent only until the segment starts
        for name, slot in chain.slots.items():
            absent = slot.tensors, slot.key, AbsentTensor(slot.tensor, device, repr(name))
            if positions[name].isdisjoint(own):
                self._foreign.append(absent)
            elif slot.is_parameter and min(positions[name]) < own.start:
                self._tied.append(absent)

    def run(
        self,
        batch: Batch,
        receive: Callable[[], Sequence[Tensor]],
        watcher: CountWatcher | None = None,
    ) -> tuple[Tensor, ...] | StageOutput:
        """Run the segment, calling ``receive`` for the output of the block before it."""
        chain, outputs = self._chain, list[Tensor]()
        needs_grad = torch.is_grad_enabled()

        def on_block(index: int, call: Any, args: Any, kwargs: Any) -> Any:
            layout = self._layouts[index]
            if index < self._start - 1:
                return self._skip_block(index, args, kwargs)
            if index == self._start - 1:
                _check_differentiable(needs_grad)
                swap_items(tied)
                tied.clear()
                # The next block may modify its input in place, which a leaf does not allow.
                return layout.pack([t.clone() if t.requires_grad else t for t in receive()])
            if index == self._stop:
                raise StopForward
            name = self._names[index]
            _check_present((*args, *kwargs.values()), name)
            output = call(*args, **kwargs)
            _check_present((output,), name)
            if index + 1 == self._stop < len(chain.blocks):
                _check_differentiable(needs_grad)
                outputs.extend(layout.unpack(output, name))
                # Return instead of stopping, so that an enclosing checkpoint() completes.
                if self._is_sequential:
                    return self._skip_block(index, args, kwargs)
                return layout.pack(self._make_absent(index, outputs))
            return output

        foreign, tied = swap_items(self._foreign), swap_items(self._tied)
        try:
            first = max(self._start - 1, 0)
            if watcher is None:
                result = chain.run(batch, on_block, first)
            else:
                with watcher:
                    result = chain.run(batch, functools.partial(watcher.skip, on_block), first)
        finally:
            swap_items(tied + foreign)
        if result is None:
            return tuple(outputs)
        if self._dropped:
            result = result._replace(output=drop_outputs(result.output, self._dropped))
        _check_present((result.loss,), "the loss")
        _check_present((result.output,), "the model's output")
        return result

    def _make_absent(self, index: int, specs: Sequence[Tensor | TensorSpec]) -> list[Tensor]:
        origin = self._chain.describe(index)
        return [AbsentTensor(spec, self._device, origin) for spec in specs]

    def _skip_block(self, index: int, args: Any, kwargs: Any) -> Any:
        """Return absent outputs with the right shapes, since the model may read those."""
        layout, inputs = self._layouts[index], iter_tensors((*args, kwargs))
        specs = [spec for spec in layout.specs if spec]
        key: tuple[Any, ...]
        if self._is_sequential:  # no code runs between the blocks
            key = (index,)
        elif layout.keeps_shape:
            specs = [TensorSpec(next(inputs).shape, spec.dtype) for spec in specs]
            key = index, *specs
        else:
            leaves = tree_flatten((args, kwargs))[0]
            key = index, *(t.shape for t in inputs), *(x for x in leaves if isinstance(x, int))
        if key not in self._skipped:
            if len(self._skipped) > 16384:
                self._skipped.clear()
            if not self._is_sequential and not layout.keeps_shape:
                with torch.no_grad():
                    output = self._chain.blocks[index].forward(*args, **kwargs)
                specs = [TensorSpec(t.shape, t.dtype) for t in iter_tensors(output)]
            with torch.inference_mode(False):
                self._skipped[key] = self._make_absent(index, specs)
        return layout.pack(self._skipped[key])


def drop_outputs(output: Any, keys: Collection[Any]) -> Any:
    """Return a dict without ``keys``, or a tuple with None in their places."""
    if not keys:
        return output
    if isinstance(output, tuple):
        return tuple(None if index in keys else item for index, item in enumerate(output))
    kept = {key: value for key, value in output.items() if key not in keys}
    return type(output)(**kept) if isinstance(output, OrderedDict) else kept


def list_positions(start: int, stop: int, num_blocks: int) -> range:
    """Return the positions of the stage with the blocks ``[start, stop)``."""
    return range(start or -1, stop + (stop == num_blocks))


def _check_present(values: tuple[Any, ...], user: str) -> None:
    for value in values:
        if value is not None and type(value) is not Tensor:
            for tensor in iter_tensors(value):
                if isinstance(tensor, AbsentTensor):
                    refuse_bypass(user, tensor.origin)


def _check_differentiable(needs_grad: bool) -> None:
    """Refuse a boundary inside an autograd.Function, which disables forward-mode gradients too."""
    if needs_grad and not is_forward_ad_enabled():
        raise UsageError(
            "the model cannot be cut into stages: it calls its blocks inside reentrant activation "
            "checkpointing or another autograd.Function",
            hint="pass use_reentrant=False",
        )
