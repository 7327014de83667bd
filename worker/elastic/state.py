"""The state of a training loop, which lets ranks join and leave while the loop runs.

- Membership changes only between iterations, at the same iteration on all ranks (E1).
- An iteration depends only on the components (*parts*) of the State, so a new rank can continue
  like the others once it has received them.
- A new rank receives all parts from the lowest existing rank, and never sends its own initial
  weights. All ranks then compare their parameters bitwise. Buffers, such as running means, remain
  per rank.
- With a ``Node``, whole nodes send and receive them instead. handover.py does both.
- The other ranks do not wait for a lost rank, and keep its earlier contributions (E3).
"""

from __future__ import annotations

import copy
import os
import weakref
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard, runtime_checkable

import torch
from torch.utils.data import DataLoader

from gradsum.errors import UsageError
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.system.run_notes import RunNotes
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.arrival import describe_loader
from gradsum.worker.elastic.autosave import Autosave
from gradsum.worker.elastic.feeds import Feed, Source, warn_if_stream
from gradsum.worker.elastic.joining import Joining
from gradsum.worker.elastic.leader import follow_leader
from gradsum.worker.elastic.leaves import is_record
from gradsum.worker.elastic.loop_boundary import LoopBoundary
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.elastic.saved_state import (
    load_parts,
    read_entry,
    save_parts,
)
from gradsum.worker.elastic.schedules import Schedules
from gradsum.worker.elastic.standings import (
    Standing,
    count_restored,
    digest_replica,
    digest_weights,
    find_whole_node,
)
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.drift import DriftCheck
from gradsum.worker.steps.events import find_last_scaler
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.outcomes import Outcomes
from gradsum.worker.steps.parts import PROCESS_ITEMS, Parts, Resumed
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker

_COUNTERS = {"step": 0, "epoch": 0}
_MAX_ACCUMULATION = 256
"""Iterations without an optimizer step after which ranks may join and leave nevertheless."""
_METHODS = {"steps", "epochs", "batches", "sync"}


@runtime_checkable
class Partitioned(Protocol):
    """A component of a State that is partitioned across ranks, such as a sampler."""

    def divide(self, place: int, ranks: int) -> None:
        """Repartition across ``ranks`` ranks, among which this rank has index ``place``."""


def _is_partitioned(part: object) -> TypeGuard[Partitioned]:
    """Return whether a part is Partitioned. The ``divide`` of a tensor or array is arithmetic."""
    return isinstance(part, Partitioned) and not hasattr(part, "__truediv__")


def _put_part(reference: weakref.ref[State], name: str, value: Any) -> None:
    """Assign a part. A strong reference would keep a dropped State's model in memory."""
    if (state := reference()) is not None:
        state._put(name, value)


class _Iteration(StepListener):
    """Tracks whether a step or epoch is in progress, and whether an optimizer stepped in it."""

    def __init__(self, client: Client, parts: Parts) -> None:
        self.running = False
        """False outside of the loop's body, and after a checkpoint was loaded inside."""
        self.stepped = False
        self.has_begun = False
        self.is_left = False
        """Whether the script has left the loop since. After a ``break``, ``running`` stays set."""
        self._trackers = [
            StepTracker(self, client.session, optimizer=part) for part in parts.optimizers.values()
        ]

    def begin(self) -> None:
        """Record the start of a loop iteration."""
        self.running, self.stepped = True, not self._trackers
        self.has_begun, self.is_left = True, False

    def end(self) -> bool:
        """Record the end of an iteration, and return whether to increment the loop counter."""
        counts, self.running = self.running, False
        return counts

    def end_step(self, step: Step) -> None:
        self.stepped = True

    @property
    def done(self) -> bool:
        """Whether a checkpoint counts this iteration as complete."""
        return self.running and self.stepped


class State:
    """Training state that can be checkpointed and is sent to ranks that join the job.

    Each component is an attribute. Plain values (numbers, strings, tensors, lists, dicts) can be
    read and assigned.

    Example::

        state = gradsum.State(model=model, optimizer=optimizer, best=0.0)
        for step in state.steps(10_000):
            ...
    """

    step: int
    epoch: int

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any: ...

        def __setattr__(self, name: str, value: Any) -> None: ...

    def __init__(self, client: Client, parts: dict[str, Any]) -> None:
        if wrong := sorted(parts.keys() & _METHODS | {n for n in parts if n[0] == "_"}):
            raise UsageError(
                f"State cannot have a part named {wrong[0]!r}: the names of its methods and names "
                "that start with an underscore are reserved",
                hint="rename it",
            )
        self._client = client
        self._names = tuple(sorted(_COUNTERS | parts))
        self._records = {name for name, part in parts.items() if is_record(part)}
        self._fence = -1
        self._autosave = Autosave(client)
        self._is_between_steps = False  # also after a drain has ended the loop there
        self._unsynced = 0  # iterations since the last fence point
        self._number, self._syncs = client.turn("State"), 0
        self._drift: list[DriftCheck] = []
        for name, part in (_COUNTERS | parts).items():
            setattr(self, name, part)
        self._step, self._epoch = (_Iteration(client, self._parts()) for _ in range(2))
        self._batch: tuple[Source, int] | None = None  # with the batch size
        self._loaded: dict[str, Any] = {}  # this rank's own part of the last checkpoint
        self._resumed = self._has_inner_loop = False
        self._has_ended_steps = False  # the inner loop of this epoch has run to its end
        self._schedules = Schedules(self._parts)
        put = partial(_put_part, weakref.ref(self))
        self._joining = Joining(client, self._parts(), put, self._schedules)
        self._loaded_weights = b""  # their hash, in a job of nodes
        # With --failover, the launchers compare the progress of two jobs after a partition.
        self._notes = RunNotes.find(os.environ if FAILOVER_VARIABLE in os.environ else {})

    def state_dict(self, *, exclude: Sequence[object] = ()) -> dict[str, Any]:
        """Return everything that this rank needs to resume, including its random number generators.

        Inside a loop, the running iteration counts as complete once an optimizer has stepped in it.

        Args:
            exclude: Components that are saved separately.
        """
        self._client.apply_delayed_steps()
        parts, mid_epoch = self._settle_parts(exclude, in_sync=self._autosave.is_saving)
        return self._describe_parts(parts, mid_epoch, {})

    def _settle_parts(
        self, exclude: Sequence[object], *, in_sync: bool
    ) -> tuple[dict[str, Any], bool]:
        """Return the parts as a checkpoint counts them now, and whether a loader is iterated."""
        parts = dict(self._parts(exclude))
        parts["step"] += self._step.done
        is_inner = self._step.running or self._is_between_steps
        is_inner |= in_sync and self._is_within_epoch()  # the script's own
        parts["epoch"] += self._epoch.done and not is_inner
        if self._step.done and self._batch is not None:
            sampler, size = self._batch
            ahead = copy.copy(sampler)
            ahead.advance(size)
            parts = {name: ahead if part is sampler else part for name, part in parts.items()}
        return parts, is_inner and self._batch is not None

    def _describe_parts(
        self, parts: dict[str, Any], mid_epoch: bool, schedulers: dict[str, Any]
    ) -> dict[str, Any]:
        """Return a checkpoint. ``schedulers`` is as for ``Schedules.describe``."""
        own = self._parts()
        originals = self._joining.values.list_originals(Parts({name: own[name] for name in parts}))
        tracker = self._autosave.tracker
        notes = {
            "arguments": self._joining.arguments.describe(tracker.run if tracker else ""),
            "schedules": self._schedules.describe(schedulers),
        }
        rank = self._client.session.rank
        return save_parts(parts, rank, mid_epoch=mid_epoch, originals=originals, notes=notes)

    def _follow_boundaries(self) -> LoopBoundary:
        trained = Parts(self._parts().trained)
        settle = partial(self._settle_parts, list(trained.values()), in_sync=True)
        return LoopBoundary(
            self._client,
            trained,
            settle,
            self._describe_parts,
            self._is_ending_epoch,
            self._schedules,
        )

    def _is_ending_epoch(self) -> bool:
        """Return whether the body of an epoch is running, and its inner loop has no step left."""
        if not self._epoch.running:
            return False
        source = self._batch[0] if self._batch else None
        if self._is_between_steps and isinstance(source, ElasticSampler):
            return not source.count_remaining()
        return self._has_ended_steps

    def load_state_dict(
        self, state_dict: dict[str, Any], *, exclude: Sequence[object] = ()
    ) -> None:
        """Resume from a checkpoint, before or inside the training loop.

        Args:
            state_dict: The result of ``state_dict()``.
            exclude: The components that were excluded from it.

        Raises:
            UsageError: If the checkpoint has different components than this State.
        """
        rank, node = self._client.session.rank, self._client.features.find(Node)
        values, own = load_parts(self._parts(exclude), state_dict, rank, node)
        entry = read_entry(state_dict, rank)
        self._joining.values.begin_filling(self._parts(), entry.get("originals", ()))
        self._joining.arguments.merge(self._parts(), values, entry, self._find_restarted_run())
        self._schedules.begin_loading(entry.get("schedules"))
        for name, value in values.items():
            self._assign(name, value)
        self._schedules.end_loading()
        self._resumed = True
        if node is not None:
            self._client.features.get(Resumed).position = int(self.step), int(self.epoch)
            self._loaded_weights = digest_weights(self._client, self._parts())
        self._loaded = {key: own[key] for key in (*PROCESS_ITEMS, "mid_epoch") if key in own}
        if not self._step.end():  # an inner loop goes on with the loaded epoch
            self._epoch.end()

    def _find_restarted_run(self) -> str:
        tracker = self._autosave.tracker
        if tracker is not None and (tracker.is_restart or tracker.is_inherited):
            return tracker.run
        return ""

    def steps(self, total: int) -> Iterator[int]:
        """Iterate over training steps, letting ranks join and leave between them.

        Args:
            total: The total number of steps, including those already completed.

        Yields:
            The current ``step``, which is the same on all ranks.
        """
        self._begin()
        with self._joining.arrival.run_loop(f"steps {total}", {}, self._parts()):
            while self.step < total:
                self._batch = None
                self._begin_step()
                yield from self._run_body(self.step, is_outermost=not self._epoch.running)
                self._end_step()
        self._has_ended_steps = True
        if not self._epoch.running:
            self._end_loop()

    def epochs(self, total: int) -> Iterator[int]:
        """Iterate over the remaining epochs. Use ``batches`` for the inner loop.

        Args:
            total: The total number of epochs, including those already completed.

        Yields:
            The current ``epoch``.
        """
        may_resume = self._fence < 0 and self._autosave.is_enabled
        self._begin(has_epochs=True)
        if may_resume and self.epoch < total and self._is_within_epoch():
            self._joining.arrival.guard_resumed_epoch(self._parts())
            self._joining.arrival.guard_schedulers(self._schedules.list_schedulers())
        while self.epoch < total:
            self._step.end()
            self._epoch.begin()
            self._has_ended_steps = False
            yield from self._run_body(self.epoch, is_outermost=True)
            if self._autosave.is_enabled and not self._has_inner_loop:
                self._client.warn_once(
                    "autosave cannot save within an epoch that calls none of state.batches(), "
                    "state.steps() and state.sync()"
                )
            self.epoch += self._epoch.end()
        self._end_loop()

    def batches(self, loader: DataLoader[Any], *, global_batch: int | None = None) -> Iterator[Any]:
        """Yield this rank's remaining batches of the current epoch, counting each as a ``step``.

        When ranks join or leave, the data is repartitioned and prefetched batches are reloaded.

        Args:
            loader: A data loader with an ElasticSampler or ElasticStream that is in this State.
            global_batch: The samples of one step on all ranks together, however many ranks there
                are. Each item is then a ``GlobalBatch`` of micro-batches, none of which is larger
                than the loader's batch size.

        Raises:
            UsageError: If the loader has any other sampler or stream.
        """
        feed = Feed(self._client, self._parts(), loader, global_batch)
        self._begin()
        loop = describe_loader(loader, self._parts(), global_batch=global_batch)
        with self._joining.arrival.run_loop(*loop, self._parts()):
            try:
                yield from self._run_batches(feed)
                self._has_ended_steps = True
            finally:
                self._step.is_left = True
                self._autosave.rescue_if_failed()
                feed.close()

    def _run_batches(self, feed: Feed) -> Iterator[Any]:
        sampler = feed.source
        if feed.is_planned and self._step.done and self._batch and self._batch[0] is sampler:
            sampler.advance(self._batch[1])  # the last loop was left after its optimizer step
            self._end_step()
        restart = True
        while restart:
            share, restart, batches = sampler.share, False, feed.load_batches(self.epoch)
            if self._loaded.pop("mid_epoch", False):  # iter() has drawn a seed for the second time
                self._parts().load_process_state(self._loaded)
                self._epoch.stepped = True
            self._epoch.stepped |= feed.is_exhausted()  # also on a rank without its own checkpoint
            if self._autosave.is_enabled and not self._step.has_begun and feed.is_exhausted():
                self._client.warn_once(
                    "this rank begins after the last step of epoch %d, so its loop gets no batch: "
                    "keep what the end of an epoch needs, such as a sum of losses, in the State",
                    self.epoch,
                )
            for batch, size in batches:
                self._batch = sampler, size
                self._begin_step()
                yield batch
                loaded = not self._step.running
                if not loaded:
                    feed.end_batch()
                    sampler.advance(size)
                self._end_step()
                restart = loaded or share != sampler.share
                if restart:
                    break

    def _begin(self, *, has_epochs: bool = False) -> None:
        self._has_inner_loop |= self._epoch.running
        if self._fence < 0:
            self.sync()
        arrival = self._joining.arrival
        if self._schedules.begin_loop(has_epochs=has_epochs, may_replay=not arrival.is_catching_up):
            if schedulers := self._schedules.list_schedulers():
                arrival.guard_schedulers(schedulers)
                self._autosave.record_boundary()

    def _end_loop(self) -> None:
        if not (self._step.has_begun or self._epoch.has_begun):
            self._autosave.warn_if_finished()
        self._autosave.end_loop((self.step, self.epoch))

    def _begin_step(self) -> None:
        self._step.begin()
        self._has_ended_steps = False
        if (outcomes := self._client.features.find(Outcomes)) is not None:
            outcomes.begin_iteration()

    def _run_body(self, number: int, *, is_outermost: bool) -> Iterator[int]:
        try:
            yield number
        except GeneratorExit:  # break, or an error of this rank alone: a save might hang
            self._step.is_left = True
            if is_outermost and not self._is_between_steps:
                self._autosave.abandon_loop(self.step)
            raise

    def _is_within_epoch(self) -> bool:
        sources = (part for part in self._parts().values() if isinstance(part, Source))
        return any(source.has_begun(self.epoch) for source in sources)

    def _end_step(self) -> None:
        is_accumulating = self._step.running and not self._step.stepped
        self.step += self._step.end()
        # A rank that left or joined within an accumulation window would lose or lack gradients.
        is_lock_step = self._client.session.elastic and not self._list_steppers()
        if is_accumulating and is_lock_step and self._unsynced < _MAX_ACCUMULATION:
            self._unsynced += 1
        else:
            self._unsynced, self._is_between_steps = 0, True
            self._autosave.is_accumulating = is_accumulating and not is_lock_step
            self.sync()
            self._is_between_steps = False

    def sync(self) -> None:
        """Let ranks join and leave the job at this point.

        Loops that use neither ``steps`` nor ``batches`` must call it before the first iteration and
        after each one. The first call copies the state from the lowest rank, or from the running
        job.

        Raises:
            SystemExit: With code 0, if this process was asked to leave or the job finished before
                it could join.
        """
        self._has_inner_loop |= self._epoch.running
        with self._autosave.enclose_sync(), self._joining.enclose_sync(self._parts):
            client, session = self._client, self._client.session
            client.apply_delayed_steps()
            client.settle_calls()
            node = client.features.find(Node)
            if node is not None and session.elastic:
                self._require_scalers()
            begins = self._fence < 0
            joins = begins and session.outside
            if joins:
                session.enter()
                client.catch_up()
            elif begins:
                session.loop()
            else:
                self._autosave.pass_fence_point((self.step, self.epoch))
            roster = session.roster
            if roster.fence != self._fence:
                if begins:
                    self._joining.compare_arguments(self._parts())
                ranks = self._hand_over(self._describe_standing(begins, joins))
                if joins and node is not None:  # its checkpoint's generators are of an earlier step
                    self._loaded = {}
                if begins and self._loaded_weights and (tracker := self._autosave.tracker):
                    weights = digest_weights(client, self._parts())
                    tracker.is_replaced = weights != self._loaded_weights
                self._divide(ranks)
                self._restart_drift_checks(roster.fence)
            self._fence = roster.fence
            self._notes.write_progress((self._number, self.step, self.epoch))
            self._autosave.end_sync((self.step, self.epoch))
            self._syncs += 1
            self._joining.watch_weights(self._parts, self._syncs)
            for check in () if self._list_steppers() else self._drift:
                check.end_step(self._syncs, self.step)
                check.begin_step()

    def _describe_standing(self, begins: bool, joins: bool) -> Standing:
        client, parts = self._client, self._parts()
        has_nodes = find_whole_node(client) is not None
        counters = (int(self.step), int(self.epoch)) if has_nodes or self._loaded else (0, 0)
        standing = Standing(begins, joins, (*counters, self._resumed), bool(self._loaded))
        if not (has_nodes and begins):
            return standing
        if not joins:
            weights = digest_weights(client, parts)
            was_written = self._loaded_weights not in (b"", weights)
            standing = standing._replace(weights=weights, was_written=was_written)
        if any(standing.position):
            replica, restored = digest_replica(client, parts), count_restored(client, parts)
            standing = standing._replace(replica=replica, restored=restored)
        return standing

    def _require_scalers(self) -> None:
        """Raise UsageError if an optimizer has a GradScaler that a new node would not get."""
        parts = {name: getattr(self, name) for name in self._names}
        for name, part in parts.items():
            is_optimizer = isinstance(part, torch.optim.Optimizer)
            scaler = find_last_scaler(unwrap_optimizer(part)) if is_optimizer else None
            if scaler is not None and not any(other is scaler for other in parts.values()):
                raise UsageError(
                    f"the GradScaler of {name!r} is not a part of the State, so a node that joins "
                    "would scale its gradients differently",
                    hint="pass it as State(scaler=scaler, ...)",
                )

    def _restart_drift_checks(self, fence: int) -> None:
        """Have all models of an elastic job compared, by a count that new ranks have as well."""
        for check in self._drift:
            check.cancel()
        self._syncs = 0
        self._drift = [
            DriftCheck(self._client, f"State {self._number}.{name} {fence}", part)
            for name, part in self._parts().modules.items()
            if self._client.session.elastic
        ]

    def _hand_over(self, standing: Standing) -> tuple[int, ...]:
        in_step = self._step.running
        return self._joining.hand_over(self._parts(), self._assign, standing, in_step=in_step)

    def _list_steppers(self) -> list[LocalStepper]:
        return self._client.features.select(LocalStepper)

    def _parts(self, exclude: Sequence[object] = ()) -> Parts:
        names = [n for n in self._names if not any(getattr(self, n) is e for e in exclude)]
        return Parts({name: self._get(name) for name in names})

    def _get(self, name: str) -> Any:
        """Return a part. A namespace or dataclass is saved and sent as the dict of its fields."""
        part = getattr(self, name)
        return vars(part) if name in self._records and is_record(part) else part

    def _put(self, name: str, value: Any) -> None:
        """Set a part to a value as ``_get`` returns it."""
        part = getattr(self, name)
        if name not in self._records or not is_record(part) or not isinstance(value, dict):
            setattr(self, name, value)
        elif value is not vars(part):
            record = copy.copy(part)
            vars(record).update(value)
            setattr(self, name, record)

    def _assign(self, name: str, value: Any) -> None:
        """Set a plain value, in place if its source has kept the original object too."""
        self._put(name, self._joining.values.fill_part(name, self._get(name), value))

    def _divide(self, ranks: tuple[int, ...]) -> None:
        place = ranks.index(self._client.session.rank)
        if (leader := follow_leader(self._client)) is not None:
            leader.follow_loop(self._step, ranks)
        for name, part in self._parts().items():
            if _is_partitioned(part):
                part.divide(place, len(ranks))
            else:
                warn_if_stream(self._client, name, part)
