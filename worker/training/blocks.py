"""Finds the blocks of a model: the layers that run one after another and hold most weights."""

from __future__ import annotations

import string
from collections import defaultdict
from typing import TypeAlias

from torch.nn import Module, ModuleList, Sequential

from gradsum.errors import UsageError

Container: TypeAlias = ModuleList | Sequential


def find_blocks(model: Module, path: str | None = None) -> tuple[str, Container]:
    """Return the path and the container of a model's blocks.

    An ``nn.Sequential`` is its own container, with an empty path. Otherwise the ``nn.ModuleList``
    or ``nn.Sequential`` with the most parameters is chosen. Numbered containers, such as ``layer1``
    to ``layer4`` in torchvision's ResNet, are joined into a list that is not part of the model.

    Args:
        model: the model to search.
        path: the container's name, or several names separated by commas, to skip the search.
    """
    containers = {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, ModuleList | Sequential) and len(module)
    }
    if not containers:
        raise UsageError(
            f"{type(model).__name__} has no blocks",
            hint="put its layers into an nn.ModuleList or nn.Sequential",
        )
    if path is None:
        path = "" if "" in containers else _choose_path(containers)
    names = [name.strip() for name in str(path).split(",")]
    for name in names:
        if name not in containers:
            raise UsageError(
                f"{type(model).__name__} has no nn.ModuleList or nn.Sequential named {name!r}",
                hint=f"try blocks={_choose_path(containers)!r}",
            )
    if len(names) == 1:
        return names[0], containers[names[0]]
    return ",".join(names), ModuleList(block for name in names for block in containers[name])


def _choose_path(containers: dict[str, Container]) -> str:
    groups = defaultdict(list)
    for name in containers:
        groups[name.rstrip(string.digits)].append(name)

    def count_parameters(names: list[str]) -> int:
        return sum(p.numel() for name in names for p in containers[name].parameters())

    largest = max(groups.values(), key=count_parameters)  # the outermost wins a tie
    return ",".join(largest)
