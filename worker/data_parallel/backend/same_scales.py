"""Gives all parts of a sum one scale, although only a DDP model's reducer divides last.

A rank cannot know who else contributes to a bucket: a reducer, a hook, or a plain all-reduce.
So the scale belongs to the *kind* of a sum, which is its dtype and size:

- A kind is *plain* or *late*, on all ranks alike. A sum that fits its kind starts at once.
- Before any other sum, a rank votes in the store to change the kind. That takes the votes of all.
- If the vote fails, the rank adapts. A bucket of a plain kind is divided first. Another sum of a
  late kind is multiplied by the divisor of the late division, and its result is divided by it.

So a rank whose sum fits need not answer a vote, and the others wait for it only for a while. This
changes only the rounding. A hook or a joined rank saves them that time with a veto, at its first
sum of a plain kind. A kind that keeps changing stays plain, so steady steps never use the store.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import StallTimeout, UsageError
from gradsum.worker.compat.c10d import Store
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout
from gradsum.worker.data_parallel.backend.work import ChainedWork, SumWork
from gradsum.worker.interfaces import Session
from gradsum.worker.polling import poll

log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.002
_BUCKET_PATIENCE: Final = 20.0  # seconds to wait for votes; ranks may still be compiling
_PLAIN_PATIENCE: Final = 5.0
_MAX_RETURNS: Final = 16  # from late to plain, for each kind
_MAX_FAILURES: Final = 3  # of votes at which a rank was only late
_MAX_VETOES: Final = 1024


class _Kind(NamedTuple):
    order: str  # "cuda" if NCCL's tensors have an order of their own, else "cpu"
    dtype: torch.dtype
    numel: int


def round_up_size(size: int) -> int:
    """Return the power of two by which the reducers of ``size`` ranks divide before a sum."""
    return 1 << (size - 1).bit_length()


def _borrow_values(tensor: torch.Tensor) -> torch.Tensor:
    """Return an alias whose changes autograd does not count, as with those of a collective."""
    return tensor if tensor.is_sparse else tensor.data


@hidden_from_modes
def _divide(tensor: torch.Tensor, divisor: float) -> None:
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        values = _borrow_values(tensor)
        if values.is_sparse or values.element_size() == 2:  # 16 bits may not hold the divisor
            values.div_(divisor)
        else:  # by a number, a device rounds twice
            values.div_(values.new_full((), divisor))


class ScaledSum:
    """The divisions of one sum of a late kind.

    Attributes:
        checks: What ``--verify`` wants to have called after the division.
    """

    def __init__(self, tensor: torch.Tensor, size: int) -> None:
        self._tensor = tensor
        self._divisor = size / round_up_size(size)
        self.checks: list[Callable[[], None]] = []

    @hidden_from_modes
    def scale_input(self) -> None:
        """Give the scale of the buckets to a part that does not come from a reducer."""
        with torch.inference_mode(self._tensor.is_inference()), torch.no_grad():
            _borrow_values(self._tensor).mul_(self._divisor)

    def divide(self) -> list[torch.Tensor]:
        """Apply the rest of the division, and return the outputs of the sum."""
        _divide(self._tensor, self._divisor)
        for check in self.checks:
            check()
        return [self._tensor]

    def follow_work(self, work: Any) -> Any:
        """Return a Work that also divides, even if its caller waits only for a later call."""
        if work is None:  # NCCL has run a blocking call on the current stream
            self.divide()
        elif not (isinstance(work, SumWork) and work.call_when_received(self.divide)):
            return ChainedWork(work, self.divide)
        return work


class SameScales:
    """Knows which kinds of sums are late in a process group. All its ranks know the same ones."""

    def __init__(
        self, session: Session, store: Store, size: int, timeouts: Mapping[str, BackendTimeout]
    ) -> None:
        self._session, self._store, self._size = session, store, size
        self._timeouts = timeouts
        self._veto = 2 * size + 1  # more than all votes
        self._late: set[_Kind] = set()
        self._returns: Counter[_Kind] = Counter()
        self._vetoed: set[_Kind] = set()
        self._sums: Counter[str] = Counter()  # for each order
        self._has_model = False
        self._failures = 0
        self._failed_key = ""
        self._is_paused = False  # until the next forward pass
        self._is_aborted = False

    def begin_forward(self) -> None:
        """Record that a DDP model starts a pass."""
        self._has_model = True
        self._is_paused = False

    def abort(self) -> None:
        """End any vote, since the group has been aborted."""
        self._is_aborted = True

    @raises_runtime_errors
    def admit_bucket(self, bucket: torch.Tensor) -> bool:
        """Return whether a reducer's bucket, for which ``begin_sum`` follows, is divided last."""
        kind = self._classify(bucket)
        if kind not in self._late and self._returns[kind] < _MAX_RETURNS:
            if self._agree(kind, _BUCKET_PATIENCE):
                self._late.add(kind)
        return kind in self._late

    def begin_sum(
        self, tensor: torch.Tensor, *, is_admitted: bool, in_backward: bool, is_joined: bool
    ) -> bool:
        """Record a floating-point sum, and return whether it must be scaled like a bucket."""
        kind = self._classify(tensor)
        if kind not in self._late:
            if is_joined or (in_backward and self._has_model):
                self._send_veto(kind)
        elif not is_admitted and self._agree(kind, _PLAIN_PATIENCE):
            self._late.remove(kind)
            self._returns[kind] += 1
            self._vetoed.discard(kind)
        self._sums[kind.order] += 1
        return kind in self._late and not is_admitted

    def _send_veto(self, kind: _Kind) -> None:
        if kind not in self._vetoed and len(self._vetoed) < _MAX_VETOES:
            self._vetoed.add(kind)
            with suppress(RuntimeError):  # without the store, no vote succeeds
                self._store.add(self._name_vote(kind), self._veto)

    def _agree(self, kind: _Kind, patience: float) -> bool:
        """Return whether all ranks change a kind at their next sum."""
        if not self._may_vote():
            return False
        key = self._name_vote(kind)
        if self._vote(key, kind, patience):
            return True
        self._failures += 1
        self._failed_key, self._is_paused = key, True
        log.debug("some rank has not voted on the %s, so this one adapts", key)
        return False

    def _classify(self, tensor: torch.Tensor) -> _Kind:
        order = "cuda" if tensor.is_cuda and "cuda" in self._timeouts else "cpu"
        return _Kind(order, tensor.dtype, tensor.numel())

    def _name_vote(self, kind: _Kind) -> str:
        number = self._sums[kind.order]
        return f"division of {kind.order} sum #{number} of {kind.numel} x {kind.dtype}"

    def _may_vote(self) -> bool:
        """Return False for the rest of a pass whose vote has failed, or if all would fail."""
        if self._is_paused or self._is_aborted:
            return False
        if key := self._failed_key:  # its sum has ended, so even a late rank has voted by now
            self._failed_key = ""
            with suppress(RuntimeError):
                if self._store.add(key, 0) % self._veto < self._size:
                    self._failures = _MAX_FAILURES
        return self._failures < _MAX_FAILURES

    def _vote(self, key: str, kind: _Kind, patience: float) -> bool:
        """Return whether all ranks vote on this sum. All that vote get the same answer.

        Each rank adds 1 when it arrives, and 1 more when it has seen all arrive. Only before that
        may it give up, so the count cannot both reach twice the size and have a veto.
        """
        timeout = self._timeouts[kind.order].choose_limits(None)[0].total_seconds()
        try:
            count = self._add_and_wait(key, self._size, min(patience, timeout / 2))
            if count < self._size:
                count = self._store.add(key, self._veto)
        except RuntimeError:  # the store's host may have exited, if it is not in this group
            return False
        if count >= self._veto:
            return False
        count = self._add_and_wait(key, 2 * self._size, timeout)
        if count < 2 * self._size and not self._is_aborted:
            error = StallTimeout(
                f"rank {self._session.rank} has waited {timeout:g} s for {2 * self._size - count} "
                f"ranks that have reached the sum of {kind.numel} x {kind.dtype}",
                hint="look for a suspended process, or for one that has lost torch's store",
            )
            self._session.fail(error.renew())
            raise error
        return count == 2 * self._size

    def _add_and_wait(self, key: str, goal: int, timeout: float) -> int:
        """Add a vote, and return the count once it has reached ``goal``, or at the timeout."""
        count = self._store.add(key, 1)
        for _ in poll(timeout, _POLL_SECONDS):
            if count >= goal or self._is_aborted or (count := self._store.add(key, 0)) >= goal:
                break
            with suppress(UsageError):  # a rank that has left the job sums with Gloo or NCCL
                self._session.check()
        return count
