"""What the coordinator and workers tell each other about a preemption, besides ``leaves`` (E6).

A script's own SIGTERM handler runs at different steps on different nodes. If it leads to
``save_checkpoint``, that save is *stranded*: it waits for ranks that wait for its next gradients.
"""

from __future__ import annotations

from typing import Final

from gradsum.errors import PeerLost
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.gather import Gathers, Replies
from gradsum.scheduler.coordinator.members.member import DONE as DONE
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.nodes import list_node

CLOSING: Final = "the coordinator has received SIGTERM, and stops with its launcher"
"""The Waiting after which a job with ``autosave`` saves and ends."""

STRANDED: Final = "save_checkpoint was called after SIGTERM, but the job has trained on"
"""Begins the error of a stranded save, whose ``peer`` is the first rank of the node that saves."""

WRITER_TAG: Final = "save_checkpoint: writer"
_FIRST_TAGS: Final = (WRITER_TAG, "save_checkpoint")  # of a save with nodes, and without
_HEARTBEATS: Final = 3  # for which a save must look stranded, since reports are that old


class StrandedSaves:
    """Finds stranded saves, and fails their gathers."""

    def __init__(self, members: Membership, gathers: Gathers, heartbeat: float) -> None:
        self._members, self._gathers = members, gathers
        self._delay = _HEARTBEATS * heartbeat
        self._since: dict[tuple[str, int], float] = {}

    def release(self, now: float) -> Replies:
        """Return the errors for the ranks that wait in a stranded save."""
        active, replies = self._members.active, []
        saves = {key: ranks & active for key, ranks in self._gathers.list_open(_FIRST_TAGS).items()}
        self._since = {k: self._since.get(k, now) for k in saves if self._is_stranded(saves[k])}
        for key, since in self._since.items():
            if now - since >= self._delay:
                replies += self._gathers.cancel(key, self._describe(saves[key]))
        return replies

    def _is_stranded(self, ranks: set[int]) -> bool:
        workers = self._members.workers
        if not any(workers[rank].report.signaled or workers[rank].report.leaves for rank in ranks):
            return False
        step = max(workers[rank].step for rank in ranks)
        for other in (workers[rank] for rank in self._members.active - ranks):
            if other.step > step or (other.report.waits and other.report.stalled > self._delay):
                return True
        return False

    def _describe(self, ranks: set[int]) -> PeerLost:
        members = self._members
        nodes = ({m.rank for m in list_node(members, members.workers[r])} for r in sorted(ranks))
        return PeerLost(
            f"{STRANDED}: rank {format_ranges(members.active - ranks)} does not take part",
            peer=next((f"worker {min(node)}" for node in nodes if node <= ranks), None),
            hint="use state.autosave(), or agree on the step with push_pull",
        )
