"""Chooses the slice size from the members' heartbeats. No I/O.

The window keeps all senders at one pace, so the fastest measurement is the one that has waited
least for late ranks. Slices grow at once, and shrink only when no recent measurement needs them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Final

from gradsum.scheduler.changes.next_plan import MAX_SLICES
from gradsum.scheduler.members.member import Member
from gradsum.scheduler.transfer.savings import read_ratio
from gradsum.scheduler.transfer.slice_size import BUSY, compute_slice_size, round_slice_size

MEMORY: Final = 60.0  # seconds for which a measurement counts
HYSTERESIS: Final = 1.6  # factor from which another size is worth a fence
BUSY_BYTES: Final = 32 << 20  # that each sender must push under load, or it is not theirs


def _is_loaded(member: Member) -> bool:
    """Return whether a member's machine is busy, or the cores to which it is confined."""
    pinned = member.info.get("pinned_load")
    return member.load >= BUSY or (isinstance(pinned, float) and pinned >= BUSY)


class SliceController:
    """Follows the members' measurements and proposes slice sizes.

    Attributes:
        rate: The bytes/s at which the senders push, as of the last proposal.
    """

    def __init__(self) -> None:
        self.rate = 0.0
        self._sizes: deque[tuple[float, float]] = deque()  # time and size, with falling sizes
        self._pushed = math.inf  # by each sender, when a machine became busy
        self._was_busy = False  # it stays set, since smaller slices would bring the load back

    def propose_size(
        self,
        senders: Sequence[Member],
        servers: Sequence[Member],
        current: int,
        nbytes: int,
        now: float,
    ) -> int | None:
        """Return a better slice size than ``current``, or None. The tensors have ``nbytes``."""
        sustained = max(sender.uplink for sender in senders)
        self.rate = sustained or max(sender.send_rate for sender in senders)
        pushed = sum(sender.pushed_plain for sender in senders) // len(senders)
        is_loaded = any(map(_is_loaded, (*senders, *servers)))
        self._pushed = min(self._pushed, pushed) if is_loaded else math.inf
        self._was_busy |= pushed - self._pushed >= BUSY_BYTES
        ratio = max(read_ratio(sender.info) for sender in senders)
        size = compute_slice_size(
            self.rate,
            len(senders),
            nbytes,
            servers=len(servers),
            busy=self._was_busy,
            bursts=not sustained,
            ratio=ratio,
        )
        size = max(size, 2 * nbytes / MAX_SLICES)
        if sustained:  # the rate of short bursts counts only until then
            size = self._remember_size(size, now)
        if current / HYSTERESIS < size < current * HYSTERESIS:
            return None
        return round_slice_size(size)

    def _remember_size(self, size: float, now: float) -> float:
        """Record a size, and return the largest recent one."""
        sizes = self._sizes
        while sizes and sizes[-1][1] <= size:
            sizes.pop()
        sizes.append((now, size))
        while sizes[0][0] < now - MEMORY:
            sizes.popleft()
        return sizes[0][1]
