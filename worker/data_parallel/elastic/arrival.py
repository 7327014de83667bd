"""Leads a rank that has joined from its handover to the loop in which the others are.

On that way it runs code alone that the others have already passed, such as the top of an epoch.

- A barrier there returns at once. Any other collective fails this rank, and the others go on.
- Hyperparameters and schedulers get the job's values back, which include that code's effect.
  Changes to other parts may be meant for each rank, so they are kept and named.
- Its loader must cut the data as those of the others do.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import threading
from collections.abc import Iterator
from typing import Any, Final, NoReturn

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.calls.agreement import format_by_rank
from gradsum.worker.compat.tensors import tree_leaves
from gradsum.worker.data_parallel.elastic.sample_stream import ElasticStream
from gradsum.worker.data_parallel.elastic.sampler import ElasticSampler
from gradsum.worker.data_parallel.elastic.value_copies import read_version
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.parts import Parts

_LOG = logging.getLogger("gradsum.worker")

_HINT: Final = "move it behind the inner loop, to the end of the epoch, which all ranks reach"
_ADVISORY: Final = ("drop_last", "sampler class")  # may differ without any effect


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
        options |= {
            "sampler's shuffle": bool(vars(sampler).get("_shuffle")),
            "drop_last": bool(getattr(batches, "drop_last", False)),
            "sampler class": type(sampler).__name__,
        }
    return f"batches {name}", {key: str(value) for key, value in options.items()}


class Arrival:
    """Knows the inner loops of a State that are running, here and where its state came from."""

    def __init__(self, session: Session) -> None:
        self._session = session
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
            self._before.restore(parts, self._session.rank, "resumed", "the saved run")
            self._before = None
        if name in self._awaited:
            self._require_layout(layout, self._awaited.pop(name))
            if self._before is not None:
                self._before.restore(parts, self._session.rank, "joined", "the other ranks")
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

    def _require_layout(self, own: dict[str, Any], theirs: dict[str, Any]) -> None:
        hint = "build the same DataLoader and sampler on every rank"
        for key in own:
            if own[key] != theirs.get(key):
                text = (
                    f"rank {self._session.rank} has joined with another loader: its {key} is "
                    f"{own[key]}, but the job's is {theirs.get(key)}"
                )
                if key not in _ADVISORY:
                    leave_job(self._session, MismatchError(text, hint=hint))
                warn_of_result(_LOG, "%s; %s", text, hint)

    def _compare_layouts(self, own: dict[str, Any]) -> None:
        seen = self._session.gather("loader layout", own)
        for key in own if self._session.rank == min(seen) else ():
            values = {rank: layout.get(key) for rank, layout in seen.items()}
            if len(set(values.values())) > 1:
                warn_of_result(
                    _LOG,
                    "the ranks' loaders differ in their %s (%s), so samples may be repeated or "
                    "skipped: build the same DataLoader and sampler on every rank",
                    key,
                    format_by_rank(values),
                )


class Received:
    """The hyperparameters of a State, and marks of its other parts, right after a handover."""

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
        watched = [*parts.modules, *parts.plain]
        self._marks = {name: _mark(parts[name]) for name in watched}

    def restore(self, parts: Parts, rank: int, verb: str, others: str) -> None:
        """Undo the changes to hyperparameters, and warn about all others."""
        for name, state in self._schedules.items():
            parts[name].load_state_dict(state)
        for name, groups in self._groups.items():
            for group, saved in zip(parts[name].param_groups, groups, strict=False):
                for key, value in saved.items():
                    if isinstance(value, torch.Tensor) and isinstance(group.get(key), torch.Tensor):
                        group[key].detach().copy_(value)
                    else:
                        group[key] = value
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


def _copy_options(group: dict[str, Any]) -> dict[str, Any]:
    return {
        key: value.detach().clone() if isinstance(value, torch.Tensor) else value
        for key, value in group.items()
        if key != "params"
    }


def _mark(part: Any) -> list[Any]:
    """Return values that change when a part is written, without reading any tensor."""
    leaves = part.parameters() if isinstance(part, torch.nn.Module) else tree_leaves(part)
    return [_mark_tensor(x) if isinstance(x, torch.Tensor) else repr(x) for x in leaves]


def _mark_tensor(tensor: torch.Tensor) -> tuple[int, int]:
    return id(tensor), read_version(tensor)
