"""Leads a rank that has joined from its handover to the loop in which the others are.

On that way it runs code alone that the others have already passed, such as the top of an epoch.

- A barrier there returns at once. Any other collective fails this rank, and the others go on.
- Hyperparameters, schedulers and plain values get the job's values back, which include that code's
  effect. Weights are too large to copy for that, so a write to them is only named.
- Its loader must cut the data as those of the others do.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NoReturn

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.calls.agreement import format_by_rank
from gradsum.worker.elastic.plain_values import Contents
from gradsum.worker.elastic.sample_stream import ElasticStream
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.elastic.schedulers import Scalars, list_scalars, write_scalars
from gradsum.worker.elastic.value_copies import read_version
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.parts import Parts

_LOG = logging.getLogger("gradsum.worker")

_HINT: Final = "move it behind the inner loop, to the end of the epoch, which all ranks reach"
_SAME_LOADER: Final = "build the same DataLoader and sampler on every rank"


def leave_job(session: Session, error: Exception, cause: Exception | None = None) -> NoReturn:
    """Leave the job at once, so that nobody waits for this rank, and raise ``error``."""
    _LOG.error("%s", error)  # the launcher may end this process before it prints a traceback
    session.abort(error.message if isinstance(error, GradsumError) else str(error))
    raise error from cause


def describe_loader(loader: Any, parts: Parts, **options: Any) -> tuple[str, dict[str, Any]]:
    """Return a name for the loop over a loader, and what must be equal in it on all ranks."""
    batches = getattr(loader, "batch_sampler", None)
    sampler = getattr(batches, "sampler", getattr(loader, "sampler", None))
    sources = [x for x in (sampler, getattr(loader, "dataset", None)) if x is not None]
    name = next((n for n, part in parts.items() if any(part is x for x in sources)), "")
    options["batch size"] = getattr(batches, "batch_size", 1)
    if any(isinstance(source, ElasticSampler | ElasticStream) for source in sources):
        options["sampler's shuffle"] = bool(vars(sampler).get("_shuffle"))
    return f"batches {name}", {key: str(value) for key, value in options.items()}


class Arrival:
    """Knows the inner loops of a State that are running, here and where its state came from.

    Args:
        put: Makes an object a part of the State, by name.
    """

    def __init__(self, session: Session, put: Callable[[str, Any], None]) -> None:
        self._session = session
        self._put = put
        self._running: dict[str, dict[str, Any]] = {}  # the layout of each loop, by its name
        self._awaited: dict[str, dict[str, Any]] = {}
        self._compared: list[str] = []
        self._before: Received | None = None
        self._thread = 0

    def describe_loops(self) -> Any:
        """Return what a rank that joins passes to ``await_loops``."""
        return dict(self._running), list(self._compared)

    def await_loops(self, description: Any) -> None:
        """Note the loops in which the other ranks are."""
        self._awaited, self._compared = description

    def begin_solo(self, parts: Parts) -> None:
        """Guard the code that follows, if this rank has yet to reach the loop of the others."""
        if self._awaited and not self._running:
            self._before = self._before or Received(parts)
            self._thread, self._session.solo = threading.get_ident(), self._check_call

    def guard_resumed_epoch(self, parts: Parts) -> None:
        """Guard the top of an epoch that had already run when a checkpoint was saved."""
        if not self._awaited:
            self._before = Received(parts)

    @property
    def is_catching_up(self) -> bool:
        """Whether this rank runs code that the others have already passed."""
        return bool(self._awaited)

    def guard_schedulers(self, schedulers: Mapping[str, LRScheduler]) -> None:
        """Also undo the steps of these schedulers, if code is being guarded."""
        if self._before is not None:
            self._before.add_schedulers(schedulers.values())

    def end_solo(self) -> None:
        """Note that this rank is in step with the others."""
        if self._awaited:
            self._session.solo = None
        self._awaited, self._before = {}, None

    def _check_call(self, what: str) -> None:
        if threading.get_ident() == self._thread:
            text = (
                f"rank {self._session.rank} has joined within an epoch or loop, and reaches {what} "
                "before that loop, where the other ranks have already passed it"
            )
            leave_job(self._session, UsageError(text, hint=_HINT))

    @contextlib.contextmanager
    def run_loop(self, name: str, layout: dict[str, Any], parts: Parts) -> Iterator[None]:
        """Mark an inner loop, after comparing its layout with that of the other ranks."""
        if self._awaited:
            self._session.solo = None
        elif self._before is not None:
            self._undo_changes(self._before, parts, "resumed", "the saved run")
            self._before = None
        if name in self._awaited:
            self._require_layout(layout, self._awaited.pop(name))
            if self._before is not None:
                self._undo_changes(self._before, parts, "joined", "the other ranks")
            self._before = None
        elif layout and self._session.elastic and not self._awaited and name not in self._compared:
            self._compared.append(name)
            self._compare_layouts(layout)
        self._running[name] = layout
        try:
            yield
        finally:
            self._running.pop(name, None)
        self.begin_solo(parts)

    def _undo_changes(self, before: Received, parts: Parts, verb: str, others: str) -> None:
        before.restore(parts, self._session.rank, verb, others)
        for name, value in before.values.items():
            self._put(name, value)

    def _require_layout(self, own: dict[str, Any], theirs: dict[str, Any]) -> None:
        for key in own:
            if own[key] != theirs.get(key):
                text = (
                    f"rank {self._session.rank} has joined with another loader: its {key} is "
                    f"{own[key]}, but the job's is {theirs.get(key)}"
                )
                leave_job(self._session, MismatchError(text, hint=_SAME_LOADER))

    def _compare_layouts(self, own: dict[str, Any]) -> None:
        seen = self._session.gather("loader layout", own)
        for key in own:
            if key == "batch size" and own.get("global_batch", "None") != "None":
                continue  # it only limits the micro-batches
            values = {rank: layout.get(key) for rank, layout in seen.items()}
            if len(set(values.values())) > 1:
                raise MismatchError(
                    f"the ranks' loaders differ in their {key} ({format_by_rank(values)}), so "
                    "samples would be repeated or skipped",
                    hint=_SAME_LOADER,
                )


class Received:
    """The hyperparameters and plain values of a State, and marks of its weights, at one moment.

    Attributes:
        values: The objects that were the plain values. ``restore`` gives them their contents back.
    """

    def __init__(self, parts: Parts) -> None:
        self._groups = {
            name: [_copy_options(group) for group in optimizer.param_groups]
            for name, optimizer in parts.optimizers.items()
        }
        self._schedules = {
            name: copy.deepcopy(part.state_dict())
            for name, part in parts.items()
            if isinstance(part, LRScheduler | ReduceLROnPlateau)
        }
        self._outside: list[tuple[LRScheduler, Scalars]] = []
        self._marks = {name: _mark(module) for name, module in parts.modules.items()}
        self.values = {name: parts[name] for name in parts.plain}
        self._contents = Contents(self.values)

    def add_schedulers(self, schedulers: Iterable[LRScheduler]) -> None:
        """Note the progress of schedulers that are no parts."""
        self._outside = [(each, list_scalars(each.state_dict())) for each in schedulers]

    def restore(self, parts: Parts, rank: int, verb: str, others: str) -> None:
        """Undo the changes to hyperparameters and plain values, and warn of those to weights."""
        for name, state in self._schedules.items():
            parts[name].load_state_dict(state)
        for name, groups in self._groups.items():
            for group, saved in zip(parts[name].param_groups, groups, strict=False):
                for key, value in saved.items():
                    if isinstance(value, torch.Tensor) and isinstance(group.get(key), torch.Tensor):
                        group[key].detach().copy_(value)
                    else:
                        group[key] = value
        for scheduler, scalars in self._outside:
            write_scalars(scheduler, scalars)
        if changed := [name for name, mark in self._marks.items() if _mark(parts[name]) != mark]:
            warn_of_result(
                _LOG,
                "rank %d has %s within an epoch or loop, and has then changed state.%s in code "
                "that %s had already passed. If all ranks need the same value, %s",
                rank,
                verb,
                ", state.".join(changed),
                others,
                _HINT,
            )
        self._contents.restore()


def _copy_options(group: dict[str, Any]) -> dict[str, Any]:
    return {
        key: value.detach().clone() if isinstance(value, torch.Tensor) else value
        for key, value in group.items()
        if key != "params"
    }


def _mark(module: torch.nn.Module) -> list[tuple[int, int]]:
    """Return values that change when a module is written, without reading any tensor."""
    return [(id(parameter), read_version(parameter)) for parameter in module.parameters()]
