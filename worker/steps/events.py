"""Observes optimizer steps and GradScaler, and reports the steps to the trackers' listeners.

- A step is the outermost call of an optimizer's ``step()``. The calls that a subclass makes inside
  it belong to it. A proxy, such as accelerate's optimizer, steps when the optimizer behind it does.
- ``GradScaler.step()`` is a step even if it finds an overflow. That step is *skipped*.
- The loss scale and the skipped steps of a wrapper also apply to the optimizers inside it.
- The call by which torch.distributed.checkpoint creates optimizer state is not a step.
- The parameters of a step are those of the optimizer that require a gradient at that time.

torch has hooks for ``step()``. It has none for GradScaler, so its methods are wrapped.
"""

from __future__ import annotations

import functools
import itertools
import sys
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from gradsum.worker.compat import patches
from gradsum.worker.compat.dynamo import untraced, untraced_frame
from gradsum.worker.compat.optimizers import get_scale_tensor, has_unscaled, list_overflow_flags
from gradsum.worker.compat.stack import (
    STEPPING_OPTIMIZER,
    Variable,
    is_creating_optimizer_state,
    read_variables,
)
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.optimizer_wrappers import (
    find_inner_optimizers,
    parameters_of,
    unwrap_optimizer,
)
from gradsum.worker.tensors.anchors import rewrite_gradients
from gradsum.worker.tensors.saved_state import SavedEntry, SavedState

DCP_MODULE: Final = "torch.distributed.checkpoint"


@dataclass
class Step:
    """One optimizer step. ``loss_scale`` is GradScaler's scale factor, or None without one."""

    optimizer: Optimizer
    loss_scale: torch.Tensor | None
    found_inf: torch.Tensor | bool
    has_closure: bool = False
    """In ``begin_step``: whether a closure has yet to compute the gradients."""

    @functools.cached_property
    def skipped(self) -> bool:
        """Whether the update is skipped. With a fused optimizer, this synchronizes the device."""
        return bool(self.found_inf)

    @property
    def skipped_on_device(self) -> torch.Tensor | None:
        """With a fused optimizer on an accelerator, the scalar that is nonzero if ``skipped``."""
        flag = self.found_inf
        return flag if isinstance(flag, torch.Tensor) and not flag.is_cpu else None

    @functools.cached_property
    def parameters(self) -> list[torch.Tensor]:
        """The optimizer's parameters that require a gradient."""
        return [p for p in parameters_of(self.optimizer) if p.requires_grad]


class StepListener:
    """Callbacks for optimizer steps and checkpoints. Dynamo does not trace them."""

    state_name = "state"
    """The key of this feature's state in checkpoints."""

    def begin_step(self, step: Step) -> None:
        """Handle the start of a step, before the optimizer updates the parameters."""

    def end_step(self, step: Step) -> None:
        """Handle the end of an optimizer step, including a skipped one."""

    def save_state(self, optimizer: Optimizer) -> SavedState | None:
        """Return the listener's state to include in ``optimizer.state_dict()``."""
        return None

    def prepare_load(self, shared: dict[str, Any]) -> None:
        """Preview the shared state before ``load_checkpoint`` loads anything. All ranks call it."""

    def load_state(self, optimizer: Optimizer, state: SavedState | None) -> None:
        """Restore the listener from an optimizer checkpoint. ``state`` is None if it had none."""


class StepFollower:
    """Notifies a listener of the steps of one optimizer, or of all that contain ``parameters``.

    It references the listener and the optimizer weakly, so the listener must keep it alive.
    ``session`` may be None if the listener has no per-rank state.
    """

    def __init__(
        self,
        listener: StepListener,
        session: Session | None,
        *,
        optimizer: Optimizer | None = None,
        parameters: Iterable[torch.Tensor] = (),
    ) -> None:
        self._listener = weakref.ref(listener)
        self.session = session
        self._optimizer = None if optimizer is None else weakref.ref(unwrap_optimizer(optimizer))
        self._parameters = {id(p): p for p in parameters}
        self._foreign_scalers: weakref.WeakSet[GradScaler] = weakref.WeakSet()
        self._number = next(_numbers)
        _trackers[self._number] = self
        self._install_patches()

    def _install_patches(self) -> None:
        install_step_hooks()
        observe_scalers()
        if (optimizer := self.optimizer) is not None and not hasattr(
            type(optimizer).step, "hooked"
        ):
            # It overrides step() without super().
            patches.OPTIMIZER_STEP.install_on(optimizer, functools.partial(run_step, optimizer))

    @property
    def listener(self) -> StepListener:
        """The object to notify of optimizer steps, or a no-op if it was garbage collected."""
        return self._listener() or StepListener()

    @property
    def optimizer(self) -> Optimizer | None:
        """The tracked optimizer, with any proxies unwrapped."""
        return None if self._optimizer is None else self._optimizer()

    def close(self) -> None:
        """Stop notifying the listener."""
        _trackers.pop(self._number, None)

    def add_parameters(self, parameters: Iterable[torch.Tensor]) -> None:
        """Also track the optimizers that contain any of ``parameters``."""
        self._parameters |= {id(p): p for p in parameters}

    def follows(self, optimizer: Optimizer) -> bool:
        """Return whether this tracker notifies its listener of the steps of ``optimizer``."""
        if self.optimizer is not None:
            return optimizer is self.optimizer
        return any(id(p) in self._parameters for p in parameters_of(optimizer))

    def skip_step(self) -> None:
        """Notify listeners of a step that the training loop skips without calling ``step()``."""
        if self.optimizer is not None:
            _report_skipped(self.optimizer)

    def read_loss_scale(self) -> torch.Tensor | None:
        """Return the loss scale of the running backward pass, without a device synchronization."""
        own = [s for s in _list_alive(_active_scalers) if s not in self._foreign_scalers]
        return _read_scale(own[-1] if own else None)

    def is_unscaled(self) -> bool:
        """Return whether ``GradScaler.unscale_`` has been called for the coming step."""
        optimizer = self.optimizer
        return optimizer is not None and get_record(optimizer).find_unscaler() is not None

    def read_unscaled_scale(self) -> torch.Tensor | None:
        """Return the loss scale if ``unscale_`` has been called for any followed optimizer."""
        for optimizer, record in list(records.items()):
            if (scaler := record.find_unscaler()) and self.follows(optimizer):
                return _read_scale(scaler)
        return None

    def bind_scaler(self, scaler: GradScaler | None) -> None:
        """Associate ``scaler`` with this tracker, and ignore the other active GradScalers."""
        self._foreign_scalers.update(_list_alive(_active_scalers))
        if scaler is not None:
            self._foreign_scalers.discard(scaler)


@untraced_frame
def run_step(optimizer: Optimizer, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call ``step`` and notify listeners, for an optimizer that does not run torch's step hooks."""
    _before_step(optimizer, args, kwargs)
    result = step(*args, **kwargs)
    _after_step(optimizer)
    return result


class _Record:
    """The step, GradScaler and checkpoint bookkeeping for one optimizer."""

    def __init__(self) -> None:
        self.depth = 0  # nested calls of step()
        self.probing = False
        self.loading = False
        self.steps = 0
        self.scaler: GradScaler | None = None  # set inside GradScaler.step()
        self.last_scaler: weakref.ref[GradScaler] | None = None
        self.loaded: SavedEntry = {}  # checkpoint state that no listener has claimed yet
        self.inherited: SavedEntry = {}  # set inside load_state_dict() of a wrapper
        self.scaler_key = 0  # the id of the optimizer or wrapper that GradScaler was given

    def find_unscaler(self) -> GradScaler | None:
        """Return the scaler that has unscaled the gradients of the coming step, if any."""
        for scaler in _list_alive(_active_scalers):
            if has_unscaled(scaler, self.scaler_key):
                return scaler
        return None

    def find_scaler(self) -> GradScaler | None:
        """Return the GradScaler of the current step, even if ``scaler.step()`` was bypassed."""
        return self.scaler or self.find_unscaler()


_numbers = itertools.count()
_trackers: weakref.WeakValueDictionary[int, StepFollower] = weakref.WeakValueDictionary()
records: weakref.WeakKeyDictionary[Optimizer, _Record] = weakref.WeakKeyDictionary()
_active_scalers: weakref.WeakValueDictionary[int, GradScaler] = weakref.WeakValueDictionary()
"""Scalers between ``scale()`` and ``update()``, the most recently used last."""


def _list_alive[T](table: weakref.WeakValueDictionary[int, T]) -> list[T]:
    """Return a thread-safe snapshot of the live values of a weak dictionary."""
    return [value for reference in table.valuerefs() if (value := reference()) is not None]


def get_record(optimizer: Optimizer) -> _Record:
    """Return the bookkeeping of an optimizer, which the first call creates."""
    return records.get(optimizer) or records.setdefault(optimizer, _Record())


def list_followers(optimizer: Optimizer) -> list[StepFollower]:
    """Return the trackers that follow an optimizer, the oldest first."""
    return [tracker for tracker in _list_alive(_trackers) if tracker.follows(optimizer)]


# -- steps -----------------------------------------------------------------------------------------


def is_probe_step(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether torch.distributed.checkpoint is stepping to create optimizer state."""
    is_possible = not getattr(optimizer, "state", None) and DCP_MODULE in sys.modules
    return is_possible and is_creating_optimizer_state()


@functools.cache
def install_step_hooks() -> None:
    """Observe the steps of all optimizers. Idempotent."""
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)


@untraced
def _before_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    record = get_record(optimizer)
    if record.depth and _is_nested(optimizer):  # else the last step has raised
        record.depth += 1
        return
    record.depth, record.probing = 1, is_probe_step(optimizer)
    if not record.probing:
        step = _describe_step(optimizer)
        step.has_closure = any(map(callable, (*args, kwargs.get("closure"))))
        _begin(step)


@untraced
def _after_step(optimizer: Optimizer, *_: object) -> None:
    record = get_record(optimizer)
    outermost, record.depth = record.depth == 1, max(record.depth - 1, 0)
    if outermost and not record.probing:
        _end(_describe_step(optimizer))


@untraced
def _report_skipped(optimizer: Optimizer) -> None:
    step = _describe_step(optimizer, skipped=True)
    _begin(step)
    _end(step)


def _describe_step(optimizer: Optimizer, *, skipped: bool = False) -> Step:
    found_inf = skipped or getattr(optimizer, "found_inf", False)  # fused optimizers skip inside
    return Step(optimizer, _read_scale(get_record(optimizer).find_scaler()), found_inf)


def _begin(step: Step) -> None:
    for tracker in list_followers(step.optimizer):
        tracker.bind_scaler(get_record(step.optimizer).find_scaler())
        tracker.listener.begin_step(step)


def _end(step: Step) -> None:
    record = get_record(step.optimizer)
    record.steps += 1
    record.loaded = {}
    for tracker in list_followers(step.optimizer):
        tracker.listener.end_step(step)


def _is_nested(optimizer: Optimizer) -> bool:
    """Return whether this ``step()`` call is nested in another one of the same optimizer."""
    stepping = read_variables(STEPPING_OPTIMIZER, Variable(__name__, "run_step", "optimizer"))
    return sum(other is optimizer for other in stepping) > 1


# -- GradScaler ------------------------------------------------------------------------------------


def observe_scalers(*methods: str) -> None:
    """Wrap these methods of GradScaler, or all. This keeps Dynamo from tracing them, too."""
    for patch, around in _SCALER_METHODS.items():
        if not methods or patch.name in methods:
            patch.install(around)
            for kind in GradScaler.__subclasses__():
                if patch.name in vars(kind):
                    patch.install_on(kind, around)


@untraced
def _unscale(
    original: Callable[..., Any], scaler: GradScaler, optimizer: Any, *args: Any, **kwargs: Any
) -> Any:
    _prepare_for_scaler(scaler, optimizer)
    with rewrite_gradients(parameters_of(optimizer)):
        return original(scaler, optimizer, *args, **kwargs)


def _prepare_for_scaler(scaler: GradScaler, optimizer: Optimizer) -> list[Optimizer]:
    """Wait for averaged gradients before GradScaler reads them; return the affected optimizers."""
    if not scaler.is_enabled():
        return []
    outer = unwrap_optimizer(optimizer)
    inner = find_inner_optimizers(outer)
    scaled = set(parameters_of(outer) if inner else ())  # not a wrapper's private master weights
    covered = [*(opt for opt in inner if scaled.issuperset(parameters_of(opt))), outer]
    for opt in covered:
        record = get_record(opt)
        record.scaler_key, record.last_scaler = id(optimizer), weakref.ref(scaler)
        if synchronize := getattr(type(opt), "_synchronize_once", None):  # DistributedOptimizer
            synchronize(opt)
    return covered


def is_loss_scaled() -> bool:
    """Return whether an observed GradScaler is between ``scale()`` and ``update()``."""
    return bool(_active_scalers)


def find_last_scaler(optimizer: Optimizer) -> GradScaler | None:
    """Return the enabled GradScaler that has last unscaled or stepped an optimizer, if any."""
    reference = get_record(optimizer).last_scaler
    return None if reference is None else reference()


def _read_scale(scaler: GradScaler | None) -> torch.Tensor | None:
    scale: torch.Tensor | None = None if scaler is None else get_scale_tensor(scaler)
    return None if scale is None else scale.clone()


@untraced
def _scale(original: Callable[..., Any], scaler: GradScaler, *args: Any, **kwargs: Any) -> Any:
    _active_scalers.pop(id(scaler), None)
    if scaler.is_enabled():
        _active_scalers[id(scaler)] = scaler
    return original(scaler, *args, **kwargs)


@untraced
def _update(original: Callable[..., Any], scaler: GradScaler, *args: Any, **kwargs: Any) -> Any:
    _active_scalers.pop(id(scaler), None)
    return original(scaler, *args, **kwargs)


@untraced
def _step_with_scaler(
    original: Callable[..., Any], scaler: GradScaler, optimizer: Any, *args: Any, **kwargs: Any
) -> Any:
    covered = {opt: get_record(opt) for opt in _prepare_for_scaler(scaler, optimizer)}
    steps = {record: record.steps for record in covered.values()}
    outer_scalers = {record: record.scaler for record in covered.values()}
    try:
        for record in covered.values():
            record.scaler = scaler
        result = original(scaler, optimizer, *args, **kwargs)
        idle = [
            opt
            for opt, record in covered.items()  # reading the flags waits for the device
            if record.steps == steps[record] and (record.loaded or list_followers(opt))
        ]
        if idle and any(list_overflow_flags(scaler, optimizer)):
            for opt in idle:
                _report_skipped(opt)
    finally:
        for record, outer_scaler in outer_scalers.items():
            record.scaler = outer_scaler
    return result


_SCALER_METHODS: dict[Any, Callable[..., Any]] = {
    patches.SCALER_SCALE: _scale,
    patches.SCALER_UNSCALE: _unscale,
    patches.SCALER_STEP: _step_with_scaler,
    patches.SCALER_UPDATE: _update,
}
