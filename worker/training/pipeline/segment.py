"""Runs a range of a model's blocks, skipping the computation before and after it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import TreeSpec, tree_flatten, tree_unflatten

from gradsum.errors import UsageError
from gradsum.worker.training.pipeline.chain import (
    Batch,
    Chain,
    Replacement,
    StageOutput,
    StopForward,
    replace_items,
)
from gradsum.worker.training.pipeline.placeholders import (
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
        rest = iter(tensors)
        return tree_unflatten([next(rest) if spec else None for spec in self.specs], self.tree)

    def unpack(self, output: Any, block: str) -> tuple[Tensor, ...]:
        """Return the tensors of a block's return value."""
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
    ) -> None:
        self._chain, self._start, self._stop, self._device = chain, start, stop, device
        self._layouts = layouts
        self._shapes: dict[Any, list[TensorSpec]] = {}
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
        self, batch: Batch, receive: Callable[[], Sequence[Tensor]]
    ) -> tuple[Tensor, ...] | StageOutput:
        """Run the segment, calling ``receive`` for the output of the block before it."""
        chain, outputs = self._chain, list[Tensor]()
        needs_grad = torch.is_grad_enabled()

        def on_block(index: int, call: Any, args: Any, kwargs: Any) -> Any:
            layout = self._layouts[index]
            if index < self._start - 1:
                return self._pack_absent(index, self._infer_output(index, args, kwargs))
            if index == self._start - 1:
                _check_differentiable(needs_grad)
                prefix.close()
                # The next block may modify its input in place, which a leaf does not allow.
                return layout.pack([t.clone() if t.requires_grad else t for t in receive()])
            if index == self._stop:
                raise StopForward
            _check_present((args, kwargs), chain.describe(index))
            output = call(*args, **kwargs)
            _check_present(output, chain.describe(index))
            if index + 1 == self._stop < len(chain.blocks):
                _check_differentiable(needs_grad)
                outputs.extend(layout.unpack(output, chain.describe(index)))
                # Return instead of stopping, so that an enclosing checkpoint() completes.
                return self._pack_absent(index, outputs)
            return output

        with replace_items(self._foreign), contextlib.ExitStack() as prefix:
            prefix.enter_context(replace_items(self._tied))
            result = chain.run(batch, on_block)
        if result is None:
            return tuple(outputs)
        _check_present(result.loss, "the loss")
        _check_present(result.output, "the model's output")
        return result

    def _pack_absent(self, index: int, specs: Sequence[Tensor | TensorSpec]) -> Any:
        origin = self._chain.describe(index)
        return self._layouts[index].pack([AbsentTensor(s, self._device, origin) for s in specs])

    def _infer_output(self, index: int, args: Any, kwargs: Any) -> list[TensorSpec]:
        """Return the shapes that a skipped block would return, since the model may read them."""
        layout, inputs = self._layouts[index], iter_tensors((args, kwargs))
        specs = [spec for spec in layout.specs if spec]
        if type(self._chain.model).forward is torch.nn.Sequential.forward and not self._chain.path:
            return specs  # no code runs between the blocks
        if layout.keeps_shape:
            return [TensorSpec(next(inputs).shape, spec.dtype) for spec in specs]
        leaves = tree_flatten((args, kwargs))[0]
        key = index, *(t.shape for t in inputs), *(x for x in leaves if isinstance(x, int))
        if key not in self._shapes:
            if len(self._shapes) > 4096:
                self._shapes.clear()
            with torch.no_grad():
                output = self._chain.blocks[index].forward(*args, **kwargs)
            self._shapes[key] = [TensorSpec(t.shape, t.dtype) for t in iter_tensors(output)]
        return self._shapes[key]


def list_positions(start: int, stop: int, num_blocks: int) -> range:
    """Return the positions of the stage with the blocks ``[start, stop)``."""
    return range(start or -1, stop + (stop == num_blocks))


def _check_present(value: Any, user: str) -> None:
    for tensor in iter_tensors(value):
        if isinstance(tensor, AbsentTensor):
            refuse_bypass(user, tensor.origin)


def _check_differentiable(needs_grad: bool) -> None:
    """Refuse a boundary inside an autograd.Function, which disables forward-mode gradients too."""
    if needs_grad and not torch._C._is_fwd_grad_enabled():
        raise UsageError(
            "the model cannot be cut into stages: it calls its blocks inside reentrant activation "
            "checkpointing or another autograd.Function",
            hint="pass use_reentrant=False",
        )
