"""Runs parts of the example through the first pipeline, to see how its loss treats samples."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from gradsum.errors import GradsumError
from gradsum.worker.compat.tensors import tree_leaves
from gradsum.worker.model_parallel.pipeline.chain import Batch
from gradsum.worker.model_parallel.pipeline.counts import CountWatcher, Site
from gradsum.worker.model_parallel.pipeline.normalization import Term, find_terms
from gradsum.worker.model_parallel.pipeline.schedule import StageLoop
from gradsum.worker.model_parallel.pipeline.stage import Stage
from gradsum.worker.tensors.random_state import RandomState

_GRADIENT_ELEMENTS: Final = 1 << 20


class Observation(NamedTuple):
    """What the last stage has seen of one forward pass.

    Attributes:
        failure: The exception that a stage has raised, or an empty string.
        loss: The loss, or None if there is none.
        gradient: A part of the loss's gradient, flattened.
        terms: The summands of the loss.
        calls: The target and the options of each classification loss.
        tolerance: The relative precision of the loss.
        is_random: Whether a stage has drawn random numbers, despite eval mode.
        masks: Whether the loss seems to count or select terms by a mask.
        watcher: It holds the counts of the pass.
        repeat: Runs the last stage again, with some counts multiplied by the given factors.
    """

    failure: str = ""
    loss: float | None = None
    gradient: Tensor | None = None
    terms: tuple[Term, ...] = ()
    calls: tuple[tuple[Tensor, dict[str, Any]], ...] = ()
    tolerance: float = 0.0
    is_random: bool = False
    masks: bool = False
    watcher: CountWatcher = CountWatcher()
    repeat: Callable[[Mapping[Site, float]], Observation] = lambda _: Observation()


class _LossObserver(TorchFunctionMode):
    """Records the arguments of classification losses, and whether low precision is used."""

    def __init__(self) -> None:
        self.calls: list[tuple[Tensor, dict[str, Any]]] = []
        self.tolerance = 1e-5
        self.may_underflow = False  # without the loss scale
        self.masks = False
        self._counts: dict[int, Tensor] = {}  # scalars that may count the elements of a mask

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (F.cross_entropy, F.nll_loss):
            self.calls.append((args[1], kwargs))
        result = func(*args, **(kwargs or {}))
        self.masks |= (kwargs or {}).get("ignore_index", -100) != -100
        self.masks |= self._follow_mask(getattr(func, "__name__", ""), args, result)
        if isinstance(result, Tensor) and result.is_floating_point():
            self.may_underflow |= result.dtype == torch.float16
            if result.element_size() < 4:
                self.tolerance = 5e-2
            elif not result.is_cpu:  # TF32
                self.tolerance = max(self.tolerance, 5e-3)
        return result

    def _follow_mask(self, name: str, args: Any, result: Any) -> bool:
        """Return whether a call divides by a count, reads one, or selects terms by a mask."""
        counted = [id(each) in self._counts for each in args]
        if not isinstance(result, Tensor):
            return any(counted) and name in ("item", "__int__", "__float__")
        if name in ("__getitem__", "masked_select") and result.requires_grad:
            return any(getattr(i, "dtype", None) == torch.bool for i in tree_leaves(args[1:]))
        is_number = not (result.dim() or result.requires_grad or result.dtype == torch.bool)
        if is_number and (any(counted) or name in ("sum", "count_nonzero")):
            self._counts[id(result)] = result
        if name in ("reciprocal", "__rdiv__", "__rtruediv__"):
            return any(counted)
        return "div" in name and any(counted[1:])


def observe_loss(loop: StageLoop, batch: Batch) -> Observation:
    """Run a batch in eval mode, without changing the model. Only the last stage sees the loss.

    The model may reject the batch, which is a part of the example that the script never passed.
    """
    stage, group, what = loop.stage, loop.group, "probing the loss"
    inputs, failure, is_random, observation = None, "", False, None
    if group.index:
        inputs, (failure, is_random) = group.recv(group.ranks[group.index - 1], loop.device, what)
    outputs: Any = ()
    try:
        if not failure:
            with eval_mode(stage.model), stage.info.isolate(loop.device), torch.no_grad():
                before = RandomState(loop.device)
                if loop.is_last:
                    observation = _observe_last_stage(loop, batch, inputs, {})
                else:
                    outputs = stage.forward(batch, inputs)
                is_random |= before.has_changed()
    except GradsumError:
        raise
    except Exception as error:
        failure = f"{type(error).__name__}: {error}"
    if not loop.is_last:
        group.send(outputs, group.ranks[group.index + 1], what, (failure, is_random))
    return (observation or Observation())._replace(failure=failure, is_random=is_random)


def _repeat_last_stage(
    loop: StageLoop, batch: Batch, inputs: Any, changes: Mapping[Site, float]
) -> Observation:
    stage = loop.stage
    try:
        with eval_mode(stage.model), stage.info.isolate(loop.device), torch.no_grad():
            return _observe_last_stage(loop, batch, inputs, changes)
    except Exception as error:  # a false count may no longer match a shape
        return Observation(failure=repr(error))


def _observe_last_stage(
    loop: StageLoop, batch: Batch, inputs: Any, changes: Mapping[Site, float]
) -> Observation:
    observation = None
    with contextlib.suppress(torch.OutOfMemoryError):
        observation = _run_last_stage(loop, batch, inputs, changes, needs_grad=True)
    if observation is None:  # the batch may be larger than a planned micro-batch
        observation = _run_last_stage(loop, batch, inputs, changes, needs_grad=False)
    return observation._replace(repeat=functools.partial(_repeat_last_stage, loop, batch, inputs))


def _run_last_stage(
    loop: StageLoop, batch: Batch, inputs: Any, changes: Mapping[Site, float], *, needs_grad: bool
) -> Observation:
    stage, gradient = loop.stage, None
    chosen = _choose_parameters(stage)
    for parameter in stage.model.parameters():  # these are the stand-ins of `isolate`
        parameter.requires_grad_(parameter in chosen)
    watcher = CountWatcher(changes=changes)
    inputs = inputs and [tensor.clone() for tensor in inputs]  # a block may modify them
    with torch.set_grad_enabled(needs_grad), _LossObserver() as observer:
        result: Any = stage.forward(batch, inputs, watcher=watcher)
    if (loss := result.loss) is None:
        return Observation()
    terms = tuple(find_terms(loss))
    with contextlib.suppress(RuntimeError, ValueError), loop.disable_autocast():  # it is optional
        grads = torch.autograd.grad(loss, list(chosen), materialize_grads=True)
        gradient = torch.cat([grad.to_dense().flatten().float().cpu() for grad in grads])
    calls, gradient = tuple(observer.calls), None if observer.may_underflow else gradient
    return Observation(
        "",
        float(loss.detach()),
        gradient,
        terms,
        calls,
        observer.tolerance,
        masks=observer.masks,
        watcher=watcher,
    )


def _choose_parameters(stage: Stage) -> dict[Tensor, str]:
    """Return a few small parameters near the loss, whose gradients are cheap to compute."""
    floats = [(n, p) for n, p in stage.named_parameters() if p.is_floating_point()]
    own = [(min(stage.info.tensors[n]), n, p) for n, p in floats]
    own = [entry for entry in own if entry[0] >= stage.start]
    first = min(max((position for position, *_ in own), default=0), stage.info.num_blocks - 1)
    chosen: dict[Tensor, str] = {}
    budget = _GRADIENT_ELEMENTS
    for position, name, parameter in sorted(own, key=lambda entry: entry[2].numel()):
        if position >= first and (parameter.numel() <= budget or not chosen):
            chosen[parameter], budget = name, budget - parameter.numel()
    return chosen


@contextlib.contextmanager
def eval_mode(model: nn.Module) -> Iterator[None]:
    """Put a model in eval mode, and then restore the mode of each module."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        for module, training in modes:  # parents first, since train() also sets the children
            if module.training != training:
                module.train(training)
