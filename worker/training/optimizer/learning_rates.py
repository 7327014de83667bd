"""Warns if ranks make their steps with different learning rates.

A scheduler that depends on a rank's own loss or data gives each rank a different rate, and the
weights drift apart without an error. Rules:

- Rates are compared after the 1st, 2nd, 4th, 8th ... step, then after every 1024th.
- Training does not wait for the answer; it is read after a later step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, StallTimeout
from gradsum.worker.calls.same_names import format_by_rank
from gradsum.worker.interfaces import Session

OFTEN: Final = 1024
"""Most steps between two comparisons."""

SHOWN: Final = 64
"""Parameter groups to compare. Schedulers change all groups, so the first ones are enough."""

_LOG: Final = logging.getLogger("gradsum.worker")


class LearningRates:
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
        due = self._steps % OFTEN == 0 or self._steps & (self._steps - 1) == 0
        if due and not self._session.elastic:  # workers that joined later have made fewer steps
            mine = [_text(group.get("lr")) for group in groups[:SHOWN]]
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


def _text(rate: Any) -> str:
    return f"{float(rate):g}" if isinstance(rate, int | float | torch.Tensor) else str(rate)
