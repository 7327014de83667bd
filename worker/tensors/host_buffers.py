"""Host buffers: pools of pinned memory, and the destinations to which sums are written.

A contiguous CPU tensor receives its sum directly. On a device, the sum arrives in pinned memory
and is copied to the device as soon as it is complete, or earlier if it is large (large_copies.py).

- Pinned buffers are reused, since an allocation takes milliseconds. Each gradient or bucket has a
  ``Staging`` pool, which is freed with the optimizer. All other tensors use ``shared_staging()``,
  so memory grows with the bytes in flight, not with names or sizes.
- Buffers that are no longer used return to the system; see ``release_unused``.
- Acquiring a buffer never blocks. Ranks may start sums in different orders, so waiting for another
  sum's buffer could deadlock.
- The sum overwrites the pushed bytes, unless elements are cast for the network.
- A buffer is released as soon as the copy to the device has started.
"""

from __future__ import annotations

import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Final, Protocol

import torch

from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.host_cache import HostCache
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.wire_bytes import is_zero_copy

ALIGNMENT: Final = 16
"""Alignment of tensors in a buffer, in bytes: the size of the largest element type."""

MOST_OVERSIZED: Final = 16
"""Sums in a row after which a gradient's or bucket's buffers shrink to their size."""

_cache = HostCache()


class Destination(Protocol):
    """The host memory that receives a sum on its way to the target tensor."""

    @property
    def is_allocated(self) -> bool:
        """Whether ``dense`` exists already. Otherwise reading it allocates the memory."""

    @property
    def needs_completion(self) -> bool:
        """Whether ``mark_complete`` calls torch."""

    @property
    def dense(self) -> torch.Tensor:
        """The host tensor that receives the sum, with the target's shape and dtype.

        Ranges for which no sum is written are zero, unless this rank pushed them.
        """

    def mark_complete(self) -> None:
        """Start copying the complete sum to its device, if any."""

    def finish(self) -> torch.Tensor:
        """Return the target tensor with the sum, safe to use on the caller's stream."""


class HostDestination:
    """Receives the sum of a CPU tensor: in place if it is contiguous, otherwise in a copy."""

    __slots__ = ("_target", "dense")

    is_allocated = True
    needs_completion = False

    def __init__(self, target: torch.Tensor) -> None:
        data = target.data
        self._target = target
        self.dense = (
            data if is_zero_copy(data) else torch.zeros(data.shape, dtype=data.dtype, device="cpu")
        )

    def mark_complete(self) -> None: ...

    def finish(self) -> torch.Tensor:
        if not is_zero_copy(self._target.data):
            with torch.inference_mode():
                self._target.data.copy_(self.dense)
        return self._target


def align_size(nbytes: int) -> int:
    """Round a size up to a multiple of ``ALIGNMENT``."""
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


def block_size(nbytes: int) -> int:
    """Return the bytes that torch pins for an allocation: the next power of two."""
    return 1 << (max(nbytes, ALIGNMENT) - 1).bit_length()


class Pinned:
    """A pinned buffer. ``last_read`` is the completion event of its last copy to the device."""

    __slots__ = ("host", "last_read", "lanes")

    def __init__(self, lanes: Lanes, nbytes: int) -> None:
        self.lanes = lanes
        self.host = lanes.allocate_pinned(block_size(nbytes))
        self.last_read: Ready | None = None
        _cache.track(self.host)

    def is_idle(self) -> bool:
        """Return whether the device has finished reading the buffer."""
        return self.last_read is None or self.last_read.done()


class Staging:
    """A pool of pinned host buffers for one gradient or bucket, one for each pending sum."""

    def __init__(self) -> None:
        self._free: list[Pinned] = []
        self._oversized = 0  # sums in a row for which a smaller buffer would have done

    def acquire(self, lanes: Lanes, nbytes: int) -> Pinned:
        """Return a buffer of at least ``nbytes``. A copy into it must wait for ``last_read``."""
        release_unused(lanes)
        while self._free:
            found = self._free.pop()
            size = found.host.numel()
            self._oversized = self._oversized + 1 if size > block_size(nbytes) else 0
            if size >= nbytes and self._oversized <= MOST_OVERSIZED:
                return found
        self._oversized = 0
        return Pinned(lanes, nbytes)

    def acquire_zeroed(self, lanes: Lanes, nbytes: int) -> Pinned:
        """Return a buffer that starts with ``nbytes`` zeros and that the host may write now."""
        found = self.acquire(lanes, nbytes)
        if not found.is_idle():
            found = Pinned(lanes, nbytes)
        with torch.inference_mode():  # it may have been allocated in this mode
            found.host[:nbytes].zero_()
        return found

    def release(self, pinned: Pinned) -> None:
        """Return a pinned buffer to the pool. The caller must not access it again."""
        self._free.append(pinned)


class SharedStaging(Staging):
    """A thread-safe pool of pinned buffers for tensors of any name and size.

    For each device and power of two, it holds as many buffers as were recently in use at once.
    """

    def __init__(self) -> None:
        self._queues: defaultdict[tuple[Lanes, int], deque[Pinned]] = defaultdict(deque)
        self._unused: dict[tuple[Lanes, int], int] = {}  # each queue's least length in this period
        self._lock = threading.Lock()

    def acquire(self, lanes: Lanes, nbytes: int) -> Pinned:
        """Return an idle buffer, so that a push never waits for the copy of an unrelated sum."""
        release_unused(lanes)
        key = lanes, block_size(nbytes)
        with self._lock:
            queue = self._queues[key]
            found = queue.popleft() if queue and queue[0].is_idle() else None  # copies end in order
            self._unused[key] = min(self._unused.get(key, 0), len(queue))
        return found or Pinned(lanes, nbytes)

    def release(self, pinned: Pinned) -> None:
        with self._lock:
            self._queues[pinned.lanes, pinned.host.numel()].append(pinned)

    def count_unused(self) -> int:
        """Return the bytes that the current period has not needed."""
        with self._lock:
            return sum(size * count for (_, size), count in self._unused.items())

    def drop_unused(self) -> None:
        """Drop the buffers that the current period has not needed."""
        with self._lock:
            for key, count in self._unused.items():
                for _ in range(count):
                    self._queues[key].popleft()
            self._unused = {}

    def begin_period(self) -> None:
        """Count all free buffers as unused until they are needed."""
        with self._lock:
            self._unused = {key: len(queue) for key, queue in self._queues.items()}


_shared: weakref.ref[SharedStaging] | None = None
_creating: Final = threading.Lock()


def shared_staging() -> SharedStaging:
    """Return the process-wide pool of pinned buffers. Registered tensors keep it alive."""
    global _shared
    with _creating:
        pool = None if _shared is None else _shared()
        if pool is None:
            pool = SharedStaging()
            _shared = weakref.ref(pool)
        return pool


def release_unused(lanes: Lanes) -> None:
    """Count a sum, and now and then return pinned memory that is no longer used to the system.

    A pool's ``acquire`` calls this. The rare call that releases memory waits for the device.
    """
    if not _cache.count_sum():
        return
    pool = shared_staging()
    if _cache.is_worth_emptying(pool.count_unused()) and _cache.prepare(lanes.device):
        pool.drop_unused()
        _cache.empty(lanes.device)
    pool.begin_period()


def release_dropped(device: torch.device) -> None:
    """Return the pinned buffers that have been dropped to the system. This waits for the device."""
    if _cache.prepare(device):
        _cache.empty(device)


def view_like(
    host: torch.Tensor, like: torch.Tensor, dtype: torch.dtype | None = None
) -> torch.Tensor:
    """View the start of a byte buffer with the shape of ``like``, and its dtype by default."""
    chosen = dtype or like.dtype
    return host[: like.numel() * chosen.itemsize].view(chosen).view(like.shape)


class DeviceDestination:
    """Receives a sum in pinned memory and copies it to a device tensor.

    Args:
        like: A tensor of the same shape and dtype.
        target: The tensor, or a function that creates it when the sum has arrived.
        after: Events that the copy to the device waits for.
        pushed: The buffer that holds this rank's push, and the offset at which to write the sum.
    """

    needs_completion = True

    def __init__(
        self,
        lanes: Lanes,
        like: torch.Tensor,
        target: torch.Tensor | Callable[[], torch.Tensor],
        staging: Staging,
        after: Sequence[Ready] = (),
        pushed: tuple[Pinned, int] | None = None,
    ) -> None:
        self._lanes = lanes
        self._like = like
        self._target = target
        self._staging = staging
        self._after = after
        self._pinned: Pinned | None = None
        self._offset = 0
        if pushed is not None:
            self._pinned, self._offset = pushed
        self._dense: torch.Tensor | None = None
        self._result: tuple[torch.Tensor, Ready] | None = None

    @property
    def is_allocated(self) -> bool:
        return self._pinned is not None

    @property
    def dense(self) -> torch.Tensor:
        if self._dense is None:
            if self._pinned is None:
                nbytes = self._like.numel() * self._like.element_size()
                self._pinned = self._staging.acquire_zeroed(self._lanes, nbytes)
            self._dense = view_like(self._pinned.host[self._offset :], self._like)
        return self._dense

    def mark_complete(self) -> None:
        self._copy_to_device()

    def _copy_to_device(self) -> tuple[torch.Tensor, Ready]:
        """Start the copy to the device if needed; return the target and the completion event."""
        if self._result is not None:
            return self._result
        lanes, dense, pinned, target = self._lanes, self.dense, self._pinned, self._target
        if not isinstance(target, torch.Tensor):
            with lanes.inbound_stream():
                target = target()
        data = target.data
        end = lanes.run_inbound(partial(self._copy_sum, data, dense), [data], self._after)
        if pinned is not None:
            pinned.last_read = end
            self._staging.release(pinned)
        self._result = target, end
        return self._result

    def _copy_sum(self, target: torch.Tensor, dense: torch.Tensor) -> None:
        """Launch the copy of the complete sum. The inbound stream is the current one."""
        self._lanes.copy(target, dense)

    def finish(self) -> torch.Tensor:
        target, end = self._copy_to_device()
        self._lanes.wait_event(end, target)
        return target


def destination_of(target: torch.Tensor) -> Destination:
    """Return host memory that receives a sum for ``target``, separate from any send buffer."""
    lanes = devices.lanes_of(target.device)
    if lanes is None:
        return HostDestination(target)
    return DeviceDestination(lanes, target, target, shared_staging(), [lanes.record_event()])


class LazyDestination:
    """A receive buffer that creates its output tensor when the sum has arrived."""

    is_allocated = False
    needs_completion = True

    def __init__(self, make: Callable[[], torch.Tensor]) -> None:
        self._make = make

    @cached_property
    def _destination(self) -> Destination:
        return destination_of(self._make())

    @property
    def dense(self) -> torch.Tensor:
        return self._destination.dense

    def mark_complete(self) -> None:
        self._destination.mark_complete()

    def finish(self) -> torch.Tensor:
        return self._destination.finish()
