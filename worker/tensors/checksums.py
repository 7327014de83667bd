"""Checksums of whole tensors, computed on their devices without waiting for them.

A checksum is the sum of the elements' bit patterns, as integers that wrap around. It reads each
element once, allocates nothing of the tensor's size, and does not depend on the memory layout or
the order of additions. It also includes the first element, since 512 ones wrap around to zero.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch

from gradsum.proto.limits import MAX_INT
from gradsum.worker.tensors.stream_copies import Download

_INTEGERS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

CPU_SECTION: Final = 4 << 20
"""Bytes of a section of a CPU tensor, whose checksum takes less than a millisecond."""

DEVICE_SECTION: Final = 256 << 20
"""The same for an accelerator, whose memory is faster."""


def can_checksum(tensor: torch.Tensor) -> bool:
    """Return whether a detached tensor has its values in plain memory that can be read now."""
    if type(tensor) is not torch.Tensor or tensor.layout != torch.strided or not tensor.numel():
        return False
    if tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg():
        return False
    if tensor.is_cuda and torch.cuda.is_current_stream_capturing():
        return False
    return not tensor.is_meta and tensor.untyped_storage().nbytes() > 0  # FSDP frees storages


def count_sections(tensor: torch.Tensor) -> int:
    """Return the number of sections of a tensor, which depends on device, dtype and shape."""
    limit = CPU_SECTION if tensor.is_cpu else DEVICE_SECTION
    nbytes = tensor.numel() * tensor.element_size()
    return 1 if nbytes <= limit else min(-(-nbytes // limit), max(tensor.shape))


def select_section(tensor: torch.Tensor, index: int, count: int) -> torch.Tensor:
    """Return a view of one of the ``count`` sections of a tensor."""
    dim, size = next((dim, size) for dim, size in enumerate(tensor.shape) if size >= count)
    start = index * size // count
    return tensor.narrow(dim, start, (index + 1) * size // count - start)


def compute_checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Return the terms of one tensor's checksum, on its device. An empty tensor has none."""
    return torch.stack(_sum_bits(tensor.detach())) if tensor.numel() else tensor.new_empty(0)


class Checksums(Download):
    """The checksums of several tensors, on their way to the host."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        by_device: dict[torch.device, list[int]] = {}
        for index, tensor in enumerate(tensors):
            by_device.setdefault(tensor.device, []).append(index)
        groups = by_device.values()
        self._indices = [index for group in groups for index in group]
        terms = [[term for i in group for term in _sum_bits(tensors[i])] for group in groups]
        self._is_scalar = [tensors[index].numel() == 1 for index in self._indices]
        super().__init__([torch.stack(each) for each in terms])

    def read(self) -> list[int]:
        """Return the checksums in the order of the tensors, once they are ``done``."""
        terms = [term for sums in self.targets for term in sums.tolist()]
        values = (
            total if is_scalar else (total + 3 * first) % MAX_INT
            for total, first, is_scalar in zip(
                terms[::2], terms[1::2], self._is_scalar, strict=True
            )
        )
        return [value for _, value in sorted(zip(self._indices, values, strict=True))]


def _sum_bits(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the sum of the bit patterns, and a view of the first."""
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    kind = _INTEGERS[real.element_size()]
    bits = real.view(kind)
    return bits.sum(dtype=kind), bits.as_strided((), ())
