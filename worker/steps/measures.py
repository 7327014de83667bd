"""Measures tensors on their devices, so that ranks can tell drift from rounding."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

import torch

from gradsum.proto.rounding import Measure, compute_tolerance
from gradsum.scheduler.coordinator.status.progress import TRAINED
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.checksums import count_sections, select_section
from gradsum.worker.tensors.stream_copies import Download


class Measures(Download):
    """The measures of several tensors, on their way to the host.

    Args:
        tensors: By index. Integers and 8-bit floats get no measure.
        is_settled: See ``Measure``.
    """

    def __init__(
        self, session: Session, tensors: Mapping[int, torch.Tensor], *, is_settled: bool
    ) -> None:
        self._steps = session.notes.get(TRAINED, (0,))[0]
        self._is_settled = is_settled
        self._groups: dict[tuple[torch.device, torch.dtype], list[int]] = {}
        for index, tensor in tensors.items():
            if tensor.is_complex() or (tensor.is_floating_point() and tensor.itemsize > 1):
                self._groups.setdefault((tensor.device, tensor.dtype), []).append(index)
        groups = self._groups.values()
        terms = [[term for i in group for term in _sum_values(tensors[i])] for group in groups]
        super().__init__([torch.stack(each) for each in terms])

    def read(self) -> dict[int, Measure]:
        """Return the measures by index, once they are ``done``."""
        measures = {}
        for ((device, dtype), indices), sums in zip(
            self._groups.items(), self.targets, strict=True
        ):
            tolerance = compute_tolerance(torch.finfo(dtype).eps, self._steps)
            processor = zlib.crc32(describe_processor(device).encode())
            for index, (total, norm) in zip(indices, sums.view(-1, 2).tolist(), strict=True):
                measures[index] = Measure(total, norm, tolerance, processor, self._is_settled)
        return measures


def describe_processor(device: torch.device) -> str:
    """Return what decides how a device rounds: its kind, and the version of torch."""
    if device.type == "cpu":
        kind = f"a CPU with {torch.backends.cpu.get_cpu_capability()} kernels"
    elif get_name := getattr(accelerators.get_module(device.type), "get_device_name", None):
        kind = get_name(device)
    else:
        kind = device.type
    return f"torch {torch.__version__} on {kind}"


def _sum_values(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the sum and the norm. The norm of a whole large tensor is inaccurate on a CPU."""
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    kind = torch.promote_types(real.dtype, torch.float32)
    if (count := count_sections(real)) == 1:
        return real.sum(dtype=kind), torch.linalg.vector_norm(real, dtype=kind)
    sections = [select_section(real, index, count) for index in range(count)]
    totals = torch.stack([each.sum(dtype=kind) for each in sections])
    norms = torch.stack([torch.linalg.vector_norm(each, dtype=kind) for each in sections])
    return totals.sum(), torch.linalg.vector_norm(norms)
