"""Accumulates a hosted table's gradient, and applies it when the job's optimizer steps.

The table is represented in the model by its *anchor*, a parameter of one element. The optimizer
that contains the anchor steps the table. The anchor's gradient is 0, or NaN if the table's is not
finite, so averaging it makes GradScaler skip a step on all ranks.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Set
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.autograd import call_after_backward, get_backward_id, get_running_node
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.embeddings.creation import Timings, tune_partitions
from gradsum.worker.embeddings.identity import RowIdentity
from gradsum.worker.embeddings.optimizers import IdleCheck, RuleCheck, find_group, install_hooks
from gradsum.worker.embeddings.table import Gradient, Table
from gradsum.worker.model_parallel.split.marking import mark_hosted
from gradsum.worker.steps.nan_guard import describe_nonfinite
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker, parameters_of
from gradsum.worker.tensors import anchors
from gradsum.worker.tensors.saved_state import SavedState
from gradsum.worker.tensors.stream_copies import Download, upload

_MERGE_AFTER: Final = 16  # parts, which bounds the memory of a long accumulation
_TUNE_AT: Final = 3  # the step after which partitions="auto" measures
_log = logging.getLogger("gradsum.worker")

Part = tuple[Tensor, Tensor]
"""Distinct ids on the CPU, and their gradient."""


class _Attach(torch.autograd.Function):
    """Makes fetched rows depend on the anchor, and collects their gradient."""

    @staticmethod
    def forward(ctx: Any, anchor: Tensor, part: Part, parts: list[tuple[int, Part]]) -> Tensor:
        ctx.ids, ctx.parts, ctx.dtype = part[0], parts, anchor.dtype
        return part[1]

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        ctx.parts.append((get_backward_id(), (ctx.ids, grad)))
        return (grad * 0).sum().reshape(1).to(ctx.dtype), None, None


class TableGradient(StepListener):
    """The gradient and the steps of one table on one rank. It does not refer to the module.

    Args:
        lr: The table's learning rate, or None to use that of the anchor's group.
        chosen: The names of the update rule's other arguments that the script has passed.
        timings: If given, the number of partitions is chosen by measurement.

    Attributes:
        is_used: Whether the table has been stepped, saved or loaded.
    """

    state_name = "hosted_table"

    def __init__(
        self,
        client: Client,
        table: Table,
        lr: float | None,
        chosen: Set[str],
        *,
        timings: Timings | None,
    ) -> None:
        self.client, self.name, self.lr = client, table.spec.name, lr
        self._table, self._timings, self.is_used = table, timings, False
        self.identity = RowIdentity(table)
        self.idle = IdleCheck(client, self.name, lr is not None or "optimizer" in chosen)
        self.rule = RuleCheck(table.spec, chosen)
        self._steps = self._most_rows = self._stamp = 0
        self.anchor = Parameter()
        self._arriving: list[tuple[int, Part]] = []  # with the ID of their backward pass
        self._parts: list[Part] = []
        self._merged: Gradient | None = None
        self._factor = 1.0  # from clipping
        self._stepping: Optimizer | None = None  # the outermost one
        self._is_applied = self._has_warned = False
        self._skipping: Optimizer | None = None  # a wrapper around it will report the same skip
        self._consumed: int | None = None  # the version of the anchor's gradient, until it is reset
        self._expected: tuple[Tensor, int] | None = None  # the anchor's gradient and its version
        self._hidden: Tensor | None = None  # the anchor's gradient, while SparseAdam steps
        self._penalty: Tensor | None = None  # a gradient of the anchor itself
        self._has_reported_change = self._has_reported_penalty = False
        self._tracker = StepTracker(self, None)
        install_hooks()
        mark_hosted()
        patches.ZERO_GRAD.install(_zero_grad)

    def follow(self, anchor: Parameter) -> None:
        """Use ``anchor`` from now on. Some conversions of a module replace its parameters."""
        anchors.unregister(self.anchor)
        self.anchor, requires_grad = anchor, anchor.requires_grad
        anchor.requires_grad_(True)
        anchor.register_hook(self._receive)
        anchor.register_post_accumulate_grad_hook(self._accumulate)
        anchor.requires_grad_(requires_grad)
        self._tracker.add_parameters([anchor])
        anchors.register(anchor, self)

    def close(self, *, wait: bool) -> None:
        """Stop following the optimizer, and disconnect from the servers."""
        if wait:
            self.identity.finish_checks(wait=True)
            self.identity.warn_if_unsaved()
        self._tracker.close()
        anchors.unregister(self.anchor)
        self._table.close(wait=wait)

    # -- backward -----------------------------------------------------------------------------

    def attach(self, ids: Tensor, rows: Tensor) -> Tensor:
        """Return ``rows``, whose gradient will be added to that of the rows ``ids``."""
        apply: Callable[..., Tensor] = _Attach.apply
        return apply(self.anchor, (ids, rows), self._arriving)

    def _receive(self, grad: Tensor | None) -> Tensor | None:
        """Keep the anchor's gradient 0 or NaN, even if the loss depends on the anchor's value."""
        self._discard_if_cleared()
        if grad is None:
            return None
        self._penalty = grad.detach()
        return grad * 0

    def _discard_if_cleared(self) -> None:
        if self.anchor.grad is None:
            self.discard()
        elif self._consumed == get_version(self.anchor.grad) and not self._has_warned:
            self._has_warned = True
            text = "a step resets the gradient of table %r, even though zero_grad() was not called"
            warn_of_result(_log, text, self.name)

    def _accumulate(self, _: Tensor) -> None:
        """Keep the parts of this backward pass. ``torch.autograd.grad`` does not get here."""
        task = get_backward_id()
        if self._factor != 1:
            self._parts = [(ids, grad * self._factor) for ids, grad in self._parts]
        self._parts += [part for source, part in self._arriving if source == task]
        self._arriving[:] = [entry for entry in self._arriving if entry[0] != task]
        self._merged, self._factor, self._expected = None, 1.0, None
        # The nested callback runs after DDP's, which writes the mean to the anchor's gradient.
        call_after_backward(lambda: call_after_backward(self.record_version))
        if len(self._parts) > _MERGE_AFTER:
            self._merge_parts()
        self.idle.count_pass(self.anchor)

    def record_version(self) -> None:
        """Record the anchor's gradient, in order to detect changes that the rows would miss."""
        grad = self.anchor.grad
        if grad is not None and get_running_node() is None:  # not in a backward pass
            self._expected = grad, get_version(grad)

    def warn_if_modified(self) -> None:
        """Warn once if the anchor's gradient has changed since ``record_version``."""
        grad, expected, self._expected = self.anchor.grad, self._expected, None
        if grad is None or expected is None or not self._parts or self._has_reported_change:
            return
        if grad is not expected[0] or get_version(grad) != expected[1]:
            self._has_reported_change = True
            warn_of_result(
                _log,
                "the gradient of table %r was modified through its anchor's .grad, which does not "
                "affect the rows: scale the loss instead, or use clip_grad_norm_ or zero_grad()",
                self.name,
            )

    @property
    def is_pending(self) -> bool:
        """Whether ``zero_grad()`` has anything to reset."""
        return bool(self._parts) or self._consumed is not None

    def discard(self) -> None:
        """Forget the accumulated gradient."""
        self._parts, self._merged, self._factor, self._consumed = [], None, 1.0, None

    def _merge_parts(self) -> None:
        if len(self._parts) > 1:
            ids, inverse = torch.cat([ids for ids, _ in self._parts]).unique(return_inverse=True)
            grads = torch.cat([grad for _, grad in self._parts])
            total = grads.new_zeros(len(ids), grads.shape[1])
            self._parts = [(ids, total.index_add_(0, upload(inverse, grads.device), grads))]

    def _fetch_gradient(self, loss_scale: Tensor | None) -> tuple[Gradient | None, float]:
        """Return the gradient and the loss scale on the host, after one wait for the device."""
        self._discard_if_cleared()
        self._merge_parts()
        rows = self._parts[0][1] if self._parts and self._merged is None else None
        wanted = rows, self._penalty, loss_scale
        copies = iter(Download([t for t in wanted if t is not None]).wait())
        rows, self._penalty, loss_scale = (None if x is None else next(copies) for x in wanted)
        self.identity.finish_checks()
        if rows is not None:
            ids, values = self._parts[0][0].numpy(), rows.contiguous().numpy()
            if (used := ids != self._table.spec.padding_idx).all():
                self._merged = Gradient(ids, values)
            else:
                self._merged = Gradient(ids[used], values[used])
        return self._merged, 1.0 if loss_scale is None else float(loss_scale)

    # -- clipping and steps -------------------------------------------------------------------

    def _compute_scale(self) -> float:
        """Return the factor from the sum of the ranks' gradients to their clipped mean."""
        reducers = self.client.features.select(Gradients)
        is_mean = all(other._average for other in reducers if other.holds({id(self.anchor)}))
        divisor = self.client.session.size if is_mean else 1
        return self._factor / divisor

    def start_norm(self, order: float) -> Callable[[], float]:
        """Request the norm of the averaged gradient, and return a function that waits for it.

        All ranks must call this.
        """
        if not order > 0:
            raise ValueError(f"norm_type must be positive with table {self.name!r}, got {order}")
        gradient, loss_scale = self._fetch_gradient(self._tracker.read_unscaled_scale())
        return self._table.start_norm(gradient, self._compute_scale() / loss_scale, order)

    def multiply(self, factor: float) -> None:
        """Multiply the gradient by a factor that is equal on all ranks."""
        self._factor *= factor

    def begin_step(self, step: Step) -> None:
        outer, inner = self._stepping, self._skipping
        self._skipping = step.optimizer if step.skipped else None
        if inner is not None and step.skipped and inner in find_inner_optimizers(step.optimizer):
            return
        if outer is None or step.optimizer not in find_inner_optimizers(outer):
            self._stepping, self._is_applied = step.optimizer, not step.has_closure
            if self._is_applied:  # overlaps with the sums of the dense gradients
                self.warn_if_modified()
                self._apply(step)

    def end_step(self, step: Step) -> None:
        if step.optimizer is self._stepping:
            self._stepping = None
            self.restore_anchor_gradient()
            if not self._is_applied:
                self._apply(step)
            self.identity.stamp_anchor(self.anchor, self._stamp)
            self._consumed = None if self.anchor.grad is None else get_version(self.anchor.grad)

    def _apply(self, step: Step) -> None:
        self.is_used = True
        self.idle.mark_step()
        self._arriving.clear()
        group = find_group(step.optimizer, self.anchor)
        if step.skipped:
            updates = self._table.skip_step()
        else:
            scale = self._compute_scale() * (-1 if group.get("maximize") else 1)
            gradient, loss_scale = self._fetch_gradient(step.loss_scale)
            if self.client.session.settings.nan_guard and gradient is not None:
                if not torch.from_numpy(gradient.values).isfinite().all():
                    raise describe_nonfinite(self.name, self.client.session.rank)
            lr = self._find_lr(group)
            # The anchor's averaged gradient also reaches the ranks that have used no row.
            if gradient is not None or (self.anchor.requires_grad and self.anchor.grad is not None):
                self.rule.compare(step.optimizer, self.anchor, group, self.lr)
            updates = self._table.step(gradient, scale / loss_scale, lr)
            updates += self.anchor.requires_grad
            self.identity.mark_step()
            if gradient is not None:
                self._check_penalty()
            self._tune(0 if gradient is None else len(gradient.ids))
        # cross_barrier applies weight decay after the step has ended, which only 0 survives.
        decays_later = group.get("weight_decay") and getattr(step.optimizer, "_delayed", None)
        self._stamp = 0 if decays_later else updates
        self.discard()

    def _tune(self, rows: int) -> None:
        """Count a step, and choose the partitions for the size of the first gradients."""
        self._steps, self._most_rows = self._steps + 1, max(self._most_rows, rows)
        if self._steps == _TUNE_AT and self._timings is not None:
            tune_partitions(self._table, self._timings, self._most_rows)

    def _find_lr(self, group: dict[str, Any]) -> float:
        lr = group.get("lr") if self.lr is None else self.lr
        if lr is None or not 0 <= float(lr) < math.inf:
            raise UsageError(
                f"the learning rate of table {self.name!r} is {lr}",
                tensor=self.name,
                hint="set the table's lr to a finite number that is not negative",
            )
        return float(lr)

    # -- the script's optimizers --------------------------------------------------------------

    def load_state(self, optimizer: Optimizer, state: SavedState | None) -> None:
        self.rule.forget_state()  # this optimizer continues another

    def _check_penalty(self) -> None:
        penalty, self._penalty = self._penalty, None
        if penalty is not None and not self._has_reported_penalty:
            if 0 < abs(penalty.item()) < math.inf:  # it came to the host with the rows
                self._has_reported_penalty = True
                warn_of_result(
                    _log,
                    "the loss depends on the anchor of table %r, but a penalty on parameters() "
                    "does not reach the rows: apply it to the table's output, and leave the "
                    "anchor out",
                    self.name,
                )

    def hide_anchor_gradient(self) -> None:
        """Make an optimizer pass over the anchor, until ``restore_anchor_gradient``."""
        if self.anchor.grad is not None:
            self._hidden, self.anchor.grad = self.anchor.grad, None

    def restore_anchor_gradient(self) -> None:
        """Undo ``hide_anchor_gradient``, if it was called."""
        if self._hidden is not None:
            self.anchor.grad, self._hidden = self._hidden, None


@untraced
def _zero_grad(original: Callable[..., Any], owner: Any, *args: Any, **kwargs: Any) -> Any:
    """Discard the gradients of the owner's tables, which ``set_to_none=False`` would not reveal."""
    if any(table.is_pending for table in anchors.list_tables()):
        parameters = owner.parameters() if isinstance(owner, Module) else parameters_of(owner)
        for gradient in anchors.find_tables(parameters):
            gradient.discard()
    return original(owner, *args, **kwargs)
