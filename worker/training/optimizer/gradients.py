"""Registers the gradients of a wrapped optimizer, and decides when to push them to the servers.

A *window* is one gradient accumulation period, usually the backward passes of one step.

- A gradient is pushed by the autograd hook that completes it, or else when the window closes.
- A gradient whose hook did not fire is declared ABSENT (V5), unless it was assigned manually.
- A gradient is not modified while its sum is in flight (V4).
- All tensors of an optimizer share one packing group and one window number (V1).
- Parameters participate from the window in which they first appear. Frozen ones are registered and
  ABSENT (V3).
- A parameter that replaces one of the same name, shape and dtype inherits its key.
- Several optimizers may share a parameter, and any of them may step. They keep references to each
  other, and receive their sums in separate buffers.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Iterator, Set
from functools import partial
from typing import Any

import torch

from gradsum.errors import StallTimeout, UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.dynamo import untraced
from gradsum.worker.tensors.parameter_names import ParameterNames
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of
from gradsum.worker.training.compression_state import CompressionState
from gradsum.worker.training.hierarchical.bucket_pushes import pushes_for
from gradsum.worker.training.optimizer.divergence_checks import DiscardCheck, LearningRateCheck
from gradsum.worker.training.optimizer.parameter_usage import ForwardOrder
from gradsum.worker.training.optimizer.parameters import GradientRound, Tracked, will_accumulate
from gradsum.worker.training.optimizer.window import FirstWindow, Window


class Gradients:
    """Averages the gradients of one optimizer across ranks, driven by autograd hooks.

    Blocking methods raise the error of a failed reduction, or StallTimeout after ``stall_timeout``.
    """

    def __init__(
        self,
        client: Client,
        naming: ParameterNames,
        compressor: Compressor,
        passes: int,
        order: ForwardOrder | None,
        groups: list[dict[str, Any]],
        compression: CompressionState,
        *,
        average: bool = True,
    ) -> None:
        """Prepare to reduce the gradients of ``groups``; ``track_parameters`` registers them.

        With ``average=False``, gradients are summed instead of averaged.
        """
        self._client = client
        self._session = client.session
        self._naming = naming
        self._compressor = compressor
        self._window = Window(passes)
        self._tracked: list[Tracked] = []
        self._index: dict[str, int] = {}
        self._all_gradients = client.gradient_owners
        self._overlapping: weakref.WeakSet[Gradients] = weakref.WeakSet()
        self.group = client.session.next_group()
        self._average = average
        self._compression = compression
        self._pushes = pushes_for(
            client, groups, self._tracked, self._overlapping, average, compression
        )
        client.gradient_owners.add(self)
        self._order = order
        self._discards = DiscardCheck(self._session, self.group)
        self.rates = LearningRateCheck(self._session, self.group)
        self._no_sync_depth = 0
        self._irregular: set[int] = set()  # fired more often in window 1 than ``passes`` declares
        self._passive = False  # another optimizer of the same parameters is stepping
        self._stale = False  # pushes of the open window were for another optimizer's step

    def move_to(self, client: Client, groups: list[dict[str, Any]]) -> Gradients:
        """Remove the hooks, and return a new instance for the same parameters in another job."""
        for tracked in self._tracked:
            tracked.unhook()
        self._naming.forget()
        if self._compression.tracker is not None:
            self._compression.tracker.session = client.session
        passes = self._window.passes
        found = Gradients(
            client,
            self._naming,
            self._compressor,
            passes,
            self._order,
            groups,
            self._compression,
            average=self._average,
        )
        found.track_parameters(groups)
        return found

    # -- registration ------------------------------------------------------------------------

    def track_parameters(self, groups: list[dict[str, Any]]) -> None:
        """Register parameters that are new in ``groups``; hook those that require a gradient."""
        fresh = [(n, p) for n, p in self._naming.fresh(groups) if p.dtype in SUMMABLE]
        if fresh:
            self._register(fresh)
        reference = weakref.ref(self)
        for index, tracked in enumerate(self._tracked):
            if not tracked.hooks and tracked.parameter.requires_grad:
                tracked.hook(
                    partial(_pre_accumulate_hook, reference, index),
                    partial(_post_accumulate_hook, reference, index),
                )

    def _register(self, fresh: list[tuple[str, torch.Tensor]]) -> None:
        first = self._window.version
        specs = [
            spec_of(f"{self.group}/{name}", p, Policy(pack=self.group), first, self._wire(p))
            for name, p in fresh
        ]
        new = [
            self._pushes.registered(p, spec)
            for spec, (_, p) in zip(specs, fresh, strict=True)
            if spec.name not in self._index
        ]
        part = self.group if not self._tracked else f"{self.group}+{len(self._tracked)}"
        keys = dict(
            zip((s.name for s in new), self._session.register(new, part), strict=True)
            if new
            else ()
        )
        for spec, (_, parameter) in zip(specs, fresh, strict=True):
            if spec.name in keys:
                self._index[spec.name] = len(self._tracked)
                self._tracked.append(Tracked(parameter, spec, keys[spec.name]))
            else:
                self._replace(self._tracked[self._index[spec.name]], parameter, spec.shape)
        self._window.grow(len(new))
        self._pushes.grow(len(new), self.group)
        self._link_overlapping({id(parameter) for _, parameter in fresh})

    def _replace(self, tracked: Tracked, parameter: torch.Tensor, shape: tuple[int, ...]) -> None:
        if shape != tracked.spec.shape or SUMMABLE[parameter.dtype][0] != tracked.spec.dtype:
            raise UsageError(
                f"parameter {tracked.spec.name!r} was replaced by one of another shape or dtype",
                tensor=tracked.spec.name,
                hint="create a new optimizer and wrap it",
            )
        tracked.unhook()
        tracked.parameter = parameter

    def _wire(self, parameter: torch.Tensor) -> str | None:
        return self._compressor.form_for(parameter, alone=self._session.alone)

    # -- backward ----------------------------------------------------------------------------

    def before_accumulation(self, index: int) -> None:
        """Finish any sum in flight for a gradient before autograd adds to it (protocol rule V4)."""
        tracked = self._tracked[index]
        if tracked.step_pending:
            raise UsageError(
                f"{tracked.spec.name!r} was used before its delayed step() was applied "
                "(cross_barrier=True)",
                tensor=tracked.spec.name,
                hint="call optimizer.flush() before a parameter is used outside the model's "
                "modules, or where the first step did not use it; pass a compiled model as model=",
            )
        if self._compression.tracker is not None:
            self._compression.detect_manual_step()
            if self._compression.means and will_accumulate(tracked.parameter):
                self._withdraw_means()
        if self._passive or not self._window.has_all_passes(index):
            return
        if self._window.needs_counts and index not in self._irregular:
            self._await_counts()
        if self._window.is_complete(index) and will_accumulate(tracked.parameter):
            self._end_early(index)

    def after_accumulation(self, index: int) -> None:
        """Count an accumulation into a gradient, and push it if no more are expected."""
        if self._stale:
            return
        if self._window.needs_counts:
            if self._pushes.waits:  # all ranks must begin with early pushes at the same hook
                self._await_counts()
            self._poll_counts()
        if self._window.fire(index, no_sync=self._no_sync_depth > 0) and not self._passive:
            self._check_finite(index)
            self._pushes.push(index, self._window.version)
            self._window.mark_pushed(index)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context manager in which gradients accumulate locally without being pushed."""
        self._no_sync_depth += 1
        try:
            yield
        finally:
            self._no_sync_depth -= 1

    def _end_early(self, index: int) -> None:
        """Average the gradients now, because an unexpected extra backward pass has begun.

        The extra pass adds to the averaged gradients, and the total is averaged again. This is
        correct, because averaging leaves the part that is equal on all ranks unchanged. All ranks
        must do this in the same pass, which is verified by an additional reduction to which no rank
        may contribute.
        """
        fired = [self._tracked[each] for each in self._window.fired]
        cleared = [tracked for tracked in fired if not tracked.has_grad()]  # by model.zero_grad()
        for round_ in self._end():
            if round_.wait() and len(cleared) < len(fired) and round_.tracked not in cleared:
                round_.finish()
                self._divide_sum(round_.tracked.parameter)
                round_.tracked.mark_modified()
                self._record_mean(round_)
        self._withdraw_means()
        pushed = [round_.wait() for round_ in self._pushes.drop(self._window.close([]))]
        if any(pushed):
            name = self._tracked[index].spec.name
            raise UsageError(
                f"a further backward pass reached {name!r} before step() on rank "
                f"{self._session.rank}, while other ranks had already called step()",
                tensor=name,
                hint="all ranks must agree whether to step(): if gradients decide it, call "
                "optimizer.synchronize() first; if ranks make different numbers of backward "
                "passes, pass the largest as backward_passes_per_step=",
            )
        self._window.continue_step()

    def _divide_sum(self, parameter: torch.Tensor) -> None:
        """Divide a summed gradient by the world size, since every rank will push it again."""
        if not self._average and parameter.grad is not None:
            with torch.no_grad():
                parameter.grad.div_(self._session.size)

    def _record_mean(self, round_: GradientRound) -> None:
        tracked = round_.tracked
        if tracked.coder is not None and tracked.parameter.grad is not None:
            self._compression.record_mean(tracked.segment, tracked.parameter.grad)

    def _withdraw_means(self) -> None:
        """Restore the local gradients where compressed averages have not been applied yet."""
        for tracked in self._tracked:
            own = self._compression.withdraw_mean(tracked.parameter)
            if own is not None:
                tracked.take(own)
                tracked.mark_modified()

    # -- the end of a window -----------------------------------------------------------------

    @property
    def windows(self) -> int:
        """The number of accumulation windows closed so far."""
        return self._window.version - 1

    @property
    def touched(self) -> bool:
        """Whether backward has produced gradients in the current accumulation window."""
        return self._window.touched and not self._passive

    @property
    def synchronized(self) -> bool:
        """Whether the gradients have been averaged, with no backward pass or step since."""
        return self._window.synchronized

    @property
    def waits(self) -> bool:
        """Whether closing an accumulation window blocks until all sums have arrived."""
        return self._pushes.waits

    @property
    def shares_parameters(self) -> bool:
        """Whether another wrapped optimizer contains some of the same parameters."""
        return bool(self._overlapping)

    def close(self, groups: list[dict[str, Any]], *, stepping: bool = False) -> None:
        """Close the accumulation window, and wait until all gradients are averaged.

        Args:
            groups: The optimizer's parameter groups.
            stepping: Whether the step follows immediately, with no backward pass in between.
        """
        rounds = self.close_async(groups)
        present = [round_ for round_ in rounds if round_.wait()]
        for round_ in present:  # after all waits, so that a device's sums are copied together
            round_.finish()
        if self._compression.stateful:
            self._compression.discard(r.tracked.parameter for r in rounds if not r.wait())
            for round_ in () if stepping else present:
                self._record_mean(round_)
        self._discards.last_completed = self.windows
        self.mark_consumed()
        self._suspend_overlapping()

    def close_async(self, groups: list[dict[str, Any]]) -> list[GradientRound]:
        """Close the accumulation window, and return its reductions without waiting for them."""
        self._session.check()
        self.track_parameters(groups)
        self._naming.require_current()
        if self._stale:
            self._drop_window()
        self._passive = self._stale = False
        self._compression.detect_manual_step()
        if self._compression.means:
            self._withdraw_means()
        self._compression.mark_summed()
        return self._end()

    def _find_unsent(self) -> list[int]:
        """Return the indices of the gradients that still need to be pushed.

        All are validated first, so that an error cannot leave them partially sent.
        """
        sent = self._window.pushed
        if len(sent) == len(self._tracked):
            return []
        modified = [
            i for i, each in enumerate(self._tracked) if i not in sent and each.is_modified()
        ]
        push = [i for i in self._window.unsent(modified) if self._tracked[i].has_grad()]
        for index in push:
            self._check_finite(index)
        return push

    def _check_finite(self, index: int) -> None:
        if self._session.settings.nan_guard:
            self._tracked[index].require_finite(self._session.rank)

    def _end(self) -> list[GradientRound]:
        push = self._find_unsent()
        first = self._window.first_window()
        end = self._window.close(push)
        self._report_first_window(first)
        return self._pushes.end(end)

    def discard(self, groups: list[dict[str, Any]]) -> None:
        """Discard the accumulated gradients and their pending sums, for ``zero_grad``.

        If there are any, this ends the accumulation window (protocol rule V1).
        """
        if self.touched:
            self._session.check()
            self.track_parameters(groups)
            self._drop_window()
            self._discards.add(self.windows)
            self._suspend_overlapping()
        self._compression.discard(tracked.parameter for tracked in self._tracked)
        self._window.synchronized = False

    def _drop_window(self) -> None:
        first = self._window.first_window()
        end = self._window.close([])
        self._report_first_window(first)
        self._pushes.drop(end)

    def mark_step(self) -> None:
        """Record the end of an optimizer step, so that the next one synchronizes again."""
        self._window.synchronized = False
        self.mark_consumed()
        self._session.mark_step()

    def mark_consumed(self) -> None:
        """Mark all current gradients as consumed, so that they are only sent again if modified."""
        for tracked in self._tracked:
            tracked.mark_consumed()

    def catch_up(self) -> None:
        """Set the count of gradient accumulation windows to the job's, after joining it late."""
        begun = max((self._session.begun(t.key) for t in self._tracked), default=0)
        self._window.version = max(self._window.version, begun + 1)

    def change_passes(self, passes: int) -> None:
        """Change the number of backward passes per step, from the next accumulation window on."""
        if self._window.touched:
            raise UsageError(
                "backward_passes_per_step cannot change between backward() and step()",
                hint="call it right after step()",
            )
        self._window.change_passes(passes)

    # -- several optimizers over one parameter -------------------------------------------------

    def _link_overlapping(self, fresh: set[int]) -> None:
        """Stop other optimizers from sending the gradients of the parameter ids in ``fresh``.

        The most recently wrapped optimizer pushes the gradients until another one steps.
        """
        for other in list(self._all_gradients):
            if other is not self and other.holds(fresh):
                self._overlapping.add(other)
                other._overlapping.add(self)
                other.suspend_pushes(frozenset())

    def holds(self, parameters: set[int]) -> bool:
        """Return whether this optimizer contains any of the given parameter ids."""
        return any(id(tracked.parameter) in parameters for tracked in self._tracked)

    def _suspend_overlapping(self) -> None:
        """Stop optimizers that share parameters with this one from pushing during backward."""
        if self._overlapping:
            summed = {id(tracked.parameter) for tracked in self._tracked}
            for other in list(self._overlapping):
                other.suspend_pushes(summed)

    def suspend_pushes(self, summed: Set[int]) -> None:
        """Stop pushing gradients during backward until this optimizer's next step.

        Args:
            summed: Ids of parameters whose gradients another optimizer has already consumed.
        """
        if not self._passive:
            self._passive, self._stale = True, self._window.touched
            if not summed:
                self._pushes.copy_gradients()
        if not self._stale:
            self._window.forget()
        for tracked in self._tracked:
            if id(tracked.parameter) in summed:
                tracked.mark_consumed()

    # -- the hook counts of window 1 ---------------------------------------------------------

    def _report_first_window(self, first: FirstWindow | None) -> None:
        """Report to the coordinator how often and in which order gradient hooks fired.

        The report covers the first optimizer step.
        """
        if first is None:
            return
        keys = [tracked.key for tracked in self._tracked]
        counts = {keys[i]: count for i, count in first.counts.items()}
        self._session.report_window(self.group, counts, [keys[i] for i in first.order])
        self._pushes.set_priorities(first.order, self._order)
        self._irregular = first.counts.keys() - self._window.filter_counts(first.counts)

    def _poll_counts(self) -> None:
        """Enable sending gradients during backward, once it is known when each is complete.

        This requires every rank's report of how often its gradient hooks fire per step.
        """
        merged = self._session.firings(self.group)
        if merged is not None:
            here = {tracked.key: i for i, tracked in enumerate(self._tracked)}
            found = {here[key]: n for key, n in merged.items() if key in here}
            self._window.set_counts(self._window.filter_counts(found))

    def _await_counts(self) -> None:
        """Wait until all ranks have reported how often gradient hooks fired in the first step."""
        deadline = time.monotonic() + self._session.settings.stall_timeout
        while self._window.needs_counts:
            self._session.check()
            self._poll_counts()
            if time.monotonic() > deadline:
                raise StallTimeout(
                    f"{self.group}: not all ranks have completed their first step()",
                    hint="gradsum status shows what they are waiting for",
                )
            time.sleep(0.0005)


@untraced
def _pre_accumulate_hook(owner: weakref.ref[Gradients], index: int, _grad: torch.Tensor) -> None:
    alive = owner()
    if alive is not None:
        alive.before_accumulation(index)


@untraced
def _post_accumulate_hook(
    owner: weakref.ref[Gradients], index: int, _parameter: torch.Tensor
) -> None:
    alive = owner()
    if alive is not None:
        alive.after_accumulation(index)
