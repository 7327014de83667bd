"""Sums and broadcasts of tensors that are padded to common lengths (lengths.py)."""

from __future__ import annotations

from typing import Final

import torch

from gradsum.errors import MismatchError
from gradsum.worker.calls.lengths import pad_length
from gradsum.worker.calls.negotiation import Domain, Stage, digest
from gradsum.worker.tensors.compression import Compression, Compressor
from gradsum.worker.tensors.wire_bytes import dtype_name, host_copy, wire_bytes

_MARK_BYTES: Final = 16  # of a digest


def start_padded_sums(
    domain: Domain, name: str, tensors: list[torch.Tensor], average: bool, compression: Compressor
) -> Stage:
    """Start to sum tensors whose shapes the ranks have compared, in one buffer for each kind."""
    kinds: dict[tuple[torch.dtype, str | None], list[int]] = {}
    for index, tensor in enumerate(tensors):
        form = compression.form_for(tensor, alone=domain.client.session.alone)
        kinds.setdefault((tensor.dtype, form), []).append(index)
    handles, views = [], {}
    for (dtype, form), indices in kinds.items():
        sizes = [tensors[index].numel() for index in indices]
        with torch.inference_mode(False), torch.no_grad():  # other threads write to it
            flat = torch.zeros(
                pad_length(sum(sizes)), dtype=dtype, device=tensors[indices[0]].device
            )
            for index, part in zip(indices, flat[: sum(sizes)].split(sizes), strict=True):
                views[index] = part.view(tensors[index].shape).copy_(tensors[index])
        padded = f"{name}/{digest(f'{dtype} {form}')}x{len(flat)}"
        chosen = compression if form else Compression.none
        handles.append(domain.sum(flat, padded, average=average, compression=chosen))

    def finish() -> list[torch.Tensor]:
        return [views[index].to(each.device, copy=True) for index, each in enumerate(tensors)]

    return handles, finish


class PaddedBroadcast:
    """Replaces a tensor in a broadcast. ``buffer`` has a digest of its shape, and its bytes."""

    def __init__(self, name: str, tensor: torch.Tensor, root: int, *, is_root: bool) -> None:
        self._name = name
        self._tensor = tensor
        self._root = root
        self._kind = f"{dtype_name(tensor.dtype)}{list(tensor.shape)}"
        self._mark = digest(self._kind).encode()
        self._end = _MARK_BYTES + tensor.nbytes
        self.buffer = torch.zeros(pad_length(self._end), dtype=torch.uint8, device="cpu")
        if is_root:
            data = wire_bytes(self.buffer)
            data[:_MARK_BYTES] = self._mark
            data[_MARK_BYTES : self._end] = wire_bytes(host_copy(tensor))

    def write_tensor(self) -> None:
        """Copy the buffer to the tensor, unless nothing has arrived because the root has left."""
        data, tensor = wire_bytes(self.buffer), self._tensor
        if not any(data[:_MARK_BYTES]):
            return
        if data[:_MARK_BYTES] != self._mark:
            raise MismatchError(
                f"ranks disagree about tensor {self._name!r}: this one has {self._kind}, but the "
                f"root, rank {self._root}, has another dtype or shape",
                peer=f"rank {self._root}",
                tensor=self._name,
                hint="pass tensors of the same dtype and shape on all ranks",
            )
        received = self.buffer[_MARK_BYTES : self._end].view(tensor.dtype).view(tensor.shape)
        with torch.inference_mode():  # in this mode every tensor can be written
            tensor.data.copy_(received)
