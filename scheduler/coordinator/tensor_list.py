"""The largest tensors of a job, for people who look at it."""

from __future__ import annotations

import heapq
from typing import Any, Final

from gradsum.scheduler.coordinator.job import Job

SHOWN: Final = 100


class TensorList:
    """The largest tensors of a job, for the live page.

    The list is cached until the plan or table changes, since a job may have a million tensors.
    """

    __slots__ = ("_made", "_rows")

    def __init__(self) -> None:
        self._made: tuple[Any, ...] = ()
        self._rows: list[dict[str, Any]] = []

    def look(self, job: Job | None) -> list[dict[str, Any]]:
        """Return one row per tensor, largest first.

        ``priority`` is 1 for the gradient that the next forward pass needs first, and None if the
        order is unknown.
        """
        if job is None:
            self._made, self._rows = (), []
            return []
        plan, table, order = job.plans.current, job.registry.table, job.hook_reports.order
        made = (plan.coordinator, plan.job, plan.epoch, len(table), len(order))
        if made == self._made:
            return self._rows
        places = {key: place for place, key in enumerate(reversed(order), 1)}
        packed = frozenset(plan.packing)
        largest = heapq.nlargest(
            SHOWN, enumerate(table.since(0)), key=lambda entry: (entry[1].nbytes, -entry[0])
        )
        self._rows = [
            {
                "name": spec.name,
                "type": spec.describe(),
                "bytes": spec.nbytes,
                "slices": -(-spec.nbytes // plan.slice_bytes) or 1,
                "packed": key in packed and spec.nbytes < plan.pack_bytes,
                "priority": places.get(key),
            }
            for key, spec in largest
        ]
        self._made = made
        return self._rows
