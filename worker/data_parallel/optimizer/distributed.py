"""DistributedOptimizer: makes an optimizer step with gradients averaged across ranks.

The optimizer remains the same object; only its class is replaced, by a subclass of it. So
isinstance checks, param_groups, state and state_dict keep working, and so do schedulers that were
created before wrapping. Two cases need care:

- A scheduler that was created before wrapping has set its own ``step`` on the instance, which would
  bypass the subclass. It is removed.
- GradScaler looks for infinities in ``param_groups`` before it steps. It is patched to
  synchronize first, so all ranks see the same means and agree whether to skip the step.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, cast

import torch

from gradsum.errors import UsageError
from gradsum.worker.calls.auto_compression import resolve_compression
from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.dynamo import untraced, untraced_frame
from gradsum.worker.compat.huggingface import KEPT_STEP
from gradsum.worker.compat.optimizers import SETS_STEP_CALLED, STEP_CALLED, has_step_hooks
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.data_parallel import sparse_option as sparse
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.optimizer.cross_barrier import (
    DelayedSteps,
    Group,
    steps_per_parameter,
)
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.data_parallel.optimizer.parameter_usage import ForwardOrder, Readers
from gradsum.worker.features.components import WrappedOptimizer
from gradsum.worker.features.conflicts import (
    CROSS_BARRIER,
    OPTIMIZER,
    SPARSE,
    refuse,
    require_compatible,
)
from gradsum.worker.steps.clip_grad import mark_sparse
from gradsum.worker.steps.events import find_last_scaler, is_probe_step, observe_scalers, run_step
from gradsum.worker.steps.optimizer_wrappers import parameters_of, unwrap_optimizer
from gradsum.worker.steps.progress import count_step
from gradsum.worker.steps.schedulers import copy_schedulers
from gradsum.worker.steps.wrapping import (
    add_mixin,
    original_class,
    reduce_unwrapped,
    require_model,
    require_passes,
    require_wrappable,
)
from gradsum.worker.tensors.bulk import defer_collection
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.parameter_names import ParameterNames
from gradsum.worker.tensors.shared_gpus import check_model_gpu

_log = logging.getLogger("gradsum.worker")
_wrapped: weakref.WeakValueDictionary[int, Distributed] = weakref.WeakValueDictionary()


class Distributed(WrappedOptimizer):
    """The mixin that ``DistributedOptimizer`` adds to an optimizer's class."""

    _gradients: Gradients
    _instance_step_override: Callable[..., Any] | None
    _skipping: bool
    _delayed: DelayedSteps | None
    _awaited_window = -1
    # This object is the script's own optimizer, so new attributes need this prefix.
    _gradsum_reasons_to_wait: set[str]
    _gradsum_steps_taken = 0
    _gradsum_flushing_step: int | None = None

    @untraced_frame
    def step(self, closure: Callable[[], Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        """Wait for the averaged gradients, then perform an optimization step.

        With ``cross_barrier``, return immediately and update each parameter when it is next used.

        Args:
            closure: Reevaluates the model and returns the loss. Gradients are averaged after each
                call; the loss is not.

        Returns:
            The result of the original optimizer's ``step()``, or None if the step is delayed.
        """
        vars(self)[STEP_CALLED] = True
        step = partial(self._run_distributed_step, self._instance_step_override or super().step)
        try:
            return run_step(self, step, closure, args, kwargs)
        finally:
            self._intercept_access()  # only now, since gradsum's own listeners need no update

    step.hooked = True  # type: ignore[attr-defined]  # the inner step runs the step hooks
    vars(step)[SETS_STEP_CALLED] = True

    @untraced_frame  # the inner step may be compiled
    def _run_distributed_step(
        self, inner: Callable[..., Any], closure: Callable[[], Any] | None, args: Any, kwargs: Any
    ) -> Any:
        if self._is_probe():
            return inner()
        if self._delay_or_wait(closure):
            return None
        result = inner(
            *([] if closure is None else [self._synchronize_after(closure)]), *args, **kwargs
        )
        self._end_distributed_step()
        return result

    @untraced
    def _intercept_access(self) -> None:
        if self._delayed is not None:
            self._delayed.intercept(self._apply_on_access)

    def _apply_on_access(self, parameter: torch.Tensor) -> None:
        """Apply a delayed update. Until then, the parameter keeps this optimizer alive."""
        if self._delayed is not None:
            self._delayed.apply_on_access(parameter)

    @untraced
    def _is_probe(self) -> bool:
        self._apply_delayed_steps()
        return is_probe_step(self)

    @untraced
    def _delay_or_wait(self, closure: object) -> bool:
        """Delay the step and return True, or wait for the averaged gradients and return False."""
        groups = self.param_groups
        if not self._gradients.checks.may_remove_noise:
            self._gradients.drift.begin_step()
        if self._delayed is not None and self._may_delay(closure):
            rounds = self._gradients.close_async(groups, stepping=True)
            confirm_sums = self._gradients.pushes.confirm_sums
            self._delayed.defer(rounds, groups, confirm_sums, self._gradients.checks.require_equal)
            if self._delayed.apply_aliased():
                self._explain_wait("some sums", "a kept alias of a parameter, as in a state dict")
            self._end_distributed_step()
            return True
        if closure is None and self._skipping and self._gradients.touched:
            raise UsageError(
                "step() was called inside skip_synchronize(), but gradients are not summed yet",
                hint="call optimizer.synchronize() after backward(), before step()",
            )
        if closure is None and not self._skipping and not self._gradients.synchronized:
            self._synchronize(stepping=True)
        if closure is None:
            self._require_equal_ranks()
        return False

    @untraced
    def _require_equal_ranks(self) -> None:
        gradients = self._gradients
        gradients.checks.begin(self.windows, self.param_groups, gradients.drift.model)
        gradients.checks.agree_on_step(self.windows, self.param_groups)

    @untraced
    def _end_distributed_step(self) -> None:
        drift = self._gradients.drift
        drift.end_step(self.windows, self.windows)
        if self._gradients.checks.may_remove_noise:  # only now are the weights free of it
            self._gradients.checks.require_equal_update(drift.model)
            drift.begin_step()
        self._gradients.mark_applied()
        count_step(self)
        self._gradients.checks.restore_rates()
        self._gradients.mark_step()
        self._gradsum_steps_taken += 1
        if self._gradsum_steps_taken == self._gradsum_flushing_step:
            self._apply_delayed_steps()

    @untraced
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients.

        If this discards a backward pass without a ``step()``, all ranks must discard it.

        Args:
            set_to_none: Set the gradients to None instead of zero.
        """
        if self._gradients.touched:
            self._apply_delayed_steps()
        self._gradients.discard(self.param_groups)
        if self._delayed is not None:
            self._delayed.defer_zero_grad(set_to_none)
        super().zero_grad(set_to_none)
        self._gradients.mark_zeroed()

    @untraced
    def synchronize(self) -> None:
        """Finish gradient accumulation, and wait until all gradients are averaged across ranks."""
        self._synchronize(stepping=False)

    @profiled("gradsum::synchronize")
    def _synchronize(self, *, stepping: bool) -> None:
        self._apply_delayed_steps()
        with defer_collection(sum(len(group["params"]) for group in self.param_groups)):
            self._gradients.close(self.param_groups, stepping=stepping)

    @property
    def windows(self) -> int:
        """The number of completed gradient accumulation windows, usually one per step."""
        return self._gradients.windows

    @untraced
    def flush(self) -> None:
        """Average any outstanding gradients, and apply all delayed parameter updates.

        Afterwards, the parameters have the values that they would have without ``cross_barrier``.
        """
        if self._gradients.touched:
            self.synchronize()
        self._apply_delayed_steps()

    def move(self, client: Client) -> None:
        """Attach the optimizer to the job of ``client``. Called by ``gradsum.resume``."""
        self._gradients = self._gradients.move_to(client, self.param_groups)
        self._mark_tables(client)
        client.features.add(self)

    @contextlib.contextmanager
    def replace_parameters(
        self, client: Client, move_residuals: Callable[[Any], Any]
    ) -> Iterator[None]:
        """Let the body change the parameters and their holders, and then register them again."""
        compression = self._gradients.compression
        residuals = compression.pop_state(self)
        if compression.stateful:
            residuals = residuals._replace(local=move_residuals(residuals.local))
        yield
        self._gradients = self._gradients.move_to(client, self.param_groups)
        compression.load_state(self, residuals)

    def unhook_local(self) -> None:
        """Remove the hooks of the parameters whose gradients are not sent."""
        self._gradients.unhook_local()

    def is_inside_no_sync(self) -> bool:
        """Return whether a ``no_sync()`` context is open."""
        return bool(self._gradients._no_sync_depth)

    def _mark_tables(self, client: Client) -> None:
        if (model := self._gradients.sparse_model) is not None:
            mark_sparse(client, sparse.find_tables(model))

    def catch_up(self) -> None:
        """Set the count of gradient accumulation windows to the job's, after joining it late."""
        self._gradients.catch_up()

    def copy_schedulers(self, client: Client, root: int) -> None:
        """Give this optimizer's schedulers the state that they have on ``root``. Collective."""
        copy_schedulers(client, self, root)

    def find_scaler(self) -> Any:
        """Return the GradScaler of the last step, or None."""
        return find_last_scaler(self)

    def settle(self) -> None:
        """Apply the parameter updates that ``cross_barrier`` has delayed."""
        self._apply_delayed_steps()

    def _apply_delayed_steps(self) -> None:
        """Apply all parameter updates that ``cross_barrier`` has delayed."""
        if self._delayed is not None:
            self._delayed.apply_all()

    def state_dict(self) -> dict[str, Any]:
        """Apply any delayed parameter updates, then return the optimizer state."""
        self._apply_delayed_steps()
        return super().state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Apply any delayed parameter updates, then load the optimizer state."""
        self._apply_delayed_steps()
        super().load_state_dict(state_dict)

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Return a context manager in which ``step()`` does not average gradients.

        Use it after an explicit ``synchronize()``, for example to clip the averaged gradients.
        """
        self._skipping = True
        try:
            yield
        finally:
            self._skipping = False

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context manager in which gradients accumulate locally without being sent."""
        with self._gradients.no_sync():
            yield

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Change the number of backward passes accumulated per ``step()``.

        Args:
            passes: A positive integer.

        Raises:
            UsageError: If called between ``backward()`` and ``step()``.
        """
        self._gradients.change_passes(require_passes(passes))

    def synchronize_step(self) -> None:
        """Average the gradients from inside ``step()``, which then is not delayed."""
        if not self._skipping and not self._gradients.synchronized:
            self._synchronize(stepping=True)
            self._awaited_window = self.windows

    def _synchronize_once(self) -> None:
        if not self._gradients.synchronized:
            self.synchronize()

    def _may_delay(self, closure: object) -> bool:
        """Return whether ``cross_barrier`` can delay this step. If not, log each reason once."""
        if self._gradients.synchronized and self._awaited_window == self.windows:
            return False
        reasons = {
            "a closure": closure is not None,
            "clipping or scaling of the whole gradient": self._gradients.synchronized,
            "skip_synchronize()": self._skipping,
            "a step() overridden on the optimizer instance": self._instance_step_override
            is not None,
            "another optimizer of the same parameters": self._gradients.shares_parameters,
            "an optimizer class without steps_per_parameter = True": not steps_per_parameter(
                original_class(self)
            ),
            "hooks on the optimizer's step": has_step_hooks(self),
        }
        reason = next((text for text, holds in reasons.items() if holds), None)
        reason = reason or self._gradients.pushes.find_barrier()
        if reason is not None:
            self._explain_wait("all sums", reason)
        return reason is None

    def _explain_wait(self, awaited: str, reason: str) -> None:
        if reason not in self._gradsum_reasons_to_wait:
            self._gradsum_reasons_to_wait.add(reason)
            _log.warning("cross_barrier: step() waits for %s, because of %s", awaited, reason)

    def _step_delayed_groups(self, groups: list[Group]) -> None:
        """Run the original step on ``groups``, without grad, inference mode or autocast."""
        inner: Any = original_class(self).step
        if getattr(inner, "hooked", False):  # torch's wrapper, which runs hooks and marks profiles
            inner = inner.__wrapped__
        kept = self.param_groups
        kinds = {p.device.type for group in groups for p in group["params"]}
        with contextlib.ExitStack() as modes:
            modes.enter_context(torch.inference_mode(False))
            modes.enter_context(torch.no_grad())
            for kind in kinds:
                if torch.is_autocast_enabled(kind):
                    modes.enter_context(torch.autocast(kind, enabled=False))
            self.param_groups = groups
            try:
                inner(self)
            finally:
                self.param_groups = kept

    def _synchronize_after(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        def call() -> Any:
            loss = closure()
            self.synchronize()
            self._require_equal_ranks()
            return loss

        return call

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Copy or pickle this as a plain optimizer that is not connected to the job."""
        self._apply_delayed_steps()
        return reduce_unwrapped(self)


@untraced
def _unscale_means(
    unscale: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any, **kwargs: Any
) -> Any:
    """Wait for the averaged gradients that GradScaler reads, through any kind of proxy."""
    groups = optimizer.param_groups  # a new optimizer may reuse the dicts, but not the list
    for wrapped in [reference() for reference in _wrapped.valuerefs()]:
        if wrapped is not None and wrapped.param_groups is groups:
            wrapped._synchronize_once()
    return unscale(scaler, optimizer, *args, **kwargs)


def _bare(kind: type[torch.optim.Optimizer]) -> torch.optim.Optimizer:
    """Return an uninitialized optimizer. Older pickles refer to this function by name."""
    return kind.__new__(kind)


def wrap(
    client: Client,
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
    compression: Compressor | str | None = None,
    backward_passes_per_step: int = 1,
    *,
    model: torch.nn.Module | None = None,
    cross_barrier: bool = False,
    average: bool = True,
    sparse_gradients: bool = False,
) -> Distributed:
    """Wrap ``optimizer`` in place so that it averages gradients. Blocks until all ranks call it.

    With ``average=False``, gradients are summed instead. See ``gradsum.DistributedOptimizer`` for
    the other arguments.
    """
    client.session.check()
    given = optimizer
    if isinstance(given, torch.optim.Optimizer):
        optimizer = unwrap_optimizer(given)
    if isinstance(optimizer, Distributed):
        raise UsageError(
            "the optimizer is already wrapped by DistributedOptimizer",
            hint="wrap each optimizer once",
        )
    require_wrappable(optimizer)
    require_compatible(OPTIMIZER, client.features, parameters_of(optimizer))
    check_model_gpu(client.session, parameters_of(optimizer))
    if sparse_gradients:
        if cross_barrier:
            refuse(SPARSE, CROSS_BARRIER)
        sparse.require_supported_job(client)
        sparse.require_sparse_optimizer(optimizer, model)
    client.apply_delayed_steps()  # another optimizer of these parameters may have delayed steps
    compressor = resolve_compression(client, compression, client.session.settings.compression)
    passes = require_passes(backward_passes_per_step)
    naming = ParameterNames(optimizer.param_groups, named_parameters, model)
    delayed: DelayedSteps | None = None
    order: ForwardOrder | None = None
    if cross_barrier:
        delayed = DelayedSteps(_weak_step_function(optimizer))
        order = Readers(require_model(model), delayed.apply_for, delayed.apply_all)
    elif model is not None:
        order = ForwardOrder(model)
    groups = optimizer.param_groups
    state = CompressionState(client.session, compressor, optimizer=optimizer)
    gradients = Gradients(
        client,
        naming,
        compressor,
        passes,
        order,
        groups,
        state,
        average=average,
        sparse_model=model if sparse_gradients else None,
        has_steps=True,
        may_remove_noise=not steps_per_parameter(type(optimizer)),
    )
    with defer_collection(sum(len(group["params"]) for group in groups)):
        gradients.track_parameters(groups)
    observe_scalers("unscale_", "step")
    patches.SCALER_READ.install(_unscale_means)
    patched = optimizer.__dict__.pop("step", None)
    if hasattr(patched, SETS_STEP_CALLED):
        patched = None
    add_mixin(optimizer, Distributed)
    wrapped = cast(Distributed, optimizer)
    wrapped._gradients = gradients
    wrapped._instance_step_override = patched
    wrapped._skipping = False
    wrapped._delayed = delayed
    wrapped._gradsum_reasons_to_wait = set()
    if isinstance(optimizer, torch.optim.SparseAdam):
        optimizer.register_step_pre_hook(_restore_sparse_gradients)
    _wrapped[id(wrapped)] = wrapped
    wrapped._mark_tables(client)
    client.features.add(wrapped)
    if given is not optimizer:
        _extend_proxy(given, wrapped)
    return cast(Distributed, given)


def flush_in_step(optimizer: torch.optim.Optimizer, step: int) -> None:
    """Make call number ``step`` of a wrapped optimizer's ``step()`` apply all delayed updates."""
    cast(Distributed, unwrap_optimizer(optimizer))._gradsum_flushing_step = step


def _extend_proxy(proxy: torch.optim.Optimizer, wrapped: Distributed) -> None:
    """Expose ``synchronize()`` and related methods on a proxy, such as accelerate's optimizer."""
    for name in "synchronize flush no_sync skip_synchronize set_backward_passes_per_step".split():
        setattr(proxy, name, getattr(wrapped, name))
    if KEPT_STEP in vars(proxy):  # accelerate has kept the former step()
        proxy.__setstate__(proxy.__getstate__())


def _restore_sparse_gradients(optimizer: torch.optim.Optimizer, *_given: object) -> None:
    """Convert averaged gradients back to sparse for SparseAdam, dropping all-zero rows."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None and parameter.grad.layout == torch.strided:
                parameter.grad = parameter.grad.to_sparse(1)


def _weak_step_function(optimizer: torch.optim.Optimizer) -> Callable[[list[Group]], None]:
    """Return a function that steps the given groups, without keeping the optimizer alive."""
    alive = weakref.ref(cast(Distributed, optimizer))

    def step_groups(groups: list[Group]) -> None:
        if (wrapped := alive()) is not None:
            wrapped._step_delayed_groups(groups)

    return step_groups
