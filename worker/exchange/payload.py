"""The tensors of one transfer, which are read or written from start to end, in pieces."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gradsum.worker.exchange.pieces import copy_piece
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.wire_bytes import borrow_memory


class Payload:
    """Flat, contiguous tensors of one dtype and device.

    The program's thread creates it, and any thread may then read or write it. A device's memory is
    copied on streams of gradsum, after the kernels that the current stream has at the creation.

    Attributes:
        nbytes: The size of all tensors.
        remaining: The bytes that have not been read or written.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._parts = deque(tensor.view(torch.uint8) for tensor in tensors if tensor.numel())
        self.dtype = tensors[0].dtype if tensors else torch.uint8
        self.nbytes = sum(part.numel() for part in self._parts)
        self.remaining = self.nbytes
        self._is_on_host = not self._parts or self._parts[0].is_cpu
        self._lanes = None if self._is_on_host else lanes_of(self._parts[0].device)
        self._start = None if self._lanes is None else self._lanes.record_event()

    def is_ready(self) -> bool:
        """Return whether the device has finished with the memory."""
        return self._start is None or self._start.done()

    def read(self, piece_bytes: int, batch_bytes: int) -> list[Any]:
        """Return the next pieces as arrays, which together have at most ``batch_bytes``."""
        parts = []
        while self._parts and batch_bytes > 0:
            parts.append(self._take(min(piece_bytes, batch_bytes)))
            batch_bytes -= parts[-1].numel()
        if self._is_on_host:
            return list(map(_view_array, parts))
        staged = self._allocate(parts)
        self._copy(staged, parts, is_download=True)
        return list(map(_view_array, staged))

    def write(self, pieces: Sequence[Any]) -> None:
        """Write the next pieces. None may reach beyond the end of a tensor."""
        parts = [self._take(len(piece)) for piece in pieces]
        staged = parts if self._is_on_host else self._allocate(parts)
        for part, piece in zip(staged, pieces, strict=True):
            copy_piece(_view_array(part), piece)
        if not self._is_on_host:
            self._copy(parts, staged, is_download=False)

    def release(self) -> None:
        """Stop holding the tensors."""
        self._parts.clear()

    def _take(self, most: int) -> Tensor:
        part = self._parts.popleft()
        if part.numel() > most:
            self._parts.appendleft(part[most:])
            part = part[:most]
        self.remaining -= part.numel()
        return part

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


def _view_array(part: Tensor) -> Any:
    return borrow_memory(part).numpy()
