"""Token counts of mixture-of-experts layers, as workers report them in heartbeats.

A large model has too many experts for one heartbeat, so layers take turns. The counts are
cumulative, which makes lost heartbeats harmless.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from gradsum.proto.limits import MAX_NAME

EXPERTS: Final = "experts"  # key in a session's notes, a heartbeat and a status
MAX_LAYERS: Final = 256
MAX_EXPERTS: Final = 2048  # per heartbeat, and therefore per layer


class ExpertReporter:
    """Selects, round-robin, the MoE layers whose token counts a worker's heartbeat carries."""

    def __init__(self) -> None:
        self._next = 0

    def build_report(self, layers: Mapping[str, Any]) -> tuple[int, dict[str, tuple[int, ...]]]:
        """Return the MoE layer count, and ``(dropped, *tokens_per_expert)`` for the next few."""
        eligible = [
            (name, counts)
            for name, counts in dict(layers).items()  # copied: the training thread adds layers
            if len(name) <= MAX_NAME and len(counts["tokens"]) <= MAX_EXPERTS
        ][:MAX_LAYERS]
        rows, budget = {}, MAX_EXPERTS
        for _ in eligible:
            name, counts = eligible[self._next % len(eligible)]
            budget -= len(counts["tokens"])
            if budget < 0:
                break
            rows[name] = (counts["dropped"], *counts["tokens"])
            self._next += 1
        return len(eligible), rows


class ExpertCounts:
    """The coordinator's copy of one worker's latest token counts per MoE layer and expert."""

    def __init__(self) -> None:
        self.layers: dict[str, NDArray[np.float64]] = {}
        self.complete = False  # every layer has been reported at least once

    def add_report(self, report: Any) -> None:
        """Store the layers of a heartbeat, ignoring malformed ones."""
        match report:
            case (int(total), dict(rows)):
                for name, row in rows.items():
                    fits = name in self.layers or len(self.layers) < MAX_LAYERS
                    if fits and _is_valid(name, row):
                        self.layers[name] = np.array(row, np.float64)
                self.complete = len(self.layers) >= total
            case _:
                self.complete = True


def sum_counts(workers: Sequence[ExpertCounts]) -> dict[str, dict[str, Any]]:
    """Return each layer's tokens per expert and dropped tokens, summed over the workers."""
    totals: dict[str, NDArray[np.float64]] = {}
    for worker in workers:
        for name, row in worker.layers.items():
            if name not in totals:
                totals[name] = row.copy()
            elif len(row) == len(totals[name]):
                totals[name] += row
    return {
        name: {"tokens": row[1:].tolist(), "dropped": row[0].item()} for name, row in totals.items()
    }


def _is_valid(name: Any, row: Any) -> bool:
    return (
        isinstance(name, str)
        and len(name) <= MAX_NAME
        and isinstance(row, tuple)
        and len(row) <= MAX_EXPERTS + 1
        and set(map(type, row)) == {int}
        and min(row) >= 0
    )
