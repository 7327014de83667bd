"""Accumulates a hosted table's gradient, and applies it when the job's optimizer steps.

The table is represented in the model by its *anchor*, a parameter of one element. The optimizer
that contains the anchor steps the table. The anchor's gradient is 0, or NaN if the table's is not
finite, so averaging it makes GradScaler skip a step on all ranks.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.tensors import anchors
from gradsum.worker.tensors.dynamo import untraced
from gradsum.worker.training.sharded.patches import mark_hosted
from gradsum.worker.training.steps.patching import find_inner_optimizers, wrap_once
from gradsum.worker.training.steps.tracker import Step, StepListener, StepTracker, parameters_of
from gradsum.worker.training.tables.table import Gradient, Table

_MERGE_AFTER: Final = 16  # parts, which bounds the memory of a long accumulation
_WARN_AFTER: Final = 100  # backward passes without a first step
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
        ctx.parts.append((torch._C._current_graph_task_id(), (ctx.ids, grad)))
        return (grad * 0).sum().reshape(1).to(ctx.dtype), None, None


class TableGradient(StepListener):
    """The gradient of one table on one rank.

    Args:
        get_lr: Returns the table's learning rate, or None to use that of the anchor's group.
        after_step: Called with the optimizer after each update.
    """

    state_name = "hosted_table"

    def __init__(
        self,
        client: Client,
        table: Table,
        get_lr: Callable[[], float | None],
        after_step: Callable[[Optimizer], None],
    ) -> None:
        self.client, self.name = client, table.spec.name
        self._table, self._get_lr, self._after_step = table, get_lr, after_step
        self.anchor = Parameter()
        self._arriving: list[tuple[int, Part]] = []  # with the ID of their backward pass
        self._parts: list[Part] = []
        self._merged: Gradient | None = None
        self._factor = 1.0  # from clipping
        self._passes = 0  # before the first step
        self._stepping: Optimizer | None = None  # the outermost one
        self._is_applied = self._has_warned = False
        self._skipping: Optimizer | None = None  # a wrapper around it will report the same skip
        self._consumed: int | None = None  # the version of the anchor's gradient, until it is reset
        self._expected: tuple[Tensor, int] | None = None  # the anchor's gradient and its version
        self._has_reported_change = False
        self._tracker = StepTracker(self, None)
        mark_hosted()
        wrap_once(Optimizer, "zero_grad", _zero_grad)
        wrap_once(Module, "zero_grad", _zero_grad)

    def follow(self, anchor: Parameter) -> None:
        """Use ``anchor`` from now on. Some conversions of a module replace its parameters."""
        anchors.unregister(self.anchor)
        self.anchor, requires_grad = anchor, anchor.requires_grad
        anchor.requires_grad_(True)
        anchor.register_hook(self._discard_if_cleared)
        anchor.register_post_accumulate_grad_hook(self._accumulate)
        anchor.requires_grad_(requires_grad)
        self._tracker.add_parameters([anchor])
        anchors.register(anchor, self)

    def close(self) -> None:
        """Stop following the optimizer."""
        self._tracker.close()
        anchors.unregister(self.anchor)

    # -- backward -----------------------------------------------------------------------------

    def attach(self, ids: Tensor, rows: Tensor) -> Tensor:
        """Return ``rows``, whose gradient will be added to that of the rows ``ids``."""
        apply: Callable[..., Tensor] = _Attach.apply
        return apply(self.anchor, (ids, rows), self._arriving)

    def _discard_if_cleared(self, _: object = None) -> None:
        if self.anchor.grad is None:
            self.discard()
        elif self._consumed == self.anchor.grad._version and not self._has_warned:
            self._has_warned = True
            text = "a step resets the gradient of table %r, even though zero_grad() was not called"
            _log.warning(text, self.name)

    def _accumulate(self, _: Tensor) -> None:
        """Keep the parts of this backward pass. ``torch.autograd.grad`` does not get here."""
        task = torch._C._current_graph_task_id()
        if self._factor != 1:
            self._parts = [(ids, grad * self._factor) for ids, grad in self._parts]
        self._parts += [part for each, part in self._arriving if each == task]
        self._arriving[:] = [entry for entry in self._arriving if entry[0] != task]
        self._merged, self._factor, self._expected = None, 1.0, None
        # The nested callback runs after DDP's, which writes the mean to the anchor's gradient.
        queue = torch.autograd.Variable._execution_engine.queue_callback
        queue(lambda: queue(self.record_version))
        if len(self._parts) > _MERGE_AFTER:
            self._merge_parts()
        self._passes += 1
        if self._passes == _WARN_AFTER:
            text = "table %r has had %d backward passes but no step: is its anchor in an optimizer?"
            _log.warning(text, self.name, _WARN_AFTER)

    def record_version(self) -> None:
        """Record the anchor's gradient, in order to detect changes that the rows would miss."""
        grad = self.anchor.grad
        if grad is not None and torch._C._current_autograd_node() is None:  # not in a backward pass
            self._expected = grad, grad._version

    def warn_if_modified(self) -> None:
        """Warn once if the anchor's gradient has changed since ``record_version``."""
        grad, expected, self._expected = self.anchor.grad, self._expected, None
        if grad is None or expected is None or not self._parts or self._has_reported_change:
            return
        if grad is not expected[0] or grad._version != expected[1]:
            self._has_reported_change = True
            _log.warning(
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
            self._parts = [(ids, total.index_add_(0, inverse.to(grads.device), grads))]

    def _get_gradient(self) -> Gradient | None:
        self._discard_if_cleared()
        if self._parts and self._merged is None:
            self._merge_parts()
            ids, values = (each.cpu().contiguous().numpy() for each in self._parts[0])
            if (used := ids != self._table.spec.padding_idx).all():
                self._merged = Gradient(ids, values)
            else:
                self._merged = Gradient(ids[used], values[used])
        return self._merged

    # -- clipping and steps -------------------------------------------------------------------

    def _compute_scale(self, loss_scale: Tensor | None) -> float:
        """Return the factor from the sum of the ranks' gradients to the one that is applied."""
        owners = (each for each in self.client.gradient_owners if each.holds({id(self.anchor)}))
        is_mean = all(getattr(each, "_average", True) for each in owners)
        divisor = self.client.session.size if is_mean else 1
        return self._factor / divisor / (1.0 if loss_scale is None else float(loss_scale))

    def compute_norm(self, order: float) -> float:
        """Return the norm of the averaged gradient. All ranks must call this."""
        if not order > 0:
            raise ValueError(f"norm_type must be positive with table {self.name!r}, got {order}")
        gradient = self._get_gradient()
        scale = self._compute_scale(self._tracker.read_unscaled_scale())
        return self._table.compute_norm(gradient, scale, order)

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
            if not self._is_applied:
                self._apply(step)
            self._consumed = None if self.anchor.grad is None else self.anchor.grad._version

    def _apply(self, step: Step) -> None:
        self._passes = _WARN_AFTER
        self._arriving.clear()
        if step.skipped:
            self._table.skip_step()
        else:
            groups = step.optimizer.param_groups
            group = next((g for g in groups if any(p is self.anchor for p in g["params"])), {})
            scale = self._compute_scale(step.loss_scale) * (-1 if group.get("maximize") else 1)
            self._table.step(self._get_gradient(), scale, self._find_lr(group))
            self._after_step(step.optimizer)
        self.discard()

    def _find_lr(self, group: dict[str, Any]) -> float:
        lr = group.get("lr") if self._get_lr() is None else self._get_lr()
        if lr is None or not 0 <= float(lr) < math.inf:
            raise UsageError(
                f"the learning rate of table {self.name!r} is {lr}",
                tensor=self.name,
                hint="set the table's lr to a finite number that is not negative",
            )
        return float(lr)


@untraced
def _zero_grad(original: Callable[..., Any], owner: Any, *args: Any, **kwargs: Any) -> Any:
    """Discard the gradients of the owner's tables, which ``set_to_none=False`` would not reveal."""
    if any(each.is_pending for each in anchors.list_tables()):
        parameters = owner.parameters() if isinstance(owner, Module) else parameters_of(owner)
        for gradient in anchors.find_tables(parameters):
            gradient.discard()
    return original(owner, *args, **kwargs)
