"""Chooses the slice size from the members' heartbeats. No I/O.

The window keeps all senders at one pace, so the fastest measurement is the one that has waited
least for late ranks. Slices grow at once, and shrink only when no recent measurement needs them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

from gradsum.scheduler.changes.next_plan import MAX_SLICES
from gradsum.scheduler.members.member import Member
from gradsum.scheduler.transfer.slice_size import BUSY, compute_slice_size, round_slice_size

MEMORY: Final = 60.0  # seconds for which a measurement counts
HYSTERESIS: Final = 1.6  # factor from which another size is worth a fence
BUSY_SECONDS: Final = 0.6  # of saturated processors, after which slices double
BUSY_BYTES: Final = 32 << 20  # if each sender has pushed as much: a backward pass is no evidence
BUSY_GAIN: Final = 1.1  # and if the last doubling has raised the rate by this factor


class SliceController:
    """Follows the members' measurements and proposes slice sizes.

    Attributes:
        rate: The bytes/s at which the senders push, as of the last proposal.
    """

    def __init__(self) -> None:
        self.rate = 0.0
        self._sizes: deque[tuple[float, float]] = deque()  # time and size, with falling sizes
        self._busy_since = math.inf
        self._grown_at_rate = 0.0
        self._pushed = 0  # by each sender until then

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
        compute = partial(compute_slice_size, self.rate, len(senders), nbytes, servers=len(servers))
        size = max(compute(), 2 * nbytes / MAX_SLICES)
        is_saturated = self._detect_saturation(senders, servers, now)
        if sustained:  # the rate of short bursts counts only until then
            if is_saturated or self._grown_at_rate:  # smaller slices would saturate them again
                pays = is_saturated and self.rate > BUSY_GAIN * self._grown_at_rate
                size = max(size, min(2 * current if pays else current, compute(busy=True)))
            size = self._remember_size(size, now)
        if current / HYSTERESIS < size < current * HYSTERESIS:
            return None
        self._grown_at_rate = self.rate if is_saturated and size > current else 0.0
        self._busy_since = math.inf
        return round_slice_size(size)

    def _detect_saturation(
        self, senders: Sequence[Member], servers: Sequence[Member], now: float
    ) -> bool:
        """Return whether a period has just ended in which a full machine has limited transfers."""
        if max(member.load for member in (*senders, *servers)) < BUSY:
            self._busy_since = math.inf
            return False
        pushed = sum(sender.pushed for sender in senders) // len(senders)
        is_over = now - self._busy_since >= BUSY_SECONDS and pushed - self._pushed >= BUSY_BYTES
        if is_over or self._busy_since == math.inf:
            self._busy_since, self._pushed = now, pushed
        return is_over

    def _remember_size(self, size: float, now: float) -> float:
        """Record a size, and return the largest recent one."""
        sizes = self._sizes
        while sizes and sizes[-1][1] <= size:
            sizes.pop()
        sizes.append((now, size))
        while sizes[0][0] < now - MEMORY:
            sizes.popleft()
        return sizes[0][1]
