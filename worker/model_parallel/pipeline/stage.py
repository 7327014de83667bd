"""The part of a model that one rank of a pipeline holds and runs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from gradsum.errors import UsageError
from gradsum.worker.compat.autograd import call_after_backward
from gradsum.worker.compat.modules import get_forward_pre_hooks
from gradsum.worker.model_parallel.pipeline.analysis import ModelInfo, resolve_device
from gradsum.worker.model_parallel.pipeline.chain import (
    Batch,
    Chain,
    LossFn,
    Replacement,
    StageOutput,
    refuse_foreign_block,
    replace_items,
)
from gradsum.worker.model_parallel.pipeline.counts import CountWatcher
from gradsum.worker.model_parallel.pipeline.dataflow import Dataflow
from gradsum.worker.model_parallel.pipeline.placeholders import (
    iter_tensors,
    keep_placeholders_empty,
)
from gradsum.worker.model_parallel.pipeline.segment import Segment
from gradsum.worker.tensors.foreign import is_foreign, make_foreign, set_data

_FOREIGN = "_gradsum_foreign"


class Stage:
    """Cuts a model in place to the blocks ``[start, stop)``, and runs them.

    The stage's tensors move to ``device``, and all others become placeholders. Modules, tensor
    objects, names, ties and ``requires_grad`` are preserved. Meta tensors stay on the meta device,
    to be loaded before the first forward pass.

    Args:
        tensors: when a model is cut again, the values of the tensors that its previous stage did
            not hold, by name. That stage becomes unusable.
    """

    def __init__(
        self,
        model: Module,
        info: ModelInfo,
        start: int,
        stop: int,
        loss_fn: LossFn | None = None,
        device: torch.device | str | None = None,
        tensors: Mapping[str, Tensor] | None = None,
    ) -> None:
        if not 0 <= start < stop <= info.num_blocks:
            raise UsageError(
                f"a stage cannot have the blocks [{start}, {stop}) of {info.num_blocks}",
                hint="give each stage at least one block",
            )
        self.model, self.info, self.start, self.stop = model, info, start, stop
        self.device = resolve_device(model, device)
        self._chain = Chain(model, info.path, loss_fn)
        self._own = {name: self._chain.slots[name] for name in info.names_of(start, stop)}
        self._foreign = self._chain.slots.keys() - self._own.keys()
        self._segments: dict[Any, Segment] = {}
        self._place_tensors(tensors or {})
        vars(model)[_FOREIGN] = self._foreign
        keep_placeholders_empty(model)
        for block in self._chain.blocks:
            hooks = get_forward_pre_hooks(block)
            for key in [key for key, hook in hooks.items() if hook is refuse_foreign_block]:
                del hooks[key]
            if block not in self._chain.blocks[start:stop]:
                block.register_forward_pre_hook(refuse_foreign_block)

    def named_parameters(self) -> Iterator[tuple[str, Parameter]]:
        """Yield the stage's parameters. A tied one has the same name on every stage."""
        return ((name, p) for name, p in self.model.named_parameters() if name in self._own)

    def named_buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the stage's buffers."""
        return ((name, b) for name, b in self.model.named_buffers() if name in self._own)

    def forward(
        self,
        batch: Batch,
        inputs: Sequence[Tensor] | None = None,
        weights: Mapping[str, Tensor] | None = None,
        watcher: CountWatcher | None = None,
    ) -> tuple[Tensor, ...] | StageOutput:
        """Return the inputs of the next stage, or a StageOutput on the last stage.

        Args:
            batch: the same batch on all stages.
            inputs: what the previous stage returned.
            weights: tensors to use in place of the named parameters, also when activation
                checkpointing recomputes this pass.
            watcher: sees the code before and after the blocks.
        """
        if vars(self.model)[_FOREIGN] is not self._foreign:
            raise UsageError("the model has been cut again", hint="use its latest stage")
        batch = batch.to(self.device)
        segment = self._find_segment(batch)
        if not weights:
            return segment.run(batch, lambda: inputs or (), watcher)
        new = {id(self._own[name].tensor): weight for name, weight in weights.items()}
        replacements = [
            (s.tensors, s.key, new[id(s.tensor)]) for s in self._own.values() if id(s.tensor) in new
        ]
        with replace_items(replacements):
            result = segment.run(batch, lambda: inputs or (), watcher)
        _replace_during_backward(result, replacements)
        return result

    def _find_segment(self, batch: Batch) -> Segment:
        """Return the segment for a batch, checking the model again if its options are new."""
        chain, flows = self._chain, self.info.dataflows
        options = chain.read_options(batch, self.device)
        if options not in self._segments:
            for name, slot in self._own.items():
                if slot.tensor.is_meta:
                    raise UsageError(
                        f"{name!r} is on the meta device", tensor=name, hint="pass pretrained="
                    )
            if options not in flows:
                flows[options] = Dataflow(chain, batch, self.device)
            with torch.inference_mode(False):
                self._segments[options] = flows[options].make_segment(
                    chain, self.start, self.stop, self.device, self.info.tensors
                )
        return self._segments[options]

    def _place_tensors(self, values: Mapping[str, Tensor]) -> None:
        slots = self._chain.slots
        given = {slots[name].tensor: value for name, value in values.items() if name in self._own}
        missing = vars(self.model).get(_FOREIGN, ())
        for name, slot in self._own.items():
            value = given.get(slot.tensor, None if name in missing else slot.tensor)
            if value is None or value.shape != slot.tensor.shape:
                raise UsageError(
                    f"the new stage needs {name!r} with shape {list(slot.tensor.shape)}",
                    tensor=name,
                    hint="pass the value from a rank that holds it",
                )
            if is_foreign(value):
                raise UsageError(
                    f"this stage needs {name!r}, but the model was loaded from the state dict of "
                    "a stage without it",
                    tensor=name,
                    hint="load each rank's own file and pass the stages= and cut= of the run that "
                    "saved it, or use gradsum.save_checkpoint(), which allows any cut",
                )
        for tensor, name in {slots[n].tensor: n for n in sorted(self._foreign)}.items():
            make_foreign(tensor, tensor.device if tensor.is_meta else self.device, name)
        for tensor in {slot.tensor for slot in self._own.values()}:
            if tensor in given:
                set_data(tensor, given[tensor].detach().to(self.device, tensor.dtype, copy=True))
            elif not tensor.is_meta and tensor.device != self.device:
                set_data(tensor, tensor.detach().to(self.device))


def is_cut(model: Module) -> bool:
    """Return whether ``model`` has been cut to a stage."""
    return _FOREIGN in vars(model)


def _replace_during_backward(outputs: Any, replacements: list[Replacement]) -> None:
    """Apply ``replacements`` from the moment a backward pass reaches ``outputs`` until it ends."""
    stack = contextlib.ExitStack()

    def enter(_: Tensor) -> None:
        stack.enter_context(replace_items(replacements))
        call_after_backward(stack.close)

    for tensor in iter_tensors(outputs):
        if tensor.grad_fn is not None:
            tensor.register_hook(enter)
