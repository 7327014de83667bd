"""Policy: which ranks sum a tensor, when its sum is complete, and which route it takes.

A policy is data in the plan, not a code path of its own. Values that this release does not support
are refused here, with field and value.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from gradsum.errors import NotBuilt, UsageError
from gradsum.integers import require_int

SUM: Final = "sum"
BROADCAST: Final = "broadcast"

ROUND: Final = "round"
STATE: Final = "state"


class Policy(NamedTuple):
    """The domain, clock, operation and route of one tensor.

    - ranks: the domain, ascending; () means all ranks of the job.
    - kind "sum": all ranks of the domain write and read. kind "broadcast": ``root`` writes, the
      rest of the domain reads.
    - op "round": a push is answered by the sum of all ranks' pushes of its version. op "state": it
      is added to a running value, which ``root`` seeds and by which it is answered (R1).
    - pack: tensors of one packing group may share a buffer; "" is never packed.
    """

    kind: str = SUM
    root: int = -1
    window: int = 1
    slack: int = 0
    op: str = ROUND
    route: str = "service"
    pack: str = ""
    ranks: tuple[int, ...] = ()

    def concerns(self, rank: int) -> bool:
        """Whether the rank is in the domain."""
        return not self.ranks or rank in self.ranks

    def domain(self, ranks: Iterable[int]) -> list[int]:
        """The ranks that are in the domain, in the given order."""
        return [rank for rank in ranks if self.concerns(rank)]

    def writes(self, rank: int) -> bool:
        """Whether the rank contributes to each round."""
        return self.concerns(rank) if self.kind == SUM else rank == self.root

    def reads(self, rank: int) -> bool:
        """Whether the rank receives each round's sum."""
        return self.concerns(rank) and (self.kind == SUM or rank != self.root)


def normalize_policy(policy: Policy, tensor: str) -> Policy:
    """The policy with root and ranks as plain integers, or a UsageError."""
    root = require_int(policy.root, f"policy root of tensor {tensor!r}")
    member = f"a rank in the policy of tensor {tensor!r}"
    return policy._replace(
        root=root, ranks=tuple(require_int(rank, member) for rank in policy.ranks)
    )


_SUPPORTED: Final[dict[str, tuple[object, ...]]] = {
    "kind": (SUM, BROADCAST),
    "window": (1,),
    "slack": (0,),
    "op": (ROUND, STATE),
    "route": ("service",),
}


def validate_policy(policy: Policy, tensor: str) -> None:
    """Raise NotBuilt for a value that this release does not support, with field, value and tensor,
    and UsageError for an invalid domain."""
    for field, supported in _SUPPORTED.items():
        value = getattr(policy, field)
        if value not in supported:
            hint = f"use {field}={' or '.join(repr(b) for b in supported)}"
            if field in ("window", "slack"):
                hint += f"; a model's ranks run ahead with DistributedOptimizer({field}={value!r})"
            raise NotBuilt(
                f"policy {field}={value!r} of tensor {tensor!r} is not supported",
                tensor=tensor,
                hint=hint,
            )
    ranks = policy.ranks
    if ranks and (ranks[0] < 0 or any(a >= b for a, b in zip(ranks, ranks[1:], strict=False))):
        raise UsageError(
            f"policy ranks={ranks} of tensor {tensor!r}",
            tensor=tensor,
            hint="name each rank of the domain once, in ascending order",
        )
    if policy.kind == BROADCAST and not policy.concerns(policy.root):
        raise UsageError(
            f"the root of tensor {tensor!r}, rank {policy.root}, is not in its domain {ranks}",
            tensor=tensor,
            hint="a broadcast comes from a rank of the domain",
        )
    if policy.op == STATE:
        _require_seed(policy, tensor)


def _require_seed(policy: Policy, tensor: str) -> None:
    """UsageError for a running value that no rank would seed."""
    root = policy.root
    if policy.kind != SUM:
        raise UsageError(
            f"the running value {tensor!r} is declared for {policy.kind}",
            tensor=tensor,
            hint="leave out kind: all ranks add to a running value and read it",
        )
    if root < 0 or not policy.concerns(root):
        of = f", which is not in its domain {policy.ranks}" if root >= 0 else ""
        raise UsageError(
            f"the running value {tensor!r} has root {root}{of}",
            tensor=tensor,
            hint="name the rank whose first push is its start: Policy(op='state', root=0)",
        )
