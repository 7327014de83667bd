"""Detects mistakes that would silently make an optimizer's weights diverge between ranks.

One check names a cause: skipping a batch on some ranks only. The drift check finds the effect of
others. Neither blocks training, unlike those of step_checks.py.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, MismatchError, StallTimeout
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.optimizer.parameters import Tracked
from gradsum.worker.features.components import Component
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.drift import DriftCheck, is_enabled
from gradsum.worker.steps.models import find_model
from gradsum.worker.tensors.parameter_names import ParameterNames

POLL_INTERVAL: Final = 5.0
"""Seconds to wait for the other ranks' answers before rechecking this rank's progress."""


def create_drift_check(
    client: Client,
    name: str,
    naming: ParameterNames,
    groups: list[dict[str, Any]],
    tracked: list[Tracked],
) -> DriftCheck:
    """Return the drift check of an optimizer's parameters, and of the rest of their model."""
    model, features = naming.model, client.features
    is_cut = client.split and naming.list_named()  # a stage would pass for the model
    if model is None and not is_cut and is_enabled(client):
        model = find_model(parameter for group in groups for parameter in group["params"])

    def list_pending() -> list[torch.Tensor]:
        own = [state.parameter for state in tracked if state.step_pending]
        return own + [p for other in features.select(Component) for p in other.list_pending()]

    is_guess = naming.model is None  # it may hold frozen models that only some ranks update
    return DriftCheck(
        client, name, model, naming.list_named, trainable_only=is_guess, pending=list_pending
    )


class DiscardCheck:
    """Fails the job if a rank discards gradients with ``zero_grad()`` that other ranks apply.

    A background thread compares the numbers of the discarded accumulation windows. It reports a
    mismatch once all ranks are known to be past the window. Some loops, such as adversarial
    training, discard gradients in every step, so only the 1st, 2nd, 4th, 8th ... discard is
    checked.
    """

    def __init__(self, session: Session, group: str) -> None:
        self.last_completed = 0
        """The last window whose sums have arrived. All ranks have closed the earlier ones."""
        self._session = session
        self._group = group
        self.count = 0

    def add(self, window: int) -> None:
        """Record that an accumulation window was discarded, and start a check if one is due."""
        self.count += 1
        if self._session.elastic or self.count & (self.count - 1):
            return  # workers that joined later have discarded fewer windows
        answer = self._session.gather_async(f"gradients of {self._group} thrown away", window)
        threading.Thread(
            target=self.verify, args=(window, answer), name="gradsum-discards", daemon=True
        ).start()

    def verify(self, window: int, answer: Callable[[float], dict[int, Any]]) -> None:
        """Fail the job unless all ranks discarded the gradients of accumulation ``window``.

        This waits for the other ranks.
        """
        deadline = time.monotonic() + self._session.settings.stall_timeout
        while time.monotonic() < deadline:
            try:
                equal = len(set(answer(POLL_INTERVAL).values())) == 1
            except StallTimeout as error:
                if error.peer is None or self.last_completed <= window:
                    continue  # the coordinator is down, or other ranks are still in that window
                equal = False
            except GradsumError:
                return  # the job is over
            if not equal:
                self._session.fail(discard_mismatch(self._session.rank, self._group, window))
            return


def discard_mismatch(rank: int, group: str, window: int) -> MismatchError:
    """Build the error for a rank that has discarded a window alone."""
    return MismatchError(
        f"weights differ between ranks: zero_grad() on rank {rank} discarded gradients of "
        f"{group!r} (window {window}) that other ranks have used in their step()",
        peer=f"rank {rank}",
        hint="skip a batch on all ranks or on none: push_pull() a flag to agree on it",
    )
