"""Places: where the pieces of a sum are written on the host, and how they get into the tensor.

A dense CPU tensor is its own place. The sum of a CUDA tensor arrives in pinned memory, and is
copied to the device as soon as it is complete. Rules:

- Pinned memory belongs to a tensor's name, or to a bucket, and is kept between rounds, as its
  allocation takes milliseconds. It goes when the optimizer or the job does. It is never part of a
  saved file.
- The sum arrives where the push lay, unless elements are cast for the network.
- A buffer is free as soon as the copy to the device was started. The next copy into it waits for
  that on the device, not on the host.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Final, Protocol

import torch

from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.wire_bytes import in_place

ALIGNED: Final = 16
"""Bytes. The largest element, and what copies of CUDA like."""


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
            data if in_place(data) else torch.zeros(data.shape, dtype=data.dtype, device="cpu")
        )

    def whole(self) -> None: ...

    def settle(self) -> torch.Tensor:
        if not in_place(self._target.data):
            with torch.inference_mode():
                self._target.copy_(self.dense)
        return self._target


class Pinned:
    """Pinned memory. landed: the end of the last copy from it to the device."""

    __slots__ = ("host", "landed")

    def __init__(self, host: torch.Tensor) -> None:
        self.host = host
        self.landed: Ready | None = None


class Staging:
    """The pinned memory of one tensor or bucket: one buffer, or more if several rounds of it are in
    flight."""

    __slots__ = ("_free",)

    def __init__(self) -> None:
        self._free: list[Pinned] = []

    def take(self, lanes: Lanes, nbytes: int) -> Pinned:
        """A buffer to copy into from the device, behind ``landed``."""
        while self._free:
            found = self._free.pop()
            if found.host.numel() >= nbytes:
                return found
        return Pinned(lanes.host(nbytes))

    def take_clean(self, lanes: Lanes, nbytes: int) -> Pinned:
        """A buffer of zeros that the host may write now."""
        found = self.take(lanes, nbytes)
        if found.landed is not None and not found.landed.done():
            found = Pinned(lanes.host(nbytes))
        with torch.inference_mode():  # it may have been made in this mode
            found.host.zero_()
        return found

    def give(self, pinned: Pinned) -> None:
        """The buffer can be used for another round."""
        self._free.append(pinned)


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
            with lanes.inside():
                target = target()
        data = target.data
        end = lanes.land(lambda: lanes.cross(data, dense), [data], self._after)
        if pinned is not None:
            pinned.landed = end
            self._staging.give(pinned)
        self._landing = target, end
        return self._landing

    def settle(self) -> torch.Tensor:
        target, end = self._land()
        self._lanes.lead(end, target)
        return target


def place_of(target: torch.Tensor) -> Place:
    """The place of a tensor that this rank does not push."""
    lanes = devices.lanes_of(target.device)
    if lanes is None:
        return HostPlace(target)
    return DevicePlace(lanes, target, target, Staging(), [lanes.mark()])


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
