"""The assignment of a layer's experts to ranks."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

import torch
from torch import Tensor, nn

from gradsum.worker.compat.modules import get_child_dict
from gradsum.worker.exchange.group import Group
from gradsum.worker.model_parallel.blocks import list_named_tensors
from gradsum.worker.model_parallel.moe.machines import Advice, Machines
from gradsum.worker.tensors.holders import Holders, find_holders, set_holders

GENERATION: Final = "_gradsum_generation"
"""The attribute that all modules of a sharded model have during ``generate``."""

NORM: Final = "post_expert_norm."
"""The child that Hugging Face applies to every expert's output. The experts may share it."""

STACKED_NORMS: Final = "_gradsum_stacked_norms"
"""The attribute of an experts module that lists the tensors of ``NORM`` with a row per expert."""


@dataclass(frozen=True, eq=False)
class Sharding:
    """Where the experts of one layer are.

    Each replica is a run of consecutive ranks, so that tokens stay within a machine if possible.
    Its ranks hold consecutive ranges of experts, whose lengths differ by at most one.

    Attributes:
        name: The name of the experts module in the model.
        num_experts: The number of experts in the unsharded layer.
        group: The ranks of this replica, which exchange tokens.
        world: All ranks.
        notes: The session's notes, where token counts are published.
        machines: The machines of ``group``, if a token is sent once to each.
        advice: Recommends that, if it is not.
    """

    name: str
    num_experts: int
    group: Group
    world: Group
    notes: dict[str, Any]
    machines: Machines | None = None
    advice: Advice | None = None

    def find_owners(self, experts: torch.Tensor) -> torch.Tensor:
        """Map expert indices to group members, and dropped assignments to the group's size."""
        return experts * self.group.size // self.num_experts

    @property
    def local_experts(self) -> range:
        """The experts of this rank. The range may be empty."""
        return assign_experts(self.num_experts, self.group.size, self.group.index)

    @property
    def holders(self) -> tuple[int, ...]:
        """The ranks that have the same experts as this one."""
        return tuple(self.world.ranks[self.group.index :: self.group.size])

    def __deepcopy__(self, memo: dict[int, Any]) -> Sharding:
        return self

    def make_holders(self, rows: tuple[int, int, int] | None) -> Holders:
        """Return the record of a tensor of this rank's experts. ``update_names`` names it."""
        return Holders("", self.holders, 1 / self.world.size, rows)


def assign_experts(count: int, size: int, member: int) -> range:
    """Return which of ``count`` experts a member of a group of ``size`` ranks holds."""
    return range(*(-(-i * count // size) for i in (member, member + 1)))


def unwrap_experts(module: nn.Module) -> nn.Module:
    """Return the experts inside the wrappers of LoRA."""
    inner = get_child_dict(module).get("base_layer")
    return module if inner is None else unwrap_experts(inner)


def get_sharding(experts: nn.Module) -> Sharding | None:
    """Return the sharding of an experts module, which may have adapters."""
    sharding = getattr(unwrap_experts(experts), "sharding", None)
    return sharding if isinstance(sharding, Sharding) else None


def find_sharded(model: nn.Module) -> dict[str, Any]:
    """Return the sharded experts modules by name."""
    named = model.named_modules()
    return {name: m for name, m in named if isinstance(vars(m).get("sharding"), Sharding)}


def list_expert_tensors(module: nn.Module) -> list[tuple[str, Tensor]]:
    """Return all parameters and buffers, except those that the experts of a layer share."""
    stacked = vars(module).get(STACKED_NORMS, ())
    named = list_named_tensors(module)
    return [(path, t) for path, t in named if path in stacked or not path.startswith(NORM)]


def keep_local_rows(owner: nn.Module, attribute: str, sharding: Sharding, rows: int = 1) -> None:
    """Slice a stack with ``rows`` rows for each expert. The last rank keeps any further rows."""
    tensor, local = getattr(owner, attribute), sharding.local_experts
    is_last = sharding.group.index == sharding.group.size - 1
    start, stop = local.start * rows, len(tensor) if is_last else local.stop * rows
    part = tensor.detach()
    if stop - start < len(tensor):
        part = part[start:stop].clone()
    if isinstance(tensor, nn.Parameter):
        part = nn.Parameter(part, tensor.requires_grad)
    vars(part).update(vars(tensor))
    setattr(owner, attribute, part)
    set_holders(owner, attribute, sharding.make_holders((start, stop, len(tensor))))


def update_names(model: nn.Module) -> None:
    """Name the sharded layers and their tensors after their places in ``model``.

    Adapters move and copy modules. A name that only has another prefix is kept.
    """

    def is_same(old: str, new: str) -> bool:
        short, long = sorted((old, new), key=len)
        return bool(old) and f".{long}".endswith(f".{short}")

    for name, experts in find_sharded(model).items():
        while name.endswith(".base_layer"):
            name = name.removesuffix(".base_layer")
        if not is_same(experts.sharding.name, name):
            experts.sharding = replace(experts.sharding, name=name)
        named = list_expert_tensors(model.get_submodule(name))
        for (path, _), holders in zip(named, find_holders(t for _, t in named), strict=True):
            full = f"{name}.{path}".lstrip(".")
            if holders and not is_same(holders.name, full):
                parent, _, attribute = full.rpartition(".")
                set_holders(model.get_submodule(parent), attribute, holders._replace(name=full))
