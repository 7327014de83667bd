"""Merges the ranks' reports on gradient hooks in the backward passes of the first step.

A report says how often each hook fired (V4), and in which order (E8).

- 0 firings on one rank and n on another are legal: some parameters are used on some ranks only. Two
  different non-zero counts are an error on all ranks.
- The order of the lowest rank that reported applies to all; missing tensors follow in key order.
- Only tensors with a packing group are packed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence, Set

from gradsum.errors import MismatchError
from gradsum.proto.control import Firings, WindowReport
from gradsum.scheduler.plan.table import Table


class HookReports:
    """Merges the ranks' reports of how often and in which order their gradient hooks fire."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._reports: dict[str, dict[int, WindowReport]] = {}
        self._done: dict[str, Firings] = {}
        self._orders: dict[str, tuple[int, ...]] = {}

    def add(self, rank: int, report: WindowReport) -> Firings | None:
        """Store a rank's report of how often and in which order its gradient hooks fired.

        If the reports for this tensor group were already merged, return the merged counts.
        """
        done = self._done.get(report.group)
        if done is None:
            self._reports.setdefault(report.group, {}).setdefault(rank, report)
        return done

    @property
    def taught(self) -> dict[str, tuple[dict[int, int], tuple[int, ...]]]:
        """The gradient hook counts and order of each optimizer or model, merged over all ranks."""
        return {group: (done.counts, self._orders[group]) for group, done in self._done.items()}

    def restore(self, group: str, counts: dict[int, int], order: tuple[int, ...]) -> None:
        """Restore a group's merged hook counts and order from the journal."""
        self._done[group], self._orders[group] = Firings(group, counts), order

    def knows(self, report: WindowReport) -> bool:
        """Return whether every tensor in a rank's gradient hook report is registered."""
        size = len(self._table)
        return all(0 <= key < size for key in (*report.counts, *report.order))

    def merge_complete(self, needed: Set[int]) -> list[Firings | MismatchError]:
        """Merge the gradient hook reports of each tensor group that all ``needed`` ranks reported.

        Return the merged hook counts, or errors.
        """
        found: list[Firings | MismatchError] = []
        for group in [g for g, sent in self._reports.items() if sent and needed <= sent.keys()]:
            reports = self._reports.pop(group)
            result = self._merge(group, reports)
            if isinstance(result, Firings):
                self._done[group] = result
                self._orders[group] = self._order(group, reports, result)
            found.append(result)
        return found

    def _merge(self, group: str, reports: dict[int, WindowReport]) -> Firings | MismatchError:
        merged: dict[int, int] = {}
        for key in sorted({key for report in reports.values() for key in report.counts}):
            counts = {rank: reports[rank].counts.get(key, 0) for rank in sorted(reports)}
            if len(set(counts.values()) - {0}) > 1:
                return self._mismatch(key, counts)
            merged[key] = max(counts.values())
        return Firings(group, merged)

    def _mismatch(self, key: int, counts: dict[int, int]) -> MismatchError:
        name = self._table[key].name
        text = ", ".join(f"{count} on rank {rank}" for rank, count in list(counts.items())[:8])
        return MismatchError(
            f"the gradient of {name!r} was accumulated a different number of times in the first "
            f"window: {text}",
            tensor=name,
            hint="use the same backward_passes_per_step, and as many passes, on every rank",
        )

    def _order(
        self, group: str, reports: dict[int, WindowReport], firings: Firings
    ) -> tuple[int, ...]:
        order = dict.fromkeys(reports[min(reports)].order)
        order.update(dict.fromkeys(sorted(firings.counts)))
        specs = enumerate(self._table.since(0))
        order.update(dict.fromkeys(key for key, spec in specs if spec.policy.pack == group))
        return tuple(key for key in order if self._table[key].policy.pack)

    @property
    def order(self) -> tuple[int, ...]:
        """The keys of packable tensors by group, in the order their gradients become ready (E8)."""
        merged: dict[int, None] = {}
        for order in self._orders.values():
            merged.update(dict.fromkeys(order))
        return tuple(merged)


def worth_packing(table: Table, order: Sequence[int], pack_bytes: int) -> bool:
    """Return whether at least two tensors can share a buffer: same policy and dtype, both small."""
    small = Counter(
        (table[key].policy, table[key].wire)
        for key in order
        if table[key].policy.pack and 0 < table[key].nbytes < pack_bytes
    )
    return any(count > 1 for count in small.values())
