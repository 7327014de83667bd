"""Checks that either all ranks or none have divided their part of a sum as ``divide_last`` does.

A script may register a communication hook at any time, so this compares sums instead of models.
All ranks compare their first sum of each dtype and size. Later ones use the store only if they
differ from the previous one. A rank that has not changed says nothing, so the others notice it when
the sum completes without its confirmation. After many sizes, similar ones count as one.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import ConfigError
from gradsum.worker.calls.lengths import NameBudget, pad_length
from gradsum.worker.compat.c10d import Store
from gradsum.worker.data_parallel.backend.same_choices import require_same_choice
from gradsum.worker.interfaces import Session
from gradsum.worker.polling import poll

_POLL_SECONDS: Final = 0.002
_LATE: Final = "a DDP model that divides last"
_EARLY: Final = "a DDP model with a communication hook (or another sum that does not divide last)"
_HINT: Final = "register a communication hook on all ranks in the same step, or omit --divide-last"


class Change(NamedTuple):
    """A sum that all ranks must confirm by adding 1 to ``key``. Each adds 1 more at the end."""

    key: str
    choice: str


class SameScales:
    """Follows the floating-point all-reduces of a process group."""

    def __init__(self, session: Session, store: Store, size: int, has_nccl: bool) -> None:
        self._session, self._store, self._size = session, store, size
        self._has_nccl = has_nccl  # then CPU tensors have an order of their own
        self._latest: dict[str, tuple[int, str]] = {}  # the number and choice of each kind of sum
        self._budgets: dict[str, NameBudget] = defaultdict(NameBudget)  # for each order

    def announce_sum(self, tensor: torch.Tensor, divides_last: bool) -> Change | None:
        """Record a sum before it starts. Pass any result to ``confirm_change`` after that."""
        if not tensor.is_floating_point() and not tensor.is_complex():
            return None
        place = "cpu " if self._has_nccl and tensor.is_cpu else ""
        kind = f"division of {place}{tensor.numel()} x {tensor.dtype}"
        if not self._budgets[place].admit(kind, 1):
            kind = f"division of {place}up to {pad_length(tensor.numel())} x {tensor.dtype}"
        choice = _LATE if divides_last else _EARLY
        number, previous = self._latest.get(kind, (0, choice))
        self._latest[kind] = number + 1, choice
        if number == 0:
            require_same_choice(self._session, self._store, kind, choice, _HINT)
        if choice == previous:
            return None
        change = Change(f"{kind} #{number}", choice)
        self._store.add(change.key, 1)
        return change

    def confirm_change(self, change: Change, work: Any, timeout: float) -> None:
        """Wait until all ranks have started the sum, and fail the job unless all have changed."""
        for _ in poll(timeout, _POLL_SECONDS):
            is_completed = work.is_completed()  # first, since ranks confirm before they contribute
            if not (missing := self._count_missing(change.key)):
                return
            self._session.check()
            if is_completed:
                work.wait()  # raises the error of a sum that has failed
                break
        peer = f"rank {self._session.rank}"
        text = f"{peer} has {change.choice}, unlike {missing} of the {self._size} ranks"
        if not is_completed:
            text += f", unless they are more than {timeout:g} s late"
        error = ConfigError(text, peer=peer, hint=_HINT)
        self._session.fail(error.renew())
        raise error

    def _count_missing(self, key: str) -> int:
        """Return how many ranks have not confirmed. The last one to get 0 deletes the key."""
        with suppress(RuntimeError):  # the store's host may exit after its last sum
            if (missing := self._size - self._store.add(key, 0)) > 0:
                return missing
            if self._store.add(key, 1) == 2 * self._size:
                self._store.delete_key(key)
        return 0
