"""Continues the schedulers of a State's optimizers that are no parts of that State.

Checkpoints and handovers carry a *record* of each one's progress, but not its arguments. A script
may restore its scheduler in its own way, so a record is applied as late as possible: when a loop of
the State begins, or else at the first optimizer step. A scheduler is left alone if the script has
moved it, or if its formula adds the resumed steps by itself.

A *late* scheduler is one that the script has created after loading. It may be meant to begin a new
schedule, which cannot be decided. It is continued if it is like the saved one, and that one had not
come to an end. Either way, it gets a warning.
"""

from __future__ import annotations

import logging
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from torch.optim.lr_scheduler import ExponentialLR, LambdaLR, LRScheduler, ReduceLROnPlateau

from gradsum.strict import warn_of_result
from gradsum.worker.compat.optimizers import SCHEDULER_STEPS
from gradsum.worker.elastic.arguments import write_option
from gradsum.worker.elastic.feeds import Source
from gradsum.worker.elastic.leaves import Keys, mark_leaf
from gradsum.worker.elastic.schedulers import (
    Scalars,
    are_close,
    compute_rates,
    find_position,
    find_schedulers,
    list_scalars,
    measure_hold,
    read_position,
    sample_formula,
    write_scalars,
)
from gradsum.worker.steps.events import Step, StepFollower, StepListener
from gradsum.worker.steps.parts import Parts

_LOG = logging.getLogger("gradsum.worker")

_PROGRESS: Final = ("last_epoch", "T_cur", "T_i", "best", "num_bad_epochs", "cooldown_counter")
_COUNTS: Final = frozenset({("last_epoch",), (SCHEDULER_STEPS,)})
_LENGTHS: Final = (("T_max",), ("total_steps",), ("total_iters",))
_REMEDY: Final = (
    "Pass it as State(scheduler=scheduler, ...) in new runs. To resume this checkpoint, create it "
    "before loading, or afterward with last_epoch="
)


class _Record(NamedTuple):
    """The progress of one scheduler. Checkpoints store the fields by name.

    Attributes:
        optimizer: The name of its optimizer in the State.
        progress: The scalars of its state dict that have changed since it was found.
        arguments: A hash of the other scalars.
        has_ended: Whether it has taken exactly the steps for which it was made.
        only_epoch: The epoch in which it has run, or None if there have been several.
        rates: The optimizer's rates. They are kept only from a load until the record is applied.
        is_late: Whether a rank that has passed this record on had no such scheduler at its load.
        hold: ``measure_hold`` at its position, which locates it within a flat phase.
    """

    optimizer: str
    kind: str
    progress: Scalars
    arguments: str
    has_ended: bool
    only_epoch: int | None
    rates: list[float] | None = None
    is_late: bool = False
    hold: int | None = None

    @property
    def position(self) -> int:
        return find_position(self.progress)


@dataclass(eq=False)
class _Followed:
    """A scheduler that was found, which this does not keep alive."""

    optimizer: str
    kind: str
    reference: weakref.ref[LRScheduler]
    first: Scalars
    epoch: int  # in which it has first run
    changed: set[Keys] = field(default_factory=set)  # in the runs before this one
    at_load: tuple[int, Any] | None = None  # its position and ``sample_formula``, unless it is late
    applied: _Record | None = None  # before the first optimizer step

    @property
    def label(self) -> str:
        return f"the {self.kind} of state.{self.optimizer}"


class Schedules(StepListener):
    """Follows the schedulers that exist at the first optimizer step of a State.

    Args:
        get_parts: Returns the parts of that State.
    """

    def __init__(self, get_parts: Callable[[], Parts]) -> None:
        self._get_parts = weakref.WeakMethod(get_parts)
        self._followed: dict[str, _Followed] = {}  # by names that no part can have
        self._pending: list[_Record] = []
        self._rates: dict[str, list[float]] = {}  # of each optimizer, right after the load
        self._is_unknown = False  # the loaded checkpoint has no records
        self._is_loading = False
        self._has_searched = False  # at an optimizer step
        self._followers: list[StepFollower] = []
        self._await_step()

    @property
    def _parts(self) -> Parts:
        get_parts = self._get_parts()
        return Parts({}) if get_parts is None else get_parts()

    def list_schedulers(self) -> dict[str, LRScheduler]:
        """Return the schedulers that are followed, by names that no part can have."""
        found = {name: each.reference() for name, each in self._followed.items()}
        return {name: each for name, each in found.items() if each is not None}

    def describe(self, states: Mapping[str, Any]) -> list[dict[str, Any]] | None:
        """Return the records for ``begin_loading``, or None if a loaded checkpoint had none.

        Args:
            states: State dicts that stand in for those of some of ``list_schedulers``.
        """
        if self._is_unknown:
            return None
        waiting = {(each.optimizer, each.kind) for each in self._pending}
        early = set()
        records = []
        for name, scheduler in self.list_schedulers().items():
            followed = self._followed[name]
            if followed.at_load is not None:
                early.add((followed.optimizer, followed.kind))
            if (followed.optimizer, followed.kind) not in waiting:
                state = states[name] if name in states else scheduler.state_dict()
                record = self._make_record(followed, list_scalars(state))
                records.append(record._replace(hold=measure_hold(scheduler, record.position)))
        for each in self._pending:
            is_late = each.is_late or (each.optimizer, each.kind) not in early
            records.append(each._replace(is_late=is_late))
        return [each._asdict() for each in records]

    def _make_record(self, followed: _Followed, scalars: Scalars) -> _Record:
        progress = {
            keys: value
            for keys, value in scalars.items()
            if keys[-1] in _PROGRESS
            or keys in followed.changed
            or value != followed.first.get(keys)
        }
        has_ended = find_position(progress) in map(scalars.get, _LENGTHS)
        parts = self._parts
        last = int(parts["epoch"])
        if not any(isinstance(part, Source) and part.has_begun(last) for part in parts.values()):
            last -= 1
        only_epoch = followed.epoch if last <= followed.epoch else None
        arguments = _mark_arguments(scalars, progress)
        return _Record(
            followed.optimizer, followed.kind, progress, arguments, has_ended, only_epoch
        )

    def begin_loading(self, records: list[dict[str, Any]] | None) -> None:
        """Take the records of a checkpoint or another rank, before the plain values change."""
        self._pending = [_Record(**each) for each in records or ()]
        self._is_unknown = records is None
        self._is_loading = bool(self._pending) or self._is_unknown
        if not self._is_loading:
            return
        if not self._has_searched:
            self._search()
        for name, scheduler in self.list_schedulers().items():
            position = read_position(scheduler)
            formula = sample_formula(scheduler) if position <= 1 else None
            self._followed[name].at_load = position, formula
        self._await_step()

    def end_loading(self) -> None:
        """Note the loaded rates, which the creation of a late scheduler would reset."""
        if not self._is_loading:
            return
        self._is_loading = False
        self._rates = {
            name: [float(group["lr"]) for group in optimizer.param_groups if _has_rate(group)]
            for name, optimizer in self._parts.optimizers.items()
        }
        self._pending = [
            each._replace(rates=each.rates or self._rates.get(each.optimizer))
            for each in self._pending
        ]

    def expect_new_schedulers(self) -> None:
        """Prepare for a script that runs its setup again, as Horovod's scripts do after a reset."""
        records = self.describe({})
        self.begin_loading(records and [each | {"rates": None} for each in records])
        self.end_loading()
        self._has_searched = False
        self._await_step()

    def begin_loop(self, *, has_epochs: bool, may_replay: bool) -> bool:
        """Apply the records to the schedulers that exist now, and return whether there were any.

        Args:
            has_epochs: Whether the loop runs over epochs, so that they serve more than one.
            may_replay: False if their steps since the load have only repeated those of the job.
        """
        if not self._pending and not self._is_unknown:
            return False
        if not self._has_searched:
            self._search()
        if has_epochs:
            self._pending = [self._span_epochs(each) for each in self._pending]
        self._apply_records(may_replay=may_replay)
        return True

    def _span_epochs(self, record: _Record) -> _Record:
        return record._replace(only_epoch=None) if self._list_like(record) else record

    def begin_step(self, step: Step) -> None:
        """Find the schedulers, and apply the records that are left."""
        if not self._has_searched:
            self._search()
        self._has_searched = True
        for name, scheduler in self.list_schedulers().items():
            self._undo_second_advance(self._followed[name], scheduler)
        self._apply_records(may_replay=True)
        self._pending = []
        for followed in self._followed.values():
            followed.applied = None
        self._close_followers()

    def _await_step(self) -> None:
        self._close_followers()
        optimizers = self._parts.optimizers.values()
        self._followers = [StepFollower(self, None, optimizer=each) for each in optimizers]

    def _close_followers(self) -> None:
        for follower in self._followers:
            follower.close()
        self._followers = []

    def _search(self) -> None:
        parts = self._parts
        known = set(map(id, self.list_schedulers().values()))
        for optimizer, scheduler in find_schedulers(parts):
            if id(scheduler) not in known:
                first = list_scalars(scheduler.state_dict())
                kind = type(scheduler).__name__
                followed = _Followed(
                    optimizer, kind, weakref.ref(scheduler), first, int(parts["epoch"])
                )
                self._followed[f"_(scheduler {len(self._followed)})"] = followed

    def _list_like(self, record: _Record) -> list[tuple[_Followed, LRScheduler]]:
        pairs = [(self._followed[name], each) for name, each in self.list_schedulers().items()]
        return [p for p in pairs if (p[0].optimizer, p[0].kind) == (record.optimizer, record.kind)]

    def _apply_records(self, *, may_replay: bool) -> None:
        """Apply the records that have a scheduler by now."""
        if self._is_unknown:
            self._is_unknown = False
            for name, scheduler in self.list_schedulers().items():
                self._continue_without_record(self._followed[name], scheduler)
        groups = defaultdict(list)
        for record in self._pending:
            groups[record.optimizer, record.kind].append(record)
        self._pending = []
        for records in groups.values():
            found = self._list_like(records[0])
            if not found:
                self._pending += records
            for followed, scheduler in found:
                own = _choose_record(followed, scheduler, records, len(found))
                if own is not None and self._is_due(followed, scheduler, own):
                    _restore(followed, scheduler, own, may_replay=may_replay)

    def _is_due(self, followed: _Followed, scheduler: LRScheduler, record: _Record) -> bool:
        """Return whether a scheduler would start the schedule of a record again."""
        if not _is_behind(scheduler, record):
            return False
        formula = sample_formula(scheduler)
        if _ignores_position(formula) and record.progress.keys() <= _COUNTS:
            return False
        rates = record.rates or []
        is_shifted = are_close(formula[0], rates)
        at_position = compute_rates(scheduler, record.position)
        is_same = are_close(at_position, rates)
        if is_shifted and not is_same:
            return False
        if is_shifted and measure_hold(scheduler, record.position) != record.hold:
            if measure_hold(scheduler, 0) != record.hold:  # else it adds the resumed steps itself
                warn_of_result(
                    _LOG,
                    "%s has another schedule than the saved one, which had taken %d steps. It "
                    "begins anew, which is right only if its function adds those steps. "
                    "Otherwise create it after loading, with last_epoch=",
                    *(followed.label, record.position),
                )
            return False
        if followed.at_load is not None and not record.is_late:
            return formula == followed.at_load[1] or (is_same and not is_shifted)
        is_alike = at_position is None or (is_same and not is_shifted)
        is_alike &= _has_arguments(scheduler, record)
        has_ended = record.has_ended or not any(rates)
        has_ended |= record.only_epoch not in (None, int(self._parts["epoch"]))
        is_due = is_alike and not has_ended
        outcome = "continues from there" if is_due else "begins anew"
        warn_of_result(
            _LOG,
            "%s was created after loading, and the saved one had taken %d steps. It %s, which may "
            "not be what the script means. %s",
            *(followed.label, record.position, outcome, _REMEDY),
        )
        return is_due

    def _undo_second_advance(self, followed: _Followed, scheduler: LRScheduler) -> None:
        """Go back if the loop's body has stepped a restored scheduler to its position once more."""
        record = followed.applied
        if record is None or isinstance(scheduler, ReduceLROnPlateau):
            return
        steps = read_position(scheduler) - record.position
        if steps >= max(2, record.position):
            _move(scheduler, record, steps - record.position)

    def _continue_without_record(self, followed: _Followed, scheduler: LRScheduler) -> None:
        """Find a scheduler's position by its formula, or warn. Old checkpoints do not have it."""
        parts = self._parts
        counters = [int(parts["step"]), int(parts["epoch"])]
        rates = self._rates.get(followed.optimizer, [])
        if read_position(scheduler) or not any(counters) or type(scheduler) is ExponentialLR:
            return
        if type(scheduler) is LambdaLR and _ignores_position(sample_formula(scheduler)):
            return
        fitting = {n for n in (0, *counters) if are_close(compute_rates(scheduler, n), rates)}
        if fitting == {0}:
            return
        if len(fitting) == 1 and followed.at_load is not None:
            write_scalars(scheduler, {("last_epoch",): fitting.pop()})
            return
        warn_of_result(
            _LOG,
            "%s is at its beginning, and the checkpoint of step %d does not say how far it had "
            "come. To continue its schedule, create it after loading, with last_epoch=",
            *(followed.label, counters[0]),
        )


def _ignores_position(formula: list[list[float] | None]) -> bool:
    """Return whether a formula is constant, or reads the step elsewhere, as from the State."""
    return formula[0] is not None and all(each == formula[0] for each in formula)


def _has_rate(group: dict[str, Any]) -> bool:
    return group.get("lr") is not None


def _mark_arguments(scalars: Scalars, progress: Scalars) -> str:
    return mark_leaf([pair for pair in scalars.items() if pair[0] not in progress]).hex()


def _has_arguments(scheduler: LRScheduler, record: _Record) -> bool:
    scalars = list_scalars(scheduler.state_dict())
    return _mark_arguments(scalars, record.progress) == record.arguments


def _is_behind(scheduler: LRScheduler, record: _Record) -> bool:
    """Return whether the script has not moved a scheduler to a record's position, or next to it."""
    return read_position(scheduler) < min(record.position, max(2, record.position - 1))


def _choose_record(
    followed: _Followed, scheduler: LRScheduler, records: list[_Record], count: int
) -> _Record | None:
    """Return the record of one of ``count`` schedulers of a kind, if that can be told."""
    if len(records) == count == 1:
        return records[0]
    alike = [each for each in records if _has_arguments(scheduler, each)] or records
    if len(records) == count and all(each.progress == alike[0].progress for each in alike):
        return alike[0]
    if all(_is_behind(scheduler, each) for each in alike if each.position):
        if any(each.position for each in alike):
            warn_of_result(
                _LOG,
                "%s may begin anew, since it cannot be told from another one of its class. Pass "
                "each as a part of the State",
                followed.label,
            )
    return None


def _restore(
    followed: _Followed, scheduler: LRScheduler, record: _Record, *, may_replay: bool
) -> None:
    """Give a scheduler a record's progress, followed by the steps that it has taken since."""
    steps = read_position(scheduler)
    is_late = followed.at_load is None or record.is_late
    if followed.at_load is not None:
        steps -= followed.at_load[0]
    if steps or is_late:
        _move(scheduler, record, steps if may_replay else 0)
    else:
        write_scalars(scheduler, record.progress)
    followed.changed = set(record.progress)
    followed.epoch = -1 if record.only_epoch is None else record.only_epoch
    followed.applied = record


def _move(scheduler: LRScheduler, record: _Record, steps: int) -> None:
    """Set a record's rates and progress, and take further steps. A metric cannot be repeated."""
    groups = scheduler.optimizer.param_groups
    if record.rates is not None and len(record.rates) == len(groups):
        for group, rate in zip(groups, record.rates, strict=True):
            write_option(group, "lr", rate)
    write_scalars(scheduler, record.progress)
    if not isinstance(scheduler, ReduceLROnPlateau):
        for _ in range(steps):
            scheduler.step()
