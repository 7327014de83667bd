"""Presets of the transfer queue: gradsum's own, and published schedulers to compare it with.

Each is a set of parameters for the TransferQueue on workers and servers:

* gradsum: by priority in both directions; slice size and bytes in flight follow the measured links.
* fifo: in the order in which tensors became ready; otherwise as gradsum.
* p3: by priority, small slices, one in flight to each receiver (P3: stop and wait).
* bytescheduler: pushes by priority, large slices, four in flight (the sizes that ByteScheduler
published); replies in the order in which sums are ready.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple


class Schedule(NamedTuple):
    """A scheduling preset for the transfer queue.

    Attributes:
        urgent_pushes: Whether workers send by priority rather than in FIFO order.
        urgent_replies: Whether servers do.
        slice_bytes: The slice size. None derives it from the measured links.
        slices: Number of slices in flight. None derives it from the measured links.
    """

    urgent_pushes: bool = True
    urgent_replies: bool = True
    slice_bytes: int | None = None
    slices: int | None = None

    def choose_window(self, measured: float | None, slice_bytes: int) -> float | None:
        """Return the window in bytes over all receivers, or None if there is none."""
        return measured if self.slices is None else self.slices * slice_bytes


DEFAULT_SCHEDULE: Final = Schedule()

SCHEDULES: Final[Mapping[str, Schedule]] = MappingProxyType(
    {
        "gradsum": DEFAULT_SCHEDULE,
        "fifo": Schedule(urgent_pushes=False, urgent_replies=False),
        "p3": Schedule(slice_bytes=200_000, slices=0),
        "bytescheduler": Schedule(urgent_replies=False, slice_bytes=4_000_000, slices=4),
    }
)
