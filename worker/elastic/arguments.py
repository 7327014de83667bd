"""Keeps a script's arguments when it resumes: its plain values, and its optimizers' options.

A checkpoint has a mark of each value as the saved script had *first* built it. If this script has
built another one, and the job has never changed that value, this script's holds. If both have
changed it, that is an error for a scheduled rate. Any other value may be a first measurement, so it
comes from the checkpoint, and is named.

A value may also differ only because it is *drawn*, at random or from the clock. It then comes from
the checkpoint. That is known if the ranks have built it differently, or if the same run restarts.
It may be so for arrays, for long numbers, and for a text that is a part of its own, such as a
run's ID. Those come from the checkpoint too, but are named.
"""

from __future__ import annotations

import copy
import logging
import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.elastic.leaves import (
    ARRAYS,
    SEQUENCES,
    Keys,
    find_entries,
    format_keys,
    is_leaf,
    mark_leaf,
    walk_leaves,
)
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.events import Step, StepFollower, StepListener, get_record
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.parts import Parts

_LOG = logging.getLogger("gradsum.worker")

_COUNTERS: Final = ("step", "epoch")
_DRAWN_DIGITS: Final = 6  # significant ones, more than people usually type
_DRAWN_ITEMS: Final = 16
_MAX_NAMES: Final = 8
_MAX_COMPARED: Final = 1024  # leaves, and ranks that send them, so that they fit in a gather
_MAX_SENDERS: Final = 4

_KEPT: Final = (
    "State keeps this launch's %s, which the job has never changed. For a value that should come "
    "from the checkpoint, such as a random seed, pass None to the State, and assign it afterward"
)
_TAKEN: Final = (
    "State has taken %s from the checkpoint, although this launch has begun with another value. "
    "If it is an argument, assign it after loading, or keep it out of the State"
)


class _Origin(NamedTuple):
    """What a checkpoint tells of the first values of its job.

    Attributes:
        first: Their marks by path, or None for a checkpoint of release 0.9 or earlier.
        changed: Instead, the paths that its job has changed, or None up to release 0.4.
        is_restart: Whether this very run has saved it, so that the command is the same.
        is_comparable: Whether a new launch with as many ranks resumes it.
    """

    first: dict[str, bytes] | None
    drawn: frozenset[str]
    changed: list[str] | None
    is_restart: bool
    is_comparable: bool

    def is_unchanged(self, path: str, mark: bytes | None) -> bool:
        """Return whether the job has left a leaf as it was. ``mark`` is None if it is missing."""
        if self.first is not None:
            return self.first.get(path) == mark
        if self.changed is None:
            return False
        return not any(_is_within(path, x) or _is_within(x, path) for x in self.changed)


class _Conflict(NamedTuple):
    """An optimizer's option that both have changed. The script may yet set it after loading."""

    label: str
    first: bytes
    loaded: list[Any]  # the option, and its value before any scheduler
    is_certain: bool


class _Option(NamedTuple):
    """A number or a tuple of numbers in a parameter group."""

    label: str
    group: dict[str, Any]
    key: str

    @property
    def is_scheduled(self) -> bool:
        return self.key == "lr" and "initial_lr" in self.group

    def read_current(self) -> Any:
        return _read_numbers(self.group[self.key])

    def read_base(self) -> Any:
        """Return the value before any scheduler has changed it."""
        return _read_numbers(self.group["initial_lr" if self.is_scheduled else self.key])


class Arguments(StepListener):
    """Knows the first values of a State, and decides which of them a checkpoint replaces."""

    def __init__(self, session: Session, parts: Parts) -> None:
        self._session = session
        self._optimizers = parts.optimizers
        self._group_names = _name_groups(parts)
        self._options = {path: option.read_base() for path, option in self._walk_options()}
        self._first = {format_keys(keys): mark_leaf(leaf) for keys, leaf in _walk_plain(parts)}
        self._first |= {path: mark_leaf(value) for path, value in self._options.items()}
        self._ranks = session.size  # from which a script may have derived those
        self._drawn: set[str] = set()
        self._is_fresh = not _has_trained(parts)  # else its first values may be results
        self._replaced: dict[Keys, Any] = {}  # the checkpoint's values, where this script's hold
        self._conflicts: dict[str, _Conflict] = {}
        self._followers: list[StepFollower] = []

    def describe(self, run: str) -> dict[str, Any]:
        """Return what a checkpoint of this run keeps for ``merge``."""
        first = self._first | {path: each.first for path, each in self._conflicts.items()}
        drawn = sorted(self._drawn if self._is_fresh else first)
        marks = {path: mark.hex() for path, mark in first.items()}
        return {"first": marks, "drawn": drawn, "ranks": self._ranks, "run": run}

    def state_dict(self) -> Any:
        """Return what a rank needs that gets the values of this one."""
        conflicts = {path: tuple(each) for path, each in self._conflicts.items()}
        return self._first, self._ranks, sorted(self._drawn), self._is_fresh, conflicts

    def load_state_dict(self, state_dict: Any) -> None:
        """Count another rank's first values as this one's."""
        self._first, self._ranks, drawn, self._is_fresh, conflicts = state_dict
        self._drawn = set(drawn)
        self._await_step({path: _Conflict(*each) for path, each in conflicts.items()})

    def merge(self, parts: Parts, values: dict[str, Any], entry: dict[str, Any], run: str) -> None:
        """Put this script's arguments into a checkpoint's plain values and the loaded optimizers.

        Args:
            entry: The State's entry of that checkpoint.
            run: The ID of this run if it has restarted, or else "".
        """
        if not self._is_fresh:
            return
        origin = self._read_origin(entry, run)
        if origin.is_restart:
            self._ranks = entry["arguments"]["ranks"]
        self._drawn |= origin.drawn
        self._replaced = {}
        kept = self._merge_values(parts, values, origin) + self._merge_options(origin)
        if kept and not self._session.local_rank:
            _LOG.warning(_KEPT, _join_labels(kept))

    def _read_origin(self, entry: dict[str, Any], run: str) -> _Origin:
        record = entry.get("arguments")
        if record is None:
            return _Origin(None, frozenset(), entry.get("changed"), False, False)
        first = {path: bytes.fromhex(mark) for path, mark in record["first"].items()}
        is_restart = bool(run) and record["run"] == run
        is_launch = not run and not self._session.settings.restart_count
        is_comparable = is_launch and record["ranks"] == self._ranks
        return _Origin(first, frozenset(record["drawn"]), None, is_restart, is_comparable)

    def _is_new(self, path: str, mark: bytes, origin: _Origin) -> bool:
        """Return whether a leaf may be an argument that this launch has changed."""
        if self._first.get(path) != mark or path in origin.drawn:
            return False
        return origin.first is None or origin.first.get(path) != mark

    def _merge_values(self, parts: Parts, values: dict[str, Any], origin: _Origin) -> list[str]:
        kept = []
        taken = {}
        for keys, own in _walk_plain(parts):
            path = format_keys(keys)
            holder = _find_holder(values, keys)
            if holder is None or not self._is_new(path, mark_leaf(own), origin):
                continue
            if keys[-1] not in holder:
                if len(keys) > 1 and origin.is_unchanged(path, None) and not origin.is_restart:
                    holder[keys[-1]] = copy.deepcopy(own)  # a new argument
                continue
            saved = holder[keys[-1]]
            if not is_leaf(saved) or mark_leaf(saved) == self._first[path]:
                continue
            label = _format_change(f"state.{path}", own, saved)
            is_doubtful = origin.is_restart or _may_be_drawn(own, is_part=len(keys) == 1)
            if origin.first is None and _has_nested_items(own):
                continue  # releases up to 0.9 did not note that such a list has grown
            if origin.is_unchanged(path, mark_leaf(saved)):
                if origin.is_restart or (is_doubtful and _may_be_drawn(saved, len(keys) == 1)):
                    taken[keys] = label
                    self._first[path] = mark_leaf(saved)
                else:
                    self._replaced[keys] = saved
                    holder[keys[-1]] = copy.deepcopy(own)
                    kept.append(label)
            elif origin.first is not None and path in origin.first:
                if not isinstance(own, ARRAYS):  # which is trained from a random start
                    taken[keys] = label
            elif origin.first is None and origin.changed is None and isinstance(own, str):
                taken[keys] = label
        self._report_taken(taken, is_sure=origin.is_restart)
        return kept

    def _merge_options(self, origin: _Origin) -> list[str]:
        kept = []
        taken = {}
        conflicts = {}
        for path, option in self._walk_options():
            own = self._options.get(path)
            saved = option.read_base()
            if own is None or own == saved or not self._is_new(path, mark_leaf(own), origin):
                continue
            label = _format_change(option.label, own, saved)
            if origin.first is None:
                taken[(path,)] = label
            elif path not in origin.first:
                continue
            elif origin.is_restart or (_may_be_drawn(own) and _may_be_drawn(saved)):
                taken[(path,)] = label
                self._first[path] = origin.first[path]
            elif origin.is_unchanged(path, mark_leaf(saved)) and not option.is_scheduled:
                write_option(option.group, option.key, own)
                kept.append(label)
            else:
                is_certain = option.is_scheduled and origin.is_comparable
                loaded = [option.read_current(), saved]
                conflicts[path] = _Conflict(label, origin.first[path], loaded, is_certain)
        self._report_taken(taken, is_sure=True)
        self._await_step(conflicts)
        return kept

    def _report_taken(self, labels: dict[Keys, str], *, is_sure: bool) -> None:
        """Name replaced values. Only an entry of a dict or record changes the script's object."""
        if not is_sure and any(len(keys) > 1 for keys in labels):
            warn_of_result(_LOG, _TAKEN, _join_labels(list(labels.values())))
        elif labels and not self._session.local_rank:
            _LOG.warning(_TAKEN, _join_labels(list(labels.values())))

    def _await_step(self, conflicts: dict[str, _Conflict]) -> None:
        for follower in self._followers:
            follower.close()
        self._conflicts = conflicts
        optimizers = self._optimizers.values() if conflicts else ()
        self._followers = [StepFollower(self, None, optimizer=each) for each in optimizers]

    def begin_step(self, step: Step) -> None:
        """Refuse or name the options that the script has not set since it has loaded others."""
        labels = []
        for path, option in self._walk_options():
            conflict = self._conflicts.get(path)
            if conflict is None or option.read_base() != conflict.loaded[1]:
                continue
            if conflict.is_certain and option.read_current() == conflict.loaded[0]:
                raise UsageError(
                    f"this launch has changed {conflict.label}, but a scheduler continues from "
                    "the checkpoint's rate",
                    hint="create the optimizer with the earlier rate. To change it, set the "
                    "groups' lr and initial_lr and the scheduler's base_lrs after loading",
                )
            labels.append(conflict.label)
        self._await_step({})
        if labels:
            warn_of_result(_LOG, _TAKEN, _join_labels(labels))

    def compare_ranks(self, parts: Parts, tag: str) -> dict[str, Any]:
        """Note the values that the ranks have built differently. Collective, at the job's start.

        Those that a load has kept go back to the checkpoint's, so that the ranks agree.

        Returns:
            The parts that the caller has to assign for that.
        """
        paths = {mark_leaf(path): path for path in islice(self._first, _MAX_COMPARED)}
        own = [(key, self._first[path]) for key, path in paths.items()]
        digests = self._session.gather(tag, mark_leaf(own))
        if len(digests) > 1:
            self._drawn = set()
        senders = list({digests[rank]: rank for rank in sorted(digests)}.values())[:_MAX_SENDERS]
        if len(senders) > 1:
            seen = self._session.gather(tag, own if self._session.rank in senders else [])
            for key, mark in (pair for pairs in seen.values() for pair in pairs):
                if key in paths and mark != self._first[paths[key]]:
                    self._drawn.add(paths[key])
        assigned: dict[str, Any] = {}
        taken = {}
        for keys, saved in self._replaced.items():
            holder = assigned if len(keys) == 1 else _find_holder(parts, keys)
            if holder is not None and format_keys(keys) in self._drawn:
                holder[keys[-1]] = saved
                taken[keys] = f"state.{format_keys(keys)}, in which the ranks differ,"
        self._replaced = {}
        self._report_taken(taken, is_sure=False)
        return assigned

    def _walk_options(self) -> Iterator[tuple[str, _Option]]:
        for name, optimizer in self._optimizers.items():
            for index, group in enumerate(optimizer.param_groups):
                prefix = self._group_names.get((name, _identify_group(group)))
                for key, value in group.items() if prefix else ():
                    if key != "initial_lr" and _is_numeric(value):
                        label = f"state.{name}.param_groups[{index}][{key!r}]"
                        yield f"{prefix} {key}", _Option(label, group, key)


def write_option(group: dict[str, Any], key: str, value: Any) -> None:
    """Set an option of a parameter group. A tensor stays, since a compiled step refers to it."""
    if isinstance(group[key], torch.Tensor):
        group[key].detach().fill_(value)
    else:
        group[key] = value


def _walk_plain(parts: Parts) -> Iterator[tuple[Keys, Any]]:
    for name in parts.plain:
        if name not in _COUNTERS:
            yield from walk_leaves((name,), parts[name])


def _has_trained(parts: Parts) -> bool:
    if any(parts.get(name) for name in _COUNTERS):
        return True
    return any(get_record(unwrap_optimizer(each)).steps for each in parts.optimizers.values())


def _identify_group(group: dict[str, Any]) -> int:
    """Return what stays of a parameter group when a load replaces its dict."""
    return id(next(iter(group["params"]), None))


def _name_groups(parts: Parts) -> dict[tuple[str, int], str]:
    """Name each parameter group after its parameters, since a script may reorder the groups."""
    known = {
        id(p): key for module in parts.modules.values() for key, p in module.named_parameters()
    }
    names = {}
    counts: Counter[str] = Counter()
    for name, optimizer in parts.optimizers.items():
        for group in optimizer.param_groups:
            prefix = f"{name} {mark_leaf([known.get(id(p)) for p in group['params']]).hex()}"
            counts[prefix] += 1
            names[name, _identify_group(group)] = f"{prefix} {counts[prefix]}"
    return names


def _is_numeric(value: Any) -> bool:
    """Return whether an option is a hyperparameter. A flag such as ``fused`` shapes the state."""
    if isinstance(value, tuple):
        return bool(value) and all(isinstance(item, float) for item in value)
    if isinstance(value, torch.Tensor):
        return value.numel() == 1 and not value.is_meta
    return isinstance(value, int | float) and not isinstance(value, bool)


def _read_numbers(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(float, value))
    return value if isinstance(value, int) else float(value)


def _find_holder(values: dict[str, Any], keys: Keys) -> dict[Any, Any] | None:
    """Return the dict in which a leaf is, or would be."""
    holder: dict[Any, Any] | None = values
    for key in keys[:-1]:
        holder = None if holder is None else find_entries(holder.get(key))
    return holder


def _is_within(path: str, parent: str) -> bool:
    return path == parent or path.startswith(f"{parent}[")


def _has_nested_items(leaf: Any) -> bool:
    if not isinstance(leaf, list | tuple):
        return False
    return any(isinstance(item, (dict, *SEQUENCES)) for item in leaf)


def _may_be_drawn(leaf: Any, is_part: bool = False) -> bool:
    """Return whether a leaf looks like a random value, a time or an ID."""
    if isinstance(leaf, ARRAYS) or (is_part and isinstance(leaf, str)):
        return True
    if isinstance(leaf, SEQUENCES):
        return len(leaf) > _DRAWN_ITEMS or any(map(_may_be_drawn, leaf))
    if not isinstance(leaf, str | bytes) and not hasattr(leaf, "__float__"):
        return False
    return len(re.sub(r"\D", "", str(leaf)).strip("0")) >= _DRAWN_DIGITS


def _format_change(label: str, own: Any, saved: Any) -> str:
    """Return a leaf's name for a message, with its numbers. A text may be a secret."""
    if isinstance(own, int | float) and isinstance(saved, int | float):
        return f"{label} ({own} here, {saved} in the checkpoint)"
    return label


def _join_labels(labels: list[str]) -> str:
    names = ", ".join(labels[:_MAX_NAMES])
    if len(labels) > _MAX_NAMES:
        names += f" and {len(labels) - _MAX_NAMES} more"
    return names
