"""Checks that all ranks discard the same gradients.

A rank that calls ``zero_grad()`` on gradients that the others use for a step has different weights
from then on, and nothing else would detect it. Rules:

- A difference ends the job once all ranks are known to have passed the window.
- Training does not wait for the check: a thread compares the window numbers.
- Some loops discard gradients in every step (adversarial training). So only the 1st, 2nd, 4th,
  8th ... discard is compared.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, Final

from gradsum.errors import GradsumError, MismatchError, StallTimeout
from gradsum.worker.interfaces import Session

MOMENT: Final = 5.0
"""Seconds to wait for the other ranks' answers before looking again at this rank's progress."""


class DiscardCheck:
    """The check for one optimizer."""

    def __init__(self, session: Session, group: str) -> None:
        self.met = 0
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
            target=self.look, args=(window, answer), name="gradsum-discards", daemon=True
        ).start()

    def look(self, window: int, answer: Callable[[float], dict[int, Any]]) -> None:
        """Wait until all ranks have discarded this window, or one has used or left it."""
        deadline = time.monotonic() + self._session.settings.stall_timeout
        while time.monotonic() < deadline:
            try:
                alike = len(set(answer(MOMENT).values())) == 1
            except StallTimeout as error:
                if error.peer is None or self.met <= window:
                    continue  # the coordinator is away, or other ranks are still in that window
                alike = False
            except GradsumError:
                return  # the job is over
            if not alike:
                self._session.fail(_differ(self._session.rank, self._group, window))
            return


def _differ(rank: int, group: str, window: int) -> MismatchError:
    return MismatchError(
        f"weights differ between ranks: zero_grad() on rank {rank} discarded gradients of "
        f"{group!r} (window {window}) that other ranks have used in their step()",
        peer=f"rank {rank}",
        hint="skip a batch on all ranks or on none: push_pull() a flag to agree on it",
    )
