"""Warns once if the servers' placement loads some link more than a ring of the same bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from gradsum.scheduler.coordinator.changes.next_plan import machines
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.plan.placement import compare_with_ring

SETTLE_SECONDS: Final = 5.0  # for which a layout must last, since members start one by one


class LayoutCheck:
    """Reports a slow layout that lasts for some seconds, or for the whole of a shorter job."""

    def __init__(self, members: Membership, outbox: Outbox) -> None:
        self._members = members
        self._outbox = outbox
        self._layout: tuple[Sequence[str], Sequence[str]] | None = None
        self._since = 0.0
        self._warning = ""
        self._is_first = False  # the job has had no other layout
        self._has_warned = False

    def update(self, now: float) -> None:
        """Check the layout of the running job. Call it periodically."""
        members = self._members
        if self._has_warned or (members.left and not members.places):  # the job is ending
            return
        if (layout := machines(members)) != self._layout:
            self._is_first = self._layout is None
            self._layout, self._since, self._warning = layout, now, _describe(*layout)
        elif now >= self._since + SETTLE_SECONDS:
            self._warn()

    def finish(self, *, failed: bool) -> None:
        """Report the layout of a short job, and prepare for the next one."""
        if self._is_first and not failed:
            self._warn()
        self._layout, self._warning = None, ""

    def _warn(self) -> None:
        if self._warning and not self._has_warned:
            self._has_warned = True
            self._outbox.log("warning", self._warning)


def _describe(workers: Sequence[str], servers: Sequence[str]) -> str:
    """Return the warning for workers and servers on these machines, or "" if there is none."""
    homes, hosts = set(workers), set(servers)
    if len(homes) < 2 or not hosts or (speed := compare_with_ring(workers, servers)) > 0.995:
        return ""
    return (
        "this layout is slower than a ring all-reduce of the same bytes: with servers on "
        f"{len(homes & hosts)} of {len(homes)} training machines and on {len(hosts - homes)} more, "
        f"it reaches {speed:.2f} of a ring's speed on equal links, apart from what condensing "
        "saves. Start a server on each training machine: use gradsum run or gradsum launch --serve"
    )
