"""Turns what the callbacks of all ranks ask for into one decision."""

from __future__ import annotations

from typing import Any, Final

from gradsum.worker.huggingface.accumulation import sum_numbers

_STOPS: Final = ("should_training_stop", "should_epoch_stop")
_FLAGS: Final = (*_STOPS, "should_log", "should_evaluate", "should_save")


class Ballot:
    """One rank's requests, which are the flags of its ``TrainerControl``."""

    def __init__(self) -> None:
        self._held = dict.fromkeys(_STOPS, False)

    def hold_stops(self, control: Any) -> None:
        """Take the requests to stop out of ``control`` until the next vote."""
        for name in _STOPS:
            if getattr(control, name):
                self._held[name] = True
            setattr(control, name, False)

    def request_epoch_stop(self) -> None:
        """Ask for the end of the epoch in the next vote."""
        self._held["should_epoch_stop"] = True

    def vote(self, control: Any, numbers: list[float]) -> list[float]:
        """Set each flag that any rank has set, and return the sums of ``numbers``. Collective."""
        own = [bool(getattr(control, name) or self._held.get(name)) for name in _FLAGS]
        sums = sum_numbers("decisions", [*numbers, *own])
        for name, votes in zip(_FLAGS, sums[len(numbers) :], strict=True):
            setattr(control, name, votes > 0)
        self._held = dict.fromkeys(_STOPS, False)
        return sums[: len(numbers)]
