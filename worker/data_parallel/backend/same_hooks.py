"""Lets the ranks agree on the path of a DDP model's buckets, although their hooks may differ.

Each kind of hook has a path of its own (model_calls.py), and sums on different paths never meet.
So the ranks compare their kinds at a model's first bucket, and at the first one after a new hook.
If the kinds differ, all take the path of ``Hook.OTHER``, which any hook can use.

A rank may never answer. It may be in ``gradsum.join()``, or it has no new hook and so nothing to
compare. The others therefore wait only for a while. The first rank to reach a verdict stores it,
and every rank follows that one, also a rank that was only late.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum, auto
from typing import Final

import torch

from gradsum.errors import GradsumError
from gradsum.worker.compat.c10d import Store
from gradsum.worker.interfaces import Session
from gradsum.worker.polling import poll

_PATIENCE: Final = 20.0  # seconds; ranks may still be compiling
_POLL_SECONDS: Final = 0.01
_COUNTERS: Final = 1009  # which all lengths share, since a script may use any number of lengths


class Hook(Enum):
    """The kinds of DDP's communication hooks."""

    NONE = auto()
    HALF = auto()  # one of torch's, which only casts to 16 bits
    OTHER = auto()


class SameHooks:
    """Compares the hooks of a process group's ranks.

    A comparison is named after the sum at which it happens, and not after its model. A model that
    only evaluates, or that only some ranks have, then does not disturb the others.
    """

    def __init__(self, session: Session, store: Store, name: str, size: int) -> None:
        self._session, self._store, self._name, self._size = session, store, name, size
        self._sums: Counter[int] = Counter()
        self._error: GradsumError | None = None

    def count_sum(self, tensor: torch.Tensor) -> None:
        """Record an all-reduce, whoever has called it."""
        if not tensor.is_cpu:  # beside NCCL, tensors on the CPU have an order of their own
            self._sums[tensor.numel() % _COUNTERS] += 1

    def abort(self, error: GradsumError) -> None:
        """End any comparison with an error."""
        self._error = error

    def choose_path(self, bucket: torch.Tensor, own: Hook, assumed: Hook, timeout: float) -> Hook:
        """Return the kind of hook whose path all ranks take, from the sum counted last on.

        Args:
            bucket: The tensor of that sum.
            own: The kind of this rank's hook.
            assumed: The verdict if some rank does not answer.
            timeout: That of the sum, in seconds.
        """
        if bucket.is_cpu:  # all its paths are the same
            return own
        number = self._sums[bucket.numel() % _COUNTERS]
        key = f"hooks of {self._name} at sum #{number} of {bucket.numel()} x {bucket.dtype}"
        try:
            if assumed is not Hook.OTHER:  # otherwise no answer could change the verdict
                assumed = self._compare(key, own, min(_PATIENCE, timeout / 2)) or assumed
            if self._store.add(f"{key}/verdicts", 1) == 1:  # not all stores have compare_set
                self._store.set(key, assumed.name)
            return Hook[self._store.get(key).decode()]
        except GradsumError:
            raise
        except RuntimeError:  # the store's host may have exited, if it is not in this group
            return own

    def _compare(self, key: str, own: Hook, patience: float) -> Hook | None:
        """Return the verdict if this rank answers last. Otherwise wait for another's verdict."""
        self._store.add(f"{key}/{own.name}", 1)
        if self._store.add(f"{key}/answers", 1) == self._size:
            is_shared = self._store.add(f"{key}/{own.name}", 0) == self._size
            return own if is_shared else Hook.OTHER
        for _ in poll(patience, _POLL_SECONDS):
            if self._store.check([key]):
                break
            if self._error is not None:
                raise self._error.renew()
            self._session.check()
        return None
