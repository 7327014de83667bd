"""Tuner driver: feeds step times to the tuner, and requests a planned epoch for each proposal.

- The search begins when links are measured, if slices depend on them, or after MAX_WARMUP_SAMPLES
  samples. The result of an earlier job of the same kind is tried first.
- Nothing is requested while a fence is requested or open. Until the tuner's own fence is reached,
  steps count for the active setting.
- A plan that was changed for another reason is one more setting to measure.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.changes.fence import Change
from gradsum.scheduler.transfer.credit import CREDIT_SLICES
from gradsum.scheduler.tuning.step_time import Passed, StepTimes
from gradsum.scheduler.tuning.tune_record import TuneRecord
from gradsum.scheduler.tuning.tuner import (
    Applied,
    ProposalAbandoned,
    SearchState,
    Setting,
    StepsMeasured,
    Tuner,
)

MAX_WARMUP_SAMPLES: Final = (
    10  # samples after which the search begins although a link is not measured
)


class TunerDriver:
    """Feeds a job's step times to the autotuner and turns its proposals into plan changes."""

    def __init__(self, learnt: Mapping[str, Setting], plan: PlanMessage) -> None:
        self._learnt = learnt
        self._current = _setting(plan)
        self._step_times = StepTimes()
        self._tuner: Tuner | None = None
        self._result_saved = False
        self._waited = 0
        self._now = 0.0

    @property
    def begun(self) -> bool:
        """Whether autotuning has started. From then on only the tuner changes the slice size."""
        return self._tuner is not None

    def sample(self, passed: Mapping[int, Passed | None], *, busy: bool) -> StepsMeasured | None:
        """Return the next step time sample, or None if none is ready or usable.

        Samples are discarded while a plan change that the tuner did not request is pending.
        """
        took = self._step_times.take(passed)
        return None if busy and not (self._tuner is not None and self._tuner.asked) else took

    def propose(
        self, took: StepsMeasured, now: float, fingerprint: str, *, ready: bool
    ) -> Change | None:
        """Pass a step time to the tuner and return the plan change it proposes, if any.

        ``ready`` says whether all links have been measured.
        """
        self._now = now
        if self._tuner is None:
            self._waited += 1
            if not ready and self._waited < MAX_WARMUP_SAMPLES:
                return None
            self._tuner = Tuner(self._current, self._learnt.get(fingerprint))
        for setting in self._tuner.step(took, now):
            return Change(setting.slice_bytes, setting.pack_bytes, setting.window)
        return None

    def on_plan_adopted(self, plan: PlanMessage) -> None:
        """Start measuring a newly active plan, excluding the step at which it changed."""
        self._current = _setting(plan)
        self._step_times.reset(plan.step + 1)
        if self._tuner is not None:
            self._tuner.step(Applied(self._current), self._now)

    def on_fence_abandoned(self, step: int) -> None:
        """Tell the tuner that the fence at ``step`` was abandoned, and discard that step's time."""
        self._step_times.reset(step + 1)
        if self._tuner is not None:
            self._tuner.step(ProposalAbandoned(), self._now)

    def take_result(self, fingerprint: str) -> TuneRecord | None:
        """Return the tuning result to save, once per finished search, else None."""
        tuner = self._tuner
        if tuner is None or tuner.state is SearchState.SEARCHING:
            self._result_saved = False
            return None
        if self._result_saved:
            return None
        self._result_saved = True
        chosen = tuner.chosen
        return TuneRecord(
            fingerprint, chosen.setting, chosen.seconds, tuner.state.value, len(tuner.points)
        )

    def snapshot(self) -> dict[str, Any]:
        """Return the tuner's state and each tried setting's measured and predicted step time."""
        tuner = self._tuner
        if tuner is None:
            return {
                "state": "waiting",
                "current": self._current._asdict(),
                "best": None,
                "points": [],
            }
        points = tuner.points
        entries: list[dict[str, Any]] = []
        if points:
            guess = tuner.guess(tuple(point.setting for point in points))
            for point, mean, deviation in zip(points, guess.mean, guess.deviation, strict=True):
                predicted = math.exp(mean)
                entries.append(
                    {
                        **point.setting._asdict(),
                        "seconds": point.seconds,
                        "steps": point.steps,
                        "predicted": predicted,
                        "deviation": predicted * float(deviation),
                    }
                )
        return {
            "state": tuner.state.value,
            "current": self._current._asdict(),
            "best": tuner.best._asdict() if points else None,
            "points": entries,
        }


def _setting(plan: PlanMessage) -> Setting:
    return Setting(plan.slice_bytes, plan.window or CREDIT_SLICES, plan.pack_bytes)
