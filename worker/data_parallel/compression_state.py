"""Keeps error-feedback residuals and compression momentum consistent with optimizer steps.

- Compressing a gradient updates its residual only tentatively. The update is committed when an
  optimizer applies the averaged gradient. It is rolled back if the step is skipped, the gradient is
  cleared, or no rank used the parameter.
- If another backward pass runs before the step, the average in ``.grad`` is replaced by the local
  gradient. Accumulation therefore gives the same result with and without ``no_sync()``.
- Stochastic compression is seeded by the number of committed steps, which checkpoints restore.
- Parameters without an optimizer are updated manually or through master weights. A change in their
  values counts as the step.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable, Set
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.proto.codings.names import parse
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import get_backward_id
from gradsum.worker.features.components import Component
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker, parameters_of
from gradsum.worker.tensors.checksums import compute_checksum
from gradsum.worker.tensors.coder import Coder, CoderState, make_seed
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.saved_state import COMPRESSION, SavedState

_RANDOM: Final = ("randomk", "dithering")
_log = logging.getLogger("gradsum.worker")


class Segment(NamedTuple):
    """The range of elements of a compressed tensor that belongs to one parameter."""

    name: str
    parameter: torch.Tensor
    elements: slice = slice(None)


@dataclass
class _CodedTensor:
    """A compressed tensor's coder and uncommitted residual update. The sets hold parameter ids."""

    coder: Coder
    segments: list[Segment]
    unscaled: bool = False  # whether it was pushed after GradScaler.unscale_
    undecided: set[int] = field(default_factory=set)
    applied: set[int] = field(default_factory=set)
    skipped: torch.Tensor | None = None

    def decide(self, key: int, applied: bool, skipped: torch.Tensor | None = None) -> None:
        """Record whether the optimizer applied a parameter's gradient.

        Once this is known for all of the tensor's parameters, commit or roll back their residuals.
        ``skipped`` is the flag on the device by which a fused optimizer may have skipped the step.
        """
        if key not in self.undecided:
            return
        self.undecided.remove(key)
        if applied:
            self.applied.add(key)
            self.skipped = skipped
        if not self.undecided:
            self.end_push()

    def end_push(self) -> None:
        """Commit the residuals of parameters that were updated, and roll back the others."""
        if self.applied:
            unused = [s.elements for s in self.segments if id(s.parameter) not in self.applied]
            self.coder.commit(unused, self.skipped)
        else:
            self.coder.roll_back()
        self.undecided, self.applied, self.skipped = set(), set(), None


class _Mean(NamedTuple):
    """A fingerprint of an averaged gradient that the optimizer has not applied yet.

    ``used`` is whether any rank produced a gradient for the parameter.
    """

    name: str
    summary: torch.Tensor
    used: torch.Tensor | bool


class CompressionState(StepListener):
    """This rank's compression residuals and momentum for one optimizer or model."""

    state_name = COMPRESSION

    def __init__(
        self,
        session: Session,
        compressor: Compressor,
        *,
        optimizer: torch.optim.Optimizer | None = None,
        parameters: Iterable[torch.Tensor] = (),
    ) -> None:
        """Create empty compression state that is updated after each optimizer step.

        It follows ``optimizer``, or all optimizers that contain ``parameters``.
        """
        form = parse(compressor.coding) if compressor.coding else None
        self._compressor = compressor
        self._momentum = bool(form and form.momentum)
        self.stateful = self._momentum or bool(form and form.feedback)
        self.means: dict[int, _Mean] = {}
        """Averaged gradients awaiting a step, by parameter id. Empty unless ``stateful``."""
        self._local: dict[int, Coder | torch.Tensor] = {}
        self._by_parameter: dict[int, _CodedTensor] = {}
        self._by_name: dict[str, _CodedTensor] = {}
        self._loaded: dict[int, dict[str, Any]] = {}  # by optimizer: states without a coder yet
        self._had_gradient: set[int] = set()
        self._unoptimized = {id(p): p for p in parameters}
        self._checksums: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._checked_task = -1
        self._steps = 0
        self._skips: torch.Tensor | int = 0  # those of the steps that only the device has seen
        self._is_random = compressor.coding.startswith(_RANDOM)
        self._summed = False
        self.tracker: StepTracker | None = None
        if self.stateful or self._is_random:
            held = self._unoptimized.values()
            self.tracker = StepTracker(self, session, optimizer=optimizer, parameters=held)
            self.tracker.restore()

    @classmethod
    def for_module(
        cls, client: Client, module: torch.nn.Module, compressor: Compressor
    ) -> CompressionState:
        """Return the module's compression state, creating it if necessary.

        The state is reused if the module is wrapped again, as DDP requires after parameters are
        unfrozen.
        """
        states = client.features.get(_ModuleStates).by_module
        state = states.get(module)
        if state is None or state._compressor != compressor:
            state = cls(client.session, compressor, parameters=module.parameters())
            states[module] = state
        elif state.tracker is not None:
            state.tracker.add_parameters(module.parameters())
            added = (p for p in module.parameters() if id(p) not in state._by_parameter)
            state._unoptimized |= {id(p): p for p in added}
        return state

    # -- pushes --------------------------------------------------------------------------------

    def prepare_push(self, name: str, coder: Coder, segments: list[Segment]) -> None:
        """Set the residual, loss scale and seed of ``coder`` before it compresses a gradient.

        ``name`` identifies the residual in checkpoints, so it must be stable across runs.
        """
        if self.tracker is None:
            return
        coded = self._by_name.setdefault(name, _CodedTensor(coder, segments))
        coded.end_push()
        if coded.coder is not coder:  # after another wrapping, or in another job
            coder.state = coded.coder.state
        coded.coder, coded.segments = coder, segments
        coded.undecided = {id(segment.parameter) for segment in segments}
        self._by_parameter |= dict.fromkeys(coded.undecided, coded)
        coder.deferred, coded.unscaled = True, self.tracker.is_unscaled()
        coder.scale = None if coded.unscaled else self.tracker.read_loss_scale()
        coder.seed = make_seed(name, self._steps)
        for loaded in self._loaded.values():
            if name in loaded:
                coder.state = _load_coder_state(name, loaded.pop(name), coded)

    def keep_local(self, parameter: torch.Tensor, gradient: Coder | torch.Tensor) -> None:
        """Save the local gradient until the step, in case another backward pass adds to it.

        ``gradient`` is a tensor to copy, or a coder that already has a copy.
        """
        if self.stateful:
            own = gradient if isinstance(gradient, Coder) else gradient.detach().clone()
            self._local[id(parameter)] = own

    def mark_summed(self) -> None:
        """Record that all ranks have pushed the gradients of a backward pass."""
        self._summed = True
        if self.tracker is not None and not self._checksums:
            trained = (p for p in self._unoptimized.values() if p.requires_grad)
            self._checksums = [(p, compute_checksum(p)) for p in trained]

    def record_mean(
        self, segment: Segment, mean: torch.Tensor, used: torch.Tensor | bool = True
    ) -> None:
        """Fingerprint the averaged gradient in ``.grad``, to detect later clipping or edits."""
        if self.stateful:
            self.means[id(segment.parameter)] = _Mean(segment.name, _summarize(mean), used)

    def discard(self, parameters: Iterable[torch.Tensor]) -> None:
        """Roll back the residual updates of parameters whose gradients will not be applied."""
        if self.tracker is not None:
            for parameter in parameters:
                self._decide(id(parameter), applied=False)

    def release(self, parameters: Iterable[torch.Tensor]) -> None:
        """Free the residuals and momentum of parameters that are no longer trained."""
        keys = set(map(id, parameters))
        for coded in self._by_name.values():
            if all(id(segment.parameter) in keys for segment in coded.segments):
                self.discard(segment.parameter for segment in coded.segments)
                coded.coder.state = CoderState()

    def _decide(self, key: int, *, applied: bool, skipped: torch.Tensor | None = None) -> None:
        mean, coded = self.means.pop(key, None), self._by_parameter.get(key)
        self._local.pop(key, None)
        if coded is not None:
            coded.decide(key, applied and (mean is None or bool(mean.used)), skipped)

    # -- another backward pass -----------------------------------------------------------------

    def detect_manual_step(self) -> None:
        """Commit the residuals of parameters that were updated without an optimizer."""
        task = get_backward_id()
        if task == self._checked_task != -1:  # once for each backward pass
            return
        self._checked_task = task
        watched = [pair for pair in self._checksums if id(pair[0]) in self._unoptimized]
        if not all(before.equal(compute_checksum(parameter)) for parameter, before in watched):
            self._checksums = []
            self.commit(self._unoptimized.values())

    def withdraw_mean(self, parameter: torch.Tensor) -> torch.Tensor | None:
        """Undo the averaging of a gradient, so that another backward pass can add to it.

        Returns:
            The local gradient, scaled by any clipping applied to the average, or None if ``.grad``
                can stay as it is.
        """
        key = id(parameter)
        mean, local = self.means.get(key), self._local.get(key)
        if mean is None:
            return None
        factor = _find_factor(mean.summary, parameter.grad) if mean.used else 0.0
        if factor is None and self._momentum:
            raise UsageError(
                f"the gradient of {mean.name!r} was edited between two sums of one step, which "
                "would apply the momentum of +nesterov twice",
                tensor=mean.name,
                hint="run all but the last backward pass under no_sync(), and edit it after that",
            )
        own = local.gradient if factor and isinstance(local, Coder) else local
        self._decide(key, applied=factor is None)  # an edited mean stays, and so does its residual
        if not factor:
            return None
        if not isinstance(own, torch.Tensor):
            return torch.zeros_like(parameter)
        return own.reshape(parameter.shape).to(parameter.device) * factor

    # -- steps ---------------------------------------------------------------------------------

    def begin_step(self, step: Step) -> None:
        self._had_gradient |= {id(p) for p in step.parameters if p.grad is not None}

    def end_step(self, step: Step) -> None:
        held = list(parameters_of(step.optimizer))
        for parameter in held:
            self._unoptimized.pop(id(parameter), None)
            coded = self._by_parameter.get(id(parameter))
            if coded is not None and not coded.unscaled:
                coded.coder.scale = step.loss_scale
        # Only a random coding needs the host to know whether the step counts: it seeds the next.
        flag = None if self._is_random else step.skipped_on_device
        if flag is not None or not step.skipped:
            used = (p for p in held if p.grad is not None or id(p) in self._had_gradient)
            self.commit(used, flag)
        self.discard(held)
        self._had_gradient.clear()

    def commit(
        self, parameters: Iterable[torch.Tensor], skipped: torch.Tensor | None = None
    ) -> None:
        """Commit the residuals of parameters whose gradients were applied, unless ``skipped``."""
        for parameter in parameters:
            self._decide(id(parameter), applied=True, skipped=skipped)
        self._steps += self._summed
        if self._summed and skipped is not None:
            self._skips = (skipped != 0).long() + self._skips
        self._summed = False

    # -- checkpoints ---------------------------------------------------------------------------

    def _coded_of(self, optimizer: torch.optim.Optimizer) -> dict[str, _CodedTensor]:
        held = {id(p) for p in parameters_of(optimizer)}
        return {
            name: coded
            for name, coded in self._by_name.items()
            if any(id(segment.parameter) in held for segment in coded.segments)
        }

    def save_state(self, optimizer: torch.optim.Optimizer) -> SavedState:
        coded = self._coded_of(optimizer) if self.stateful else {}
        tensors = {name: _save_coder_state(entry) for name, entry in coded.items()}
        steps = self._steps - int(self._skips)
        return SavedState({"steps": steps}, tensors | self._loaded.get(id(optimizer), {}))

    def pop_state(self, optimizer: torch.optim.Optimizer) -> SavedState:
        """Return the state and release all coders, before the parameters move to other ranks."""
        state = self.save_state(optimizer)
        self._by_name, self._by_parameter, self._loaded = {}, {}, {}
        return state

    def load_state(self, optimizer: torch.optim.Optimizer, state: SavedState | None) -> None:
        self.discard(parameters_of(optimizer))
        for coded in self._coded_of(optimizer).values():
            coded.coder.state = CoderState()
        shared, local = state or SavedState({}, {})
        if "steps" in shared:
            self._steps, self._skips = shared["steps"], 0
        self._loaded[id(optimizer)] = dict(local) if self.stateful else {}


def _save_coder_state(coded: _CodedTensor) -> dict[str, Any]:
    if coded.applied:
        coded.end_push()
    parts = coded.coder.state._asdict().items()
    saved = {part: held.to("cpu", copy=True) for part, held in parts if held is not None}
    return saved | {"parameters": [segment.name for segment in coded.segments]}


def _load_coder_state(name: str, saved: dict[str, Any], coded: _CodedTensor) -> CoderState:
    names = [segment.name for segment in coded.segments]
    if saved.get("parameters", names) != names:
        _log.warning(
            "%r had different parameters in the checkpoint: its residual starts at zero", name
        )
        return CoderState()
    scale = coded.coder.scale
    divisor = float(scale) if scale is not None and saved.get("scaled") else 1.0
    parts = (saved.get(part) for part in CoderState._fields)
    return CoderState(*(None if held is None else held / divisor for held in parts))


def _summarize(gradient: torch.Tensor) -> torch.Tensor:
    """Return a gradient's norm, minimum and maximum, without synchronizing the device."""
    dense = gradient.detach().to_dense()
    wide = torch.promote_types(dense.dtype, torch.float32)
    return torch.stack([torch.linalg.vector_norm(dense, dtype=wide), *dense.aminmax()])


def _find_factor(before: torch.Tensor, gradient: torch.Tensor | None) -> float | None:
    """Return the factor that scaled a gradient since ``before``, or None for any other edit."""
    if gradient is None:
        return 0.0
    then, now = before.cpu().double(), _summarize(gradient).cpu().double()
    if torch.allclose(now, then, 1e-4, 0, equal_nan=True) and not (now - then)[1:].abs().max() > 0:
        return 1.0
    if not now.any():
        return 0.0
    factor = float((now[2] - now[1] + now[0]) / (then[2] - then[1] + then[0]))
    tolerance = max(2 * torch.finfo(gradient.dtype).eps, 1e-4)
    if torch.allclose(now, factor * then, tolerance, 0):
        return factor
    return None if then.isfinite().all() else 0.0


class _ModuleStates(Component):
    """The CompressionState of each module, which outlives the module's wrappers."""

    def __init__(self) -> None:
        self.by_module = weakref.WeakKeyDictionary[torch.nn.Module, CompressionState]()

    def mark_frozen(self, parameters: Set[torch.Tensor]) -> None:
        for state in list(self.by_module.values()):
            state.release(parameters)
