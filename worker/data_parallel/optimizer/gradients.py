"""Registers the gradients of a wrapped optimizer, and decides when to push them to the servers.

A *window* is one gradient accumulation period, usually the backward passes of one step.

- A gradient is pushed by the autograd hook that completes it, or else when the window closes.
- A gradient whose hook did not fire is declared ABSENT (V5), unless it was assigned manually.
- A gradient is not modified while its sum is in flight (V4).
- All tensors of an optimizer share one packing group and one window number (V1).
- Parameters participate from the window in which they first appear. Frozen ones are registered and
  ABSENT (V3).
- A parameter that replaces one of the same name, shape and dtype inherits its key.
- A split parameter is averaged over its holders only, and not sent at all if it has just one.
- Several optimizers may share a parameter, and any of them may step. They keep references to each
  other, and receive their sums in separate buffers.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, Mapping, Set
from functools import partial
from typing import Any

import torch

from gradsum.errors import StallTimeout, UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.memory_forecast import check_host_memory
from gradsum.worker.calls.row_sums import header_spec
from gradsum.worker.compat.autograd import will_accumulate
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel import sparse_option as sparse
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.hierarchical.two_level_sums import sums_by_machine
from gradsum.worker.data_parallel.optimizer.divergence_checks import (
    DiscardCheck,
    create_drift_check,
)
from gradsum.worker.data_parallel.optimizer.gpu_choice import (
    GpuMachine,
    Obstacle,
    choose_gpu_machine,
)
from gradsum.worker.data_parallel.optimizer.gpu_pushes import GpuPushes
from gradsum.worker.data_parallel.optimizer.gradient_pushes import Pushes
from gradsum.worker.data_parallel.optimizer.gradient_scale import GradientScale
from gradsum.worker.data_parallel.optimizer.machine_pushes import BucketPushes, GroupPushes
from gradsum.worker.data_parallel.optimizer.parameter_usage import ForwardOrder, Readers
from gradsum.worker.data_parallel.optimizer.parameters import UNREGISTERED, GradientRound, Tracked
from gradsum.worker.data_parallel.optimizer.sparse_pushes import SparsePushes
from gradsum.worker.data_parallel.optimizer.step_checks import StepChecks
from gradsum.worker.data_parallel.optimizer.window import FirstWindow, Window
from gradsum.worker.features.components import STEPS, Component
from gradsum.worker.features.conflicts import SPARSE, SPLIT, refuse
from gradsum.worker.features.ignored_settings import COPIED_GRADIENTS
from gradsum.worker.polling import poll
from gradsum.worker.steps.outcomes import OutcomeCheck
from gradsum.worker.tensors.anchors import rewrite_gradients
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.holders import Holders, count_changes, find_holders, make_unique
from gradsum.worker.tensors.parameter_names import ParameterNames
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of


class Gradients(Component):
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
        by_machine: bool = True,
        sparse_model: torch.nn.Module | None = None,
        has_steps: bool = False,
        may_remove_noise: bool = False,
    ) -> None:
        """Prepare to reduce the gradients of ``groups``; ``track_parameters`` registers them.

        With ``average=False``, gradients are summed instead of averaged. With
        ``by_machine=False``, they are never summed within the machine first. The gradients of
        the sparse embeddings in ``sparse_model`` stay sparse. ``has_steps`` says that an optimizer
        reports its steps, in which the ranks are compared. For ``may_remove_noise``, see
        ``StepChecks``.
        """
        self._client = client
        self._session = client.session
        self._naming = naming
        self._compressor = compressor
        self._embeddings: set[torch.Tensor] = set()  # that the compression must be adapted to
        self._window = Window(passes)
        self._tracked: list[Tracked] = []
        self._registered = False
        self._unhooked: set[int] = set()
        self._index: dict[str, int] = {}
        self._records: dict[str, tuple[torch.Tensor, Holders | None]] = {}  # with placeholders
        self._checked_changes = count_changes()
        self._deferred: dict[int, bool] = {}
        self._scales: list[GradientScale] = []
        self._overlapping: weakref.WeakSet[Gradients] = weakref.WeakSet()
        self.group = client.session.next_group()
        self._average = average
        self._compression = compression
        shared = self._tracked, self._overlapping, average, compression
        self.sparse_model = sparse_model
        trained = [p for group in groups for p in group["params"] if p.requires_grad]
        device = trained[0].device if trained else torch.device("cpu")
        crosses = isinstance(order, Readers)
        self._pushes: Pushes
        if sparse_model is not None:
            sparse.require_supported_job(client)
            self._pushes = SparsePushes(client, *shared)
            self._choose_gpus(groups, crosses)  # another rank may lack the argument
        elif by_machine and (sums := sums_by_machine(client, device)) is not None:  # collective
            self._pushes = GroupPushes(self._session, *shared, sums, cross_barrier=crosses)
        elif by_machine and (machine := self._choose_gpus(groups, crosses)):  # collective
            self._pushes = GpuPushes(client, *shared, machine)
        else:
            self._pushes = Pushes(self._session, *shared)
        self._pushes.delays = crosses
        is_staged = device.type != "cpu" or isinstance(self._pushes, BucketPushes)
        if is_staged or compressor.name != "none":
            client.features.announce(COPIED_GRADIENTS)
        self.feature = None if sparse_model is None else SPARSE
        client.features.add(self)
        self._order = order
        self.discards = DiscardCheck(self._session, self.group)
        self.checks = StepChecks(client, self.group, may_remove_noise=may_remove_noise)
        self._has_steps = has_steps
        self._steps = 0
        self.drift = create_drift_check(client, self.group, naming, groups, self._tracked)
        tracked = self._tracked
        self._outcomes = OutcomeCheck(
            client,
            self.group,
            self.drift.model,
            lambda: [(t.segment.name, t.parameter) for t in tracked],
        )
        self._no_sync_depth = 0
        self._irregular: set[int] = set()  # fired more often in window 1 than ``passes`` declares
        self._passive = False  # another optimizer of the same parameters is stepping
        self._stale = False  # pushes of the open window were for another optimizer's step

    def _choose_gpus(self, groups: list[dict[str, Any]], crosses: bool) -> GpuMachine | None:
        """Return the machine whose GPUs sum first with ``local=auto``, or None. Collective."""
        obstacle = None
        if self.sparse_model is not None:
            obstacle = Obstacle("the model has sparse_gradients", "omit that argument")
        elif self._compressor.name != "none":
            obstacle = Obstacle("they are compressed")
        named = self._naming.fresh(groups)
        self._naming.forget()  # track_parameters registers them
        return choose_gpu_machine(self._client, named, obstacle, cross_barrier=crosses)

    def move_to(self, client: Client, groups: list[dict[str, Any]]) -> Gradients:
        """Remove the hooks, and return a new instance for another job or for other holders."""
        self._client.features.remove(self)
        self.drift.cancel()
        self._outcomes.cancel()
        for tracked in self._tracked:
            tracked.unhook()
        self._naming.forget()
        if self._compression.tracker is not None:
            self._compression.tracker.session = client.session
        passes = self._window.passes
        moved = Gradients(
            client,
            self._naming,
            self._compressor,
            passes,
            self._order,
            groups,
            self._compression,
            average=self._average,
            sparse_model=self.sparse_model,
            has_steps=self._has_steps,
            may_remove_noise=self.checks.may_remove_noise,
        )
        moved.track_parameters(groups)
        return moved

    # -- registration ------------------------------------------------------------------------

    def track_parameters(self, groups: list[dict[str, Any]]) -> None:
        """Register parameters that are new in ``groups``; hook those that require a gradient."""
        fresh = [(n, p) for n, p in self._naming.fresh(groups) if p.dtype in SUMMABLE]
        if fresh or (self._client.split and not self._registered):  # a stage may have no parameters
            self._register(fresh)
            self._registered = True
        reference = weakref.ref(self)
        for index, tracked in enumerate(self._tracked):
            if (
                not tracked.hooks
                and tracked.parameter.requires_grad
                and index not in self._unhooked
            ):
                tracked.hook(
                    partial(_pre_accumulate_hook, reference, index),
                    partial(_post_accumulate_hook, reference, index),
                )

    def unhook_local(self) -> None:
        """Save the time of the autograd hooks of parameters that no other rank holds.

        Their gradients then count as assigned manually. The caller must run all backward passes of
        a step between ``zero_grad()`` and the first synchronization.
        """
        for index, tracked in enumerate(self._tracked):
            if tracked.key == UNREGISTERED and tracked.scale is not None:
                self._unhooked.add(index)
                tracked.unhook()
                tracked.scale.remove_hook()

    def _register(self, fresh: list[tuple[str, torch.Tensor]]) -> None:
        """Register new parameters. Ranks may differ only in those that have a Holders record."""
        records = find_holders(parameter for _, parameter in fresh)
        if any(records) and self._session.size > 1 and not self._client.split:
            raise UsageError(
                "the model was split over the ranks of another job",
                hint="build and split it again, then call gradsum.load_checkpoint()",
            )
        new: dict[str, Tracked] = {}
        tables = set() if self.sparse_model is None else sparse.find_tables(self.sparse_model)
        if not self._compressor.keeps_zeros:
            self._embeddings = sparse.find_tables(self._naming.model)
        labels = {tracked.segment.name for tracked in self._tracked}
        for (name, parameter), holders in zip(fresh, records, strict=True):
            if name in self._index:
                self._replace(self._tracked[self._index[name]], parameter)
            elif holders is None or self._session.rank in holders.ranks:
                labels.add(label := make_unique(holders.label, labels) if holders else name)
                new[name] = self._create_tracked(label, parameter, holders, parameter in tables)
            self._records[name] = parameter, self._records.get(name, (None, holders))[1]
        common = [tracked for tracked in new.values() if tracked.holders is None]
        shared = [t for t in new.values() if t.holders and _has_replicas(t.parameter, t.holders)]
        keys = []
        if common or not self._tracked:
            count = sum(tracked.holders is None for tracked in self._tracked)
            specs = [
                header_spec(tracked.spec.name, tracked.spec.first)
                if tracked.sparse
                else self._pushes.registered(tracked.parameter, tracked.spec)
                for tracked in common
            ]
            keys += self._session.register(specs, f"{self.group}+{count}" if count else self.group)
            trained = [s for s, t in zip(specs, common, strict=True) if t.parameter.requires_grad]
            if trained:
                check_host_memory(self._client, trained, common[0].parameter.device)
        if shared:
            keys += self._session.register([tracked.spec for tracked in shared])
        for tracked, key in zip(common + shared, keys, strict=True):
            tracked.key = key
        self._index |= {name: index for index, name in enumerate(new, len(self._tracked))}
        self._tracked += new.values()
        self._scales = [tracked.scale for tracked in self._tracked if tracked.scale]
        self._window.grow(len(new))
        self._pushes.grow(len(new), self.group)
        if self._has_steps:
            self.checks.register(self._tracked)
        self._link_overlapping({id(parameter) for _, parameter in fresh})

    def _create_tracked(
        self, name: str, parameter: torch.Tensor, holders: Holders | None, is_table: bool
    ) -> Tracked:
        if is_table and holders:
            refuse(SPARSE, SPLIT)
        ranks = holders.ranks if holders and holders.ranks != self._session.ranks else ()
        compressible = not is_table and (not holders or _has_replicas(parameter, holders))
        wire = self._wire(parameter) if compressible else None
        policy = Policy(pack=self.group, ranks=ranks)
        spec = spec_of(f"{self.group}/{name}", parameter, policy, self._window.version, wire)
        tracked = Tracked(parameter, spec, UNREGISTERED)
        tracked.holders = holders
        tracked.sparse = is_table
        tracked.on_densify = partial(sparse.hint_dense_conversion, self._client)
        if wire is not None and not (compressor := self._select_compressor(parameter)).keeps_zeros:
            tracked.on_densify = lambda name, _: sparse.refuse_unknown_table(repr(name), compressor)
        self._attach_scale(tracked)
        return tracked

    def _attach_scale(self, tracked: Tracked) -> None:
        if (holders := tracked.holders) is not None:
            # The service divides a mean by the number of holders. A sum is world size times a mean.
            count = len(holders.ranks) if self._average else self._session.size
            tracked.scale = GradientScale.for_parameter(tracked.parameter, holders.scale * count)

    def mark_frozen(self, parameters: Set[torch.Tensor]) -> None:
        """Release the residuals and buckets of parameters that all ranks have frozen."""
        self._compression.release(parameters)
        self._pushes.mark_frozen(
            {i for i, t in enumerate(self._tracked) if t.parameter in parameters}
        )

    def list_split(self) -> list[torch.Tensor]:
        """Return the parameters that have a Holders record."""
        return [parameter for parameter, holders in list(self._records.values()) if holders]

    def _require_same_holders(self) -> None:
        """Raise UsageError if a parameter was assigned to other ranks after its registration."""
        if self._checked_changes == (changes := count_changes()):
            return
        current = find_holders(parameter for parameter, _ in self._records.values())
        for (name, (_, holders)), now in zip(self._records.items(), current, strict=True):
            if holders != now:
                raise UsageError(
                    f"the ranks that hold {name!r} have changed since the optimizer was wrapped",
                    tensor=name,
                    hint="split the model first, then create an optimizer and wrap it",
                )
        self._checked_changes = changes

    def _replace(self, tracked: Tracked, parameter: torch.Tensor) -> None:
        if (
            parameter.shape != tracked.spec.shape
            or SUMMABLE[parameter.dtype].table != tracked.spec.dtype
        ):
            raise UsageError(
                f"parameter {tracked.spec.name!r} was replaced by one of another shape or dtype",
                tensor=tracked.spec.name,
                hint="create a new optimizer and wrap it",
            )
        tracked.unhook()
        tracked.parameter = parameter
        self._attach_scale(tracked)

    def _wire(self, parameter: torch.Tensor) -> str | None:
        return self._select_compressor(parameter).form_for(parameter, alone=self._session.alone)

    def _select_compressor(self, parameter: torch.Tensor) -> Compressor:
        is_embedding = parameter in self._embeddings
        return self._compressor.adapt_to_rows() if is_embedding else self._compressor

    # -- backward ----------------------------------------------------------------------------

    def before_accumulation(self, index: int) -> None:
        """Finish any sum in flight for a gradient before autograd adds to it (V4)."""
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
        tracked.is_fresh = not tracked.has_grad()
        if self._passive or not self._window.has_all_passes(index):
            return
        if self._window.needs_counts and index not in self._irregular:
            self._await_counts()
        if self._window.is_complete(index) and will_accumulate(tracked.parameter):
            self._end_early(index)

    def after_accumulation(self, index: int) -> None:
        """Count an accumulation into a gradient, and push it if no more are expected."""
        if (scale := self._tracked[index].scale) is not None:
            scale.mark_accumulated()
        if self._stale:
            return
        if self._window.needs_counts:
            if self._pushes.waits:  # all ranks must begin with early pushes at the same hook
                self._await_counts()
            self._poll_counts()
        no_sync = self._no_sync_depth > 0 or (scale is not None and self._defer_split(index))
        if self._window.fire(index, no_sync=no_sync) and not self._passive:
            self._inspect_gradient(index)
            self._pushes.push(index, self._window.version)
            self._window.mark_pushed(index)

    def _defer_split(self, index: int) -> bool:
        """Decide whether a split parameter's gradient is left to the end of every window.

        An extra backward pass blocks at its first pushed gradient until all ranks get there
        (``_end_early``). So that must be a common one: a rank without the split parameter would
        instead wait for this rank's activations.
        """
        tracked = self._tracked
        if index not in self._deferred:
            has_common = len(self._scales) < len(tracked)
            self._deferred[index] = tracked[index].key == UNREGISTERED or (
                has_common and all(tracked[i].holders for i in self._window.fired)
            )
        return self._deferred[index]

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
        fired = [self._tracked[i] for i in self._window.fired]
        cleared = [tracked for tracked in fired if not tracked.has_grad()]  # by model.zero_grad()
        for round_ in self._end():
            if round_.wait() and len(cleared) < len(fired) and round_.tracked not in cleared:
                round_.finish()
                self._divide_sum(round_.tracked)
                round_.tracked.mark_modified()
                self._record_mean(round_)
        self._withdraw_means()
        self.checks.abstain(self.windows)  # or ranks that have called step() would wait for it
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

    def _divide_sum(self, tracked: Tracked) -> None:
        """Divide a summed gradient by the number of holders, since each will push it again."""
        if not self._average and (grad := tracked.parameter.grad) is not None:
            with torch.no_grad():
                grad.div_(len(tracked.spec.policy.ranks) or self._session.size)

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
    def compression(self) -> CompressionState:
        """The residuals and momentum of compressed gradients."""
        return self._compression

    @property
    def windows(self) -> int:
        """The number of accumulation windows closed so far."""
        return self._window.version - 1

    @property
    def touched(self) -> bool:
        """Whether backward has produced gradients in the current accumulation window."""
        return self._window.touched and not self._passive

    @property
    def passive(self) -> bool:
        """Whether another optimizer of the same parameters pushes their gradients."""
        return self._passive

    @property
    def synchronized(self) -> bool:
        """Whether the gradients have been averaged, with no backward pass or step since."""
        return self._window.synchronized

    @property
    def pushes(self) -> Pushes:
        """What sends the gradients."""
        return self._pushes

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
        with rewrite_gradients(tracked.parameter for tracked in self._tracked):
            rounds = self.close_async(groups, stepping=stepping)
            present = [round_ for round_ in rounds if round_.wait()]
            for round_ in present:  # after all waits, so that a device's sums are copied together
                round_.finish()
        if self._compression.stateful:
            self._compression.discard(r.tracked.parameter for r in rounds if not r.wait())
            for round_ in () if stepping else present:
                self._record_mean(round_)
        self.discards.last_completed = self.windows
        self.mark_consumed()
        self._suspend_overlapping()

    def close_async(self, groups: list[dict[str, Any]], *, stepping: bool) -> list[GradientRound]:
        """Close the accumulation window, and return its reductions without waiting for them."""
        self._session.check()
        self.track_parameters(groups)
        self._naming.require_current()
        self._require_same_holders()
        if self._stale:
            self._drop_window()
        self._passive = self._stale = False
        self._compression.detect_manual_step()
        if self._compression.means:
            self._withdraw_means()
        self._compression.mark_summed()
        if stepping:
            self.checks.begin(self._window.version, groups, self.drift.model)
        return self._end()

    def _find_unsent(self) -> list[int]:
        """Return the indices of the gradients that still need to be pushed.

        All are validated first, so that an error cannot leave them partially sent.
        """
        sent = self._window.pushed
        if len(sent) == len(self._tracked):
            return []
        modified = [
            i for i, tracked in enumerate(self._tracked) if i not in sent and tracked.is_modified()
        ]
        push = [i for i in self._window.unsent(modified) if self._tracked[i].has_grad()]
        for index in push:
            self._inspect_gradient(index)
        return push

    def _inspect_gradient(self, index: int) -> None:
        if self._session.settings.nan_guard:
            self._tracked[index].require_finite(self._session.rank)
        if self._outcomes.sampled:
            self._outcomes.add_gradient(self._tracked[index].parameter.grad)

    def _end(self) -> list[GradientRound]:
        if self._session.settings.share_gradients and self.windows and not self._session.sharing:
            self._client.features.announce(COPIED_GRADIENTS)  # known only after a first sum
        self.checks.abstain(self.windows)
        push = self._find_unsent()
        first = self._window.first_window()
        end = self._window.close(push)
        self._report_first_window(first)
        rounds = self._pushes.end(end)
        self._outcomes.end_pass(self.windows)
        for scale in self._scales:
            scale.stepped = False
        return rounds

    def discard(self, groups: list[dict[str, Any]]) -> None:
        """Discard the accumulated gradients and their pending sums, for ``zero_grad``.

        If there are any, this ends the accumulation window (V1).
        """
        if self.touched:
            self._session.check()
            self.track_parameters(groups)
            self._drop_window()
            self.discards.add(self.windows)
            self._suspend_overlapping()
        self._compression.discard(tracked.parameter for tracked in self._tracked)
        self._window.synchronized = False

    def _drop_window(self) -> None:
        first = self._window.first_window()
        end = self._window.close([])
        self._report_first_window(first)
        # join() would wait for this ballot, while a rank in synchronize() waits for join().
        if not isinstance(self._pushes, GpuPushes):
            self.checks.abstain(self.windows)
        self._pushes.abandon(end)

    def mark_step(self) -> None:
        """Record the end of an optimizer step, so that the next one synchronizes again."""
        self._window.synchronized = False
        self.mark_consumed()
        self._session.mark_step()

    def mark_consumed(self) -> None:
        """Mark all current gradients as consumed, so that they are only sent again if modified."""
        for tracked in self._tracked:
            tracked.mark_consumed()

    def mark_applied(self) -> None:
        """Record that a step has used the gradients, so that manual writes start new ones."""
        self._steps += 1
        for scale in self._scales:
            scale.stepped = not self._overlapping  # another optimizer may still step with them

    def mark_zeroed(self) -> None:
        """Record that ``zero_grad`` has reset the gradients."""
        self.mark_consumed()
        for scale in self._scales:
            scale.mark_local()

    def catch_up(self) -> None:
        """Set the count of gradient accumulation windows to the job's, after joining it late."""
        begun = max((self._session.begun(t.key) for t in self._tracked), default=0)
        self._window.version = max(self._window.version, begun + 1)
        self._pushes.catch_up()

    def get_counters(self) -> dict[tuple[str, str], int]:
        return {
            (STEPS, self.group): self._steps,
            ("discards", self.group): self.discards.count,
        }

    def raise_counters(self, theirs: Mapping[tuple[str, str], int]) -> None:
        self._steps = max(self._steps, theirs.get((STEPS, self.group), 0))
        self.discards.count = max(self.discards.count, theirs.get(("discards", self.group), 0))

    def list_pending(self) -> list[torch.Tensor]:
        return [tracked.parameter for tracked in self._tracked if tracked.step_pending]

    def suspend_sums(self, parameters: Set[int]) -> None:
        if self.holds(parameters):
            self.suspend_pushes(frozenset())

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
        for other in self._client.features.select(Gradients):
            if other is not self and other.holds(fresh):
                self._overlapping.add(other)
                other._overlapping.add(self)
                other.suspend_pushes(frozenset())

    def holds(self, parameters: Set[int]) -> bool:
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
        order = [keys[i] for i in first.order if keys[i] != UNREGISTERED]
        self._session.report_window(self.group, counts, order)
        self._pushes.set_priorities(first.order, self._order)
        self._irregular = first.counts.keys() - self._window.filter_counts(first.counts)

    def _poll_counts(self) -> None:
        """Enable sending gradients during backward, once it is known when each is complete.

        This requires every rank's report of how often its gradient hooks fire per step.
        """
        merged = self._session.firings(self.group)
        if merged is not None:
            here = {tracked.key: i for i, tracked in enumerate(self._tracked)}
            counts = {here[key]: n for key, n in merged.items() if key in here}
            self._window.set_counts(self._window.filter_counts(counts))

    def _await_counts(self) -> None:
        """Wait until all ranks have reported how often gradient hooks fired in the first step."""
        for _ in poll(self._session.settings.stall_timeout):
            self._session.check()
            self._poll_counts()
            if not self._window.needs_counts:
                return
        raise StallTimeout(
            f"{self.group}: not all ranks have completed their first step()",
            hint="gradsum status shows what they are waiting for",
        )


def _has_replicas(parameter: torch.Tensor, holders: Holders) -> bool:
    return len(holders.ranks) > 1 and parameter.numel() > 0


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
