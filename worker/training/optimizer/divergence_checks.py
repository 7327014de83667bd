"""Checks that all ranks discard the same gradients.

A rank that calls ``zero_grad()`` on gradients that the others use for a step has different weights
from then on, and nothing else would detect it. Rules:

- A difference ends the job once all ranks are known to have passed the window.
- Training does not wait for the check: a thread compares the window numbers.
- Some loops discard gradients in every step (adversarial training). So only the 1st, 2nd, 4th,
  8th ... discard is compared.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, MismatchError, StallTimeout
from gradsum.worker.calls.same_names import format_by_rank
from gradsum.worker.interfaces import Session

MAX_CHECK_INTERVAL: Final = 1024
"""Most steps between two comparisons."""

MAX_GROUPS: Final = 64
"""Parameter groups to compare. Schedulers change all groups, so the first ones are enough."""

_LOG: Final = logging.getLogger("gradsum.worker")
POLL_INTERVAL: Final = 5.0
"""Seconds to wait for the other ranks' answers before looking again at this rank's progress."""


class DiscardCheck:
    """The check for one optimizer."""

    def __init__(self, session: Session, group: str) -> None:
        self.last_completed = 0
        """The last window whose sums this rank has. All ranks have closed the windows before it."""
        self._session = session
        self._group = group
        self._count = 0

    def add(self, window: int) -> None:
        """``zero_grad`` has discarded the gradients of a window."""
        self._count += 1
        if self._session.elastic or self._count & (self._count - 1):
            return  # workers that joined later have discarded fewer windows
        answer = self._session.gather_async(f"gradients of {self._group} thrown away", window)
        threading.Thread(
            target=self.verify, args=(window, answer), name="gradsum-discards", daemon=True
        ).start()

    def verify(self, window: int, answer: Callable[[float], dict[int, Any]]) -> None:
        """Wait until all ranks have discarded this window, or one has used or left it."""
        deadline = time.monotonic() + self._session.settings.stall_timeout
        while time.monotonic() < deadline:
            try:
                equal = len(set(answer(POLL_INTERVAL).values())) == 1
            except StallTimeout as error:
                if error.peer is None or self.last_completed <= window:
                    continue  # the coordinator is away, or other ranks are still in that window
                equal = False
            except GradsumError:
                return  # the job is over
            if not equal:
                self._session.fail(_discard_mismatch(self._session.rank, self._group, window))
            return


def _discard_mismatch(rank: int, group: str, window: int) -> MismatchError:
    return MismatchError(
        f"weights differ between ranks: zero_grad() on rank {rank} discarded gradients of "
        f"{group!r} (window {window}) that other ranks have used in their step()",
        peer=f"rank {rank}",
        hint="skip a batch on all ranks or on none: push_pull() a flag to agree on it",
    )


class LearningRateCheck:
    """The comparison for one optimizer."""

    def __init__(self, session: Session, group: str) -> None:
        self._session = session
        self._group = group
        self._steps = 0
        self._answer: Callable[[float], dict[int, Any]] | None = None

    def compare(self, groups: list[dict[str, Any]]) -> None:
        """Call it after each step, with the optimizer's parameter groups."""
        self._steps += 1
        if self._answer is not None:
            self._compare(self._answer)
        due = self._steps % MAX_CHECK_INTERVAL == 0 or self._steps & (self._steps - 1) == 0
        if due and not self._session.elastic:  # workers that joined later have made fewer steps
            mine = [_format_rate(group.get("lr")) for group in groups[:MAX_GROUPS]]
            self._answer = self._session.gather_async(f"learning rates of {self._group}", mine)

    def _compare(self, answer: Callable[[float], dict[int, Any]]) -> None:
        try:
            seen = answer(0.0)
        except StallTimeout:
            return  # some ranks have not finished that step yet
        except GradsumError:
            seen = {}  # a rank has left or failed, which the sums report
        self._answer = None
        rates = {rank: ", ".join(dict.fromkeys(texts)) for rank, texts in seen.items()}
        if len(set(rates.values())) > 1 and self._session.rank == min(rates):
            _LOG.warning(
                "learning rates of %s differ, so weights drift apart: %s; give schedulers values "
                "that are equal on all ranks, such as push_pull(loss, name='loss')",
                self._group,
                format_by_rank(rates),
            )


def _format_rate(rate: Any) -> str:
    return f"{float(rate):g}" if isinstance(rate, int | float | torch.Tensor) else str(rate)
