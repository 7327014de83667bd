"""Divides a model's parameters into fragments of about the same size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from gradsum.errors import UsageError
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.wire_bytes import require_dense
from gradsum.worker.training.local_sgd.clock import Clock
from gradsum.worker.training.local_sgd.flat import Flat
from gradsum.worker.training.local_sgd.fragment import Advance, Fragment


def trained(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer
) -> list[tuple[str, torch.Tensor]]:
    """The model's parameters that an optimizer changes, with their names."""
    held = {id(p) for group in optimizer.param_groups for p in group["params"]}
    found: list[tuple[str, torch.Tensor]] = [
        (name, p) for name, p in model.named_parameters() if id(p) in held
    ]
    if len(found) < len(held):
        raise UsageError(
            f"the optimizer has {len(held) - len(found)} parameters that are not the model's",
            hint="pass the model whose parameters the optimizer changes",
        )
    for name, parameter in found:
        require_dense(parameter, name)
    return found


def divide(
    name: str,
    parameters: Sequence[torch.Tensor],
    clocks: Sequence[Clock],
    compressor: Compressor,
    advance: Advance,
) -> list[Fragment]:
    """Consecutive parameters, for each clock about as many bytes. What has a dtype or a device of
    its own is a fragment of its own, too."""
    parts = _cut(parameters, len(clocks))
    return [
        Fragment(f"{name}.{place}.{kind}", flat, clock, compressor, advance)
        for place, (clock, part) in enumerate(zip(clocks, parts, strict=True))
        for kind, flat in alike(part)
    ]


def _cut(parameters: Sequence[torch.Tensor], count: int) -> list[list[torch.Tensor]]:
    parts: list[list[torch.Tensor]] = [[] for _ in range(count)]
    total, before = sum(p.nbytes for p in parameters), 0
    for parameter in parameters:
        middle = before + parameter.nbytes / 2
        parts[min(int(middle * count / max(total, 1)), count - 1)].append(parameter)
        before += parameter.nbytes
    return parts


def alike(parameters: Sequence[torch.Tensor]) -> Iterator[tuple[str, Flat]]:
    """The parameters by dtype and device, each group with a name."""
    groups: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = {}
    for parameter in parameters:
        if hasattr(parameter, "placements"):  # a DTensor
            raise UsageError(
                "the model is sharded, and no rank has whole parameters to train alone",
                hint="use gradsum.torch.attach(), which sums the gradients of its replicas",
            )
        groups.setdefault((parameter.dtype, parameter.device), []).append(parameter)
    for number, ((dtype, _), group) in enumerate(groups.items()):
        yield f"{str(dtype).removeprefix('torch.')}.{number}", Flat(group)
