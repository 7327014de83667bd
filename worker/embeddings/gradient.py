"""Accumulates a hosted table's gradient, and applies it when the job's optimizer steps.

The table is represented in the model by its *anchor*, a parameter of one element. The optimizer
that contains the anchor steps the table. The anchor's gradient is 0, or NaN if the table's is not
finite, so averaging it makes GradScaler skip a step on all ranks.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Mapping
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
from gradsum.worker.compat.tensors import get_version, get_view_base
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.embeddings.creation import Timings, tune_partitions
from gradsum.worker.embeddings.identity import RowIdentity
from gradsum.worker.embeddings.optimizers import IdleCheck, find_group, install_hooks
from gradsum.worker.embeddings.rule import Rule
from gradsum.worker.embeddings.table import Gradient, Table
from gradsum.worker.embeddings.watching import Watch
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
        chosen: The update rule's other arguments that the script has passed.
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
        chosen: Mapping[str, Any],
        *,
        timings: Timings | None,
    ) -> None:
        self.client, self.name, self.lr = client, table.spec.name, lr
        self._table, self._timings, self.is_used = table, timings, False
        self.identity = RowIdentity(table)
        self.idle = IdleCheck(client, self.name, lr is not None or "optimizer" in chosen)
        self.rule = Rule(table, chosen)
        self._steps = self._most_rows = self._stamp = 0
        self.anchor = Parameter()
        self._arriving: list[tuple[int, Part]] = []  # with the ID of their backward pass
        self._parts: list[Part] = []
        self._merged: Gradient | None = None
        self._factor = 1.0  # from clipping
        self._stepping: Optimizer | None = None  # the outermost one
        self._is_applied = False
        self._skipping: Optimizer | None = None  # a wrapper around it will report the same skip
        self._hidden: Tensor | None = None  # the anchor's gradient, while SparseAdam steps
        self._thread = threading.get_ident()  # the script's
        self._watch: Watch | None = None  # of the anchor's gradient
        self._hooked: Watch | None = None  # of one pass's part of that gradient
        self._own_version = 0  # of that gradient, before DDP writes the mean to it
        self._is_averaged = client.session.size == 1  # known of the anchor, by gradsum or DDP
        self._is_consumed = False  # a step has applied the rows' gradient; the anchor's is left
        self._lacks_consumed = False  # a backward pass has added to that gradient
        self._is_late = False  # the optimizer has yet to use that gradient, for cross_barrier
        self._had_rows = False  # in the last step
        self._is_modified = False  # the anchor's gradient, but not that of the rows
        self._has_warned = False
        self._received: Tensor | None = None  # this pass's gradient of the anchor itself
        self._penalty: Tensor | None = None  # the sum of the magnitudes of those
        self._tracker = StepTracker(self, None)
        install_hooks()
        mark_hosted()
        patches.ZERO_GRAD.install(_zero_grad)

    def follow(self, anchor: Parameter) -> None:
        """Use ``anchor`` from now on. Some conversions of a module replace its parameters."""
        self.identity.stop_watching()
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
        self.identity.stop_watching()
        self._stop_watching()
        self._tracker.close()
        anchors.unregister(self.anchor)
        self._table.close(wait=wait)

    # -- backward -----------------------------------------------------------------------------

    def attach(self, ids: Tensor, rows: Tensor) -> Tensor:
        """Return ``rows``, whose gradient will be added to that of the rows ``ids``."""
        if get_running_node() is None:  # not a recomputation
            self._thread = threading.get_ident()
        apply: Callable[..., Tensor] = _Attach.apply
        return apply(self.anchor, (ids, rows), self._arriving)

    def _receive(self, grad: Tensor | None) -> Tensor | None:
        """Keep the anchor's gradient 0 or NaN, even if the loss depends on the anchor's value."""
        self.note_changes()
        # The nested callback runs after DDP's, which writes the mean to the anchor's gradient.
        call_after_backward(lambda: call_after_backward(self._finish_pass))
        self._received = None if grad is None else grad.detach()
        if grad is None:
            return None
        self._hooked = Watch(grad * 0, threading.get_ident(), sees_hooks=True)
        return self._hooked.tensor

    def _release_hooked(self) -> bool:
        """Return whether a hook of the script has clamped the anchor's gradient in this pass."""
        watch = self._hooked
        self._hooked = None
        if watch is not None:
            watch.close()
        return watch is not None and watch.is_bounded

    def _accumulate(self, anchor: Tensor) -> None:
        """Keep the parts of this backward pass. ``torch.autograd.grad`` does not get here."""
        task = get_backward_id()
        if self._factor != 1:
            self._parts = [(ids, grad * self._factor) for ids, grad in self._parts]
        self._parts += [part for source, part in self._arriving if source == task]
        self._arriving[:] = [entry for entry in self._arriving if entry[0] != task]
        self._merged = None
        self._factor = 1.0
        self._lacks_consumed = self._is_consumed
        self._is_late = False
        if self._release_hooked():
            self._is_modified = True
        if self._penalty is None:
            self._penalty = self._received
        elif self._received is not None:
            self._penalty = self._penalty.abs() + self._received.abs()
        if anchor.grad is not None:
            self._own_version = get_version(anchor.grad)
        if len(self._parts) > _MERGE_AFTER:
            self._merge_parts()
        self.idle.count_pass(self.anchor)

    def _finish_pass(self) -> None:
        self._release_hooked()
        grad = self.anchor.grad
        if grad is not None and not self._is_averaged:
            is_bucket = get_view_base(grad) is not None
            self._is_averaged = is_bucket or get_version(grad) != self._own_version
        self.watch_changes()

    def watch_changes(self) -> None:
        """Observe the anchor's gradient, in order to detect changes that the rows would miss."""
        self._stop_watching()
        grad = self.anchor.grad
        if grad is not None and get_running_node() is None:  # not in a backward pass
            self._watch = Watch(grad, self._thread)

    def note_changes(self) -> None:
        """Take in what the script has done to the anchor's gradient since ``watch_changes``."""
        watch = self._stop_watching()
        grad = self.anchor.grad
        if grad is None:
            if self._hidden is None:
                self.discard()
        elif watch is not None:
            # DDP replaces a gradient with a view when it rebuilds its buckets.
            is_replaced = grad is not watch.tensor and get_view_base(grad) is None
            writes = watch.writes
            if self._is_late:  # the mean arrives by a write too
                writes = {name for name in writes if "zero" in name or "fill" in name}
            if writes or is_replaced:
                self._is_modified = bool(self._parts)
                self._is_consumed = self._lacks_consumed  # else the script has zeroed it

    def _stop_watching(self) -> Watch | None:
        watch = self._watch
        self._watch = None
        if watch is not None:
            watch.close()
        return watch

    @property
    def is_pending(self) -> bool:
        """Whether ``zero_grad()`` has anything to reset."""
        return bool(self._parts) or self._is_consumed or self._penalty is not None

    def discard(self) -> None:
        """Forget the accumulated gradient."""
        self._stop_watching()
        self._parts = []
        self._merged = None
        self._factor = 1.0
        self._penalty = None
        self._is_consumed = False
        self._lacks_consumed = False
        self._is_modified = False

    def _merge_parts(self) -> None:
        if len(self._parts) > 1:
            ids, inverse = torch.cat([ids for ids, _ in self._parts]).unique(return_inverse=True)
            grads = torch.cat([grad for _, grad in self._parts])
            total = grads.new_zeros(len(ids), grads.shape[1])
            self._parts = [(ids, total.index_add_(0, upload(inverse, grads.device), grads))]

    def _fetch_gradient(self, loss_scale: Tensor | None) -> tuple[Gradient | None, float]:
        """Return the gradient and the loss scale on the host, after one wait for the device."""
        self._merge_parts()
        rows = self._parts[0][1] if self._parts and self._merged is None else None
        wanted = rows, self._penalty, loss_scale
        copies = iter(Download([t for t in wanted if t is not None]).wait())
        rows, penalty, loss_scale = (None if x is None else next(copies) for x in wanted)
        self._check_penalty(penalty)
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
        self.note_changes()
        self.watch_changes()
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
            self.identity.read_anchor(self.anchor)  # before the optimizer changes it
            self.note_changes()
            if self._is_applied:  # overlaps with the sums of the dense gradients
                self._apply(step)

    def end_step(self, step: Step) -> None:
        if step.optimizer is not self._stepping:
            return
        self._stepping = None
        self.restore_anchor_gradient()
        if not self._is_applied:
            self._stop_watching()  # the optimizer may have written to the gradient
            self.note_changes()
            self._apply(step)
        self.identity.stamp_anchor(self.anchor, self._stamp)
        self._is_late = _is_delayed(step.optimizer)
        if not self._is_late:  # torch's fast kernels need plain parameters
            self.identity.watch_anchor(self.anchor)
        self._is_consumed = self._had_rows and self.anchor.grad is not None
        self.watch_changes()

    def _apply(self, step: Step) -> None:
        self.is_used = True
        self.idle.mark_step()
        self._arriving.clear()
        self._had_rows = bool(self._parts)
        group = find_group(step.optimizer, self.anchor)
        if step.skipped:
            updates = self._table.skip_step()
        else:
            self._check_gradient()
            self.identity.check_saved()
            scale = self._compute_scale() * (-1 if group.get("maximize") else 1)
            gradient, loss_scale = self._fetch_gradient(step.loss_scale)
            if self.client.session.settings.nan_guard and gradient is not None:
                if not torch.from_numpy(gradient.values).isfinite().all():
                    raise describe_nonfinite(self.name, self.client.session.rank)
            lr = self._find_lr(group)
            if self.anchor.requires_grad or gradient is not None:
                # The anchor's averaged gradient also reaches the ranks that have used no row.
                has_gradient = gradient is not None or self.anchor.grad is not None
                self.rule.follow(step.optimizer, self.anchor, self.lr, has_gradient)
            updates = self._table.step(gradient, scale / loss_scale, lr)
            updates += self.anchor.requires_grad
            self._tune(0 if gradient is None else len(gradient.ids))
        # cross_barrier applies weight decay after the step has ended, which only 0 survives.
        decays_later = group.get("weight_decay") and _is_delayed(step.optimizer)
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

    # -- code that misses the rows ------------------------------------------------------------

    def _check_gradient(self) -> None:
        """Refuse a step whose gradient is not the one that the script has left in ``.grad``."""
        if self._is_consumed:
            raise UsageError(
                f"the gradient of table {self.name!r} was not reset after its last step, and a "
                "table cannot apply a gradient twice",
                tensor=self.name,
                hint="call zero_grad() between the steps of its optimizer",
            )
        if not self._is_modified:
            return
        text = (
            f"the gradient of table {self.name!r} was modified through its anchor's .grad, which "
            "does not affect the rows"
        )
        hint = "leave the anchor out, or scale the loss, or use clip_grad_norm_ or zero_grad()"
        reducers = self.client.features.select(Gradients)
        if self._is_averaged or any(other.holds({id(self.anchor)}) for other in reducers):
            raise UsageError(text, tensor=self.name, hint=hint)
        if not self._has_warned:  # the script may only be averaging it, as the table does
            self._has_warned = True
            warn_of_result(_log, "%s: %s", text, hint)

    def _check_penalty(self, penalty: Tensor | None) -> None:
        if penalty is not None and 0 < abs(penalty.item()) < math.inf:
            raise UsageError(
                f"the loss depends on the anchor of table {self.name!r}, but a penalty on "
                "parameters() does not reach the rows",
                tensor=self.name,
                hint="apply it to the table's output, and leave the anchor out",
            )

    # -- the script's optimizers --------------------------------------------------------------

    def save_state(self, optimizer: Optimizer) -> SavedState | None:
        return SavedState({"has_state": True}, {}) if self.rule.belongs_to(optimizer) else None

    def load_state(self, optimizer: Optimizer, state: SavedState | None) -> None:
        if state is not None:
            self.rule.add_heir(optimizer)

    def hide_anchor_gradient(self) -> None:
        """Make an optimizer pass over the anchor, until ``restore_anchor_gradient``."""
        if self.anchor.grad is not None:
            self._hidden, self.anchor.grad = self.anchor.grad, None

    def restore_anchor_gradient(self) -> None:
        """Undo ``hide_anchor_gradient``, if it was called."""
        if self._hidden is not None:
            self.anchor.grad, self._hidden = self._hidden, None


def _is_delayed(optimizer: Optimizer) -> bool:
    """Return whether an optimizer updates its parameters after its step, for ``cross_barrier``."""
    return bool(getattr(optimizer, "_delayed", None))


@untraced
def _zero_grad(original: Callable[..., Any], owner: Any, *args: Any, **kwargs: Any) -> Any:
    """Discard the gradients of the owner's tables, which ``set_to_none=False`` would not reveal."""
    if any(table.is_pending for table in anchors.list_tables()):
        parameters = owner.parameters() if isinstance(owner, Module) else parameters_of(owner)
        for gradient in anchors.find_tables(parameters):
            gradient.discard()
    return original(owner, *args, **kwargs)
