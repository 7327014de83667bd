"""The tensors of one transfer, which are read or written from start to end, in pieces."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gradsum.worker.exchange.pieces import copy_piece
from gradsum.worker.tensors.lanes import Lanes, lanes_of
from gradsum.worker.tensors.wire_bytes import view_bytes


def create_payload(tensors: Sequence[Tensor]) -> Payload:
    """Return the payload of flat, contiguous tensors of one dtype and device."""
    if tensors and not tensors[0].is_cpu:
        return _DevicePayload(tensors)
    return Payload(tensors, [view_bytes(tensor) for tensor in tensors if tensor.numel()])


class Payload:
    """Tensors in host memory, and ``parts``, the bytes of those that are not empty.

    The program's thread creates it, and any thread may then read or write it.

    Attributes:
        nbytes: The size of all tensors.
        remaining: The bytes that have not been read or written.
    """

    def __init__(self, tensors: Sequence[Tensor], parts: list[Any]) -> None:
        self._tensors = tensors  # the parts need not keep them alive
        self._parts = deque(parts)
        self.dtype = tensors[0].dtype if tensors else torch.uint8
        self.nbytes = sum(map(len, parts))
        self.remaining = self.nbytes

    def is_ready(self) -> bool:
        """Return whether the memory may be used now."""
        return True

    def read(self, piece_bytes: int, batch_bytes: int) -> list[Any]:
        """Return the next pieces, which together have at most ``batch_bytes``."""
        pieces = []
        while self._parts and batch_bytes > 0:
            pieces.append(self._take(min(piece_bytes, batch_bytes)))
            batch_bytes -= len(pieces[-1])
        return pieces

    def write(self, pieces: Sequence[Any]) -> None:
        """Write the next pieces. None may reach beyond the end of a tensor."""
        for piece in pieces:
            copy_piece(self._take(len(piece)), piece)

    def release(self) -> None:
        """Stop holding the tensors."""
        self._parts.clear()
        self._tensors = ()

    def _take(self, most: int) -> Any:
        part = self._parts.popleft()
        if len(part) > most:
            self._parts.appendleft(part[most:])
            part = part[:most]
        self.remaining -= len(part)
        return part


class _DevicePayload(Payload):
    """Is copied on streams of gradsum, after the kernels that the current stream has so far."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        super().__init__(tensors, [it.view(torch.uint8) for it in tensors if it.numel()])
        self._lanes = lanes_of(tensors[0].device) if self.nbytes else None
        self._start = None if self._lanes is None else self._lanes.record_event()
        self._staged: Sequence[Tensor] = ()  # the memory of the pieces that were read last

    def is_ready(self) -> bool:
        return self._start is None or self._start.done()

    def read(self, piece_bytes: int, batch_bytes: int) -> list[Any]:
        parts = super().read(piece_bytes, batch_bytes)
        if not parts:
            return []
        self._staged = self._allocate(parts)
        self._copy(self._staged, parts, is_download=True)
        return list(map(view_bytes, self._staged))

    def write(self, pieces: Sequence[Any]) -> None:
        if not pieces:
            return
        parts = [self._take(len(piece)) for piece in pieces]
        staged = self._allocate(parts)
        for target, piece in zip(staged, pieces, strict=True):
            copy_piece(view_bytes(target), piece)
        self._copy(parts, staged, is_download=False)

    def release(self) -> None:
        super().release()
        self._staged = ()

    def _allocate(self, parts: list[Tensor]) -> Sequence[Tensor]:
        sizes = [part.numel() for part in parts]
        if self._lanes is None:
            staging = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu")
        else:
            staging = self._lanes.allocate_pinned(sum(sizes))
        return staging.split_with_sizes(sizes)

    def _copy(
        self, targets: Sequence[Tensor], sources: Sequence[Tensor], *, is_download: bool
    ) -> None:
        """Copy between the device and the host, and block until all streams can see the result."""
        lanes, start = self._lanes, self._start

        def launch() -> None:
            for target, source in zip(targets, sources, strict=True):
                target.copy_(source, non_blocking=lanes is not None)

        if lanes is None or start is None:
            with torch.inference_mode():  # in this mode every tensor can be written
                launch()
        elif is_download:
            lanes.run_download(launch, start).wait()
        else:
            lanes.run_upload(launch).wait()


class EarlyDownload(Payload):
    """Sends a GPU's tensor, whose whole copy to the host is put on the current stream at once."""

    def __init__(self, tensor: Tensor, lanes: Lanes) -> None:
        staged = lanes.allocate_pinned(tensor.nbytes).view(tensor.dtype)
        with torch.inference_mode():  # in this mode every tensor can be written
            lanes.copy(staged, tensor)
        super().__init__([staged, tensor], [view_bytes(staged)])
        self._end = lanes.record_event()

    def is_ready(self) -> bool:
        return self._end.done()


class QueuedUploads(_DevicePayload):
    """Receives a GPU's tensor without waiting for its copies, which ``submit`` runs in order."""

    def __init__(self, tensor: Tensor, submit: Callable[[Callable[[], None]], None]) -> None:
        super().__init__([tensor])
        self._submit = submit

    def write(self, pieces: Sequence[Any]) -> None:
        self._submit(partial(super().write, pieces))

    def release(self) -> None:
        self._submit(super().release)
