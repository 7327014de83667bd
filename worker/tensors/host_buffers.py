"""Places: where the pieces of a sum are written on the host, and how they get into the tensor.

A dense CPU tensor is its own place. The sum of a CUDA tensor arrives in pinned memory, and is
copied to the device as soon as it is complete. Rules:

- Pinned buffers are reused, since an allocation takes milliseconds. Gradients and their buckets
  have a ``Staging`` each, which is freed with the optimizer. All other tensors use
  ``shared_staging()``, so memory grows with the bytes in flight, not with names or sizes.
- Taking a buffer never blocks. Ranks may start sums in different orders, so waiting for another
  sum's buffer could deadlock.
- The sum overwrites the pushed bytes, unless elements are cast for the network.
- A buffer is returned as soon as the copy to the device was started.
"""

from __future__ import annotations

import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Final, Protocol

import torch

from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.wire_bytes import is_zero_copy

ALIGNED: Final = 16
"""Alignment of tensors in a buffer, in bytes: the size of the largest element type."""


class Place(Protocol):
    """The host memory of one sum."""

    @property
    def dense(self) -> torch.Tensor:
        """Dense host memory in the shape and dtype of the tensor. Pieces that are not written are
        zero, unless this rank has pushed them."""

    def whole(self) -> None:
        """All pieces were written. Called on the I/O thread."""

    def settle(self) -> torch.Tensor:
        """The tensor, ready to use by the calling thread."""


class HostPlace:
    """The place of a CPU tensor: its own memory, if that is dense."""

    __slots__ = ("_target", "dense")

    def __init__(self, target: torch.Tensor) -> None:
        data = target.data
        self._target = target
        self.dense = (
            data if is_zero_copy(data) else torch.zeros(data.shape, dtype=data.dtype, device="cpu")
        )

    def whole(self) -> None: ...

    def settle(self) -> torch.Tensor:
        if not is_zero_copy(self._target.data):
            with torch.inference_mode():
                self._target.copy_(self.dense)
        return self._target


def align_size(nbytes: int) -> int:
    """Round a size up to a multiple of ``ALIGNED``."""
    return -(-nbytes // ALIGNED) * ALIGNED


def block_size(nbytes: int) -> int:
    """Return the bytes that torch pins for an allocation: the next power of two."""
    return 1 << (max(nbytes, ALIGNED) - 1).bit_length()


class Pinned:
    """A pinned buffer for one device. landed: the end of the last copy from it to the device."""

    __slots__ = ("host", "landed", "lanes")

    def __init__(self, lanes: Lanes, nbytes: int) -> None:
        self.lanes = lanes
        self.host = lanes.allocate_pinned(block_size(nbytes))
        self.landed: Ready | None = None

    def is_idle(self) -> bool:
        """Whether the device has finished reading the buffer."""
        return self.landed is None or self.landed.done()


class Staging:
    """The pinned memory of one gradient or bucket: one buffer for each round in flight."""

    __slots__ = ("_free",)

    def __init__(self) -> None:
        self._free: list[Pinned] = []

    def take(self, lanes: Lanes, nbytes: int) -> Pinned:
        """Return a buffer of at least ``nbytes``. A copy into it must wait for ``landed``."""
        while self._free:
            found = self._free.pop()
            if found.host.numel() >= nbytes:
                return found
        return Pinned(lanes, nbytes)

    def take_clean(self, lanes: Lanes, nbytes: int) -> Pinned:
        """Return a buffer that starts with ``nbytes`` zeros and that the host may write now."""
        found = self.take(lanes, nbytes)
        if not found.is_idle():
            found = Pinned(lanes, nbytes)
        with torch.inference_mode():  # it may have been allocated in this mode
            found.host[:nbytes].zero_()
        return found

    def give(self, pinned: Pinned) -> None:
        """Make a buffer available for another round. The caller must not access it again."""
        self._free.append(pinned)


class SharedStaging(Staging):
    """A thread-safe pool of pinned buffers for tensors of any name and size.

    For each device and power of two, it holds as many buffers as were ever in use at once. It does
    not evict any: torch would keep them pinned in its cache.
    """

    __slots__ = ("__weakref__", "_lock", "_queues")

    def __init__(self) -> None:
        self._queues: defaultdict[tuple[Lanes, int], deque[Pinned]] = defaultdict(deque)
        self._lock = threading.Lock()

    def take(self, lanes: Lanes, nbytes: int) -> Pinned:
        """Return an idle buffer, so that a push never waits for the copy of an unrelated sum."""
        with self._lock:
            queue = self._queues[lanes, block_size(nbytes)]
            if queue and queue[0].is_idle():  # copies complete in order
                return queue.popleft()
        return Pinned(lanes, nbytes)

    def give(self, pinned: Pinned) -> None:
        with self._lock:
            self._queues[pinned.lanes, pinned.host.numel()].append(pinned)


_shared: weakref.ref[SharedStaging] | None = None
_creating: Final = threading.Lock()


def shared_staging() -> SharedStaging:
    """Return the pool of this process. The tensor names of a job keep it alive."""
    global _shared
    with _creating:
        pool = None if _shared is None else _shared()
        if pool is None:
            pool = SharedStaging()
            _shared = weakref.ref(pool)
        return pool


def typed(host: torch.Tensor, like: torch.Tensor, dtype: torch.dtype | None = None) -> torch.Tensor:
    """The first bytes of host memory in the shape of a tensor, and in its dtype or another one."""
    chosen = dtype or like.dtype
    return host[: like.numel() * chosen.itemsize].view(chosen).view(like.shape)


class DevicePlace:
    """The place of a tensor on another device.

    like: a tensor of the same shape and dtype. target: the tensor, or a function that creates it
    when the sum is there. after: what the copy to the device must wait for. pushed: the memory in
    which this rank's push lies, and the offset at which the sum is to be written.
    """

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
        self._landing: tuple[torch.Tensor, Ready] | None = None

    @property
    def dense(self) -> torch.Tensor:
        if self._dense is None:
            if self._pinned is None:
                nbytes = self._like.numel() * self._like.element_size()
                self._pinned = self._staging.take_clean(self._lanes, nbytes)
            self._dense = typed(self._pinned.host[self._offset :], self._like)
        return self._dense

    def whole(self) -> None:
        self._land()

    def _land(self) -> tuple[torch.Tensor, Ready]:
        """Start the copy to the device, once. Returns the tensor and the end of the copy."""
        if self._landing is not None:
            return self._landing
        lanes, dense, pinned, target = self._lanes, self.dense, self._pinned, self._target
        if not isinstance(target, torch.Tensor):
            with lanes.inbound_stream():
                target = target()
        data = target.data
        end = lanes.run_inbound(lambda: lanes.copy(data, dense), [data], self._after)
        if pinned is not None:
            pinned.landed = end
            self._staging.give(pinned)
        self._landing = target, end
        return self._landing

    def settle(self) -> torch.Tensor:
        target, end = self._land()
        self._lanes.wait_event(end, target)
        return target


def place_of(target: torch.Tensor) -> Place:
    """The place of a tensor that this rank does not push."""
    lanes = devices.lanes_of(target.device)
    if lanes is None:
        return HostPlace(target)
    return DevicePlace(lanes, target, target, shared_staging(), [lanes.record_event()])


class LaterPlace:
    """The place of a tensor that a function creates when the first piece arrives."""

    def __init__(self, make: Callable[[], torch.Tensor]) -> None:
        self._make = make

    @cached_property
    def _place(self) -> Place:
        return place_of(self._make())

    @property
    def dense(self) -> torch.Tensor:
        return self._place.dense

    def whole(self) -> None:
        self._place.whole()

    def settle(self) -> torch.Tensor:
        return self._place.settle()
