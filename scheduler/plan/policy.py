"""Per-tensor policies: which ranks take part, and how their pushes are combined.

A policy is data in the plan. Unsupported values are rejected here.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from gradsum.errors import NotBuilt, UsageError
from gradsum.integers import require_int

SUM: Final = "sum"
BROADCAST: Final = "broadcast"

ROUND: Final = "round"
STATE: Final = "state"

_SHARD_ROUTE: Final = re.compile(r"shard ([0-9]{1,4})/([0-9]{1,4})")


class Policy(NamedTuple):
    """Describes which ranks communicate a tensor and how their pushes are combined.

    Args:
        kind: With ``"sum"``, all participating ranks push and receive. With ``"broadcast"``,
            ``root`` pushes and the others receive.
        root: The source rank of a broadcast, or the rank that initializes a running value.
        window: Only 1 is supported.
        slack: Only 0 is supported.
        op: With ``"round"``, a push returns the sum of all ranks' pushes of the same version. With
            ``"state"``, it is added to a running value on the server and returns that value (R1).
        route: ``"service"``, or the result of ``make_shard_route``.
        pack: Small tensors with the same group name may share a buffer. ``""`` disables packing.
        ranks: The participating ranks (the domain) in ascending order. ``()`` means all ranks.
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
        """Return whether ``rank`` takes part in this tensor's sum or broadcast."""
        return not self.ranks or rank in self.ranks

    def domain(self, ranks: Iterable[int]) -> list[int]:
        """Return those of ``ranks`` that take part in this tensor's sum or broadcast, in order."""
        return [rank for rank in ranks if self.concerns(rank)]

    def writes(self, rank: int) -> bool:
        """Return whether ``rank`` sends data: any participant of a sum, or a broadcast's root."""
        return self.concerns(rank) if self.kind == SUM else rank == self.root

    def reads(self, rank: int) -> bool:
        """Return whether ``rank`` receives the result: any participant but a broadcast's root."""
        return self.concerns(rank) and (self.kind == SUM or rank != self.root)


def make_shard_route(index: int, count: int) -> str:
    """Return the route of a sum that has one rank on each machine, which a relay would only copy.

    Each machine takes part in ``count`` such sums at a time, of which this is number ``index``.
    """
    return f"shard {index}/{count}"


def parse_shard_route(route: str) -> tuple[int, int] | None:
    """Return the arguments of ``make_shard_route``, or None for any other route."""
    if match := _SHARD_ROUTE.fullmatch(route):
        index, count = int(match[1]), int(match[2])
        if index < count:
            return index, count
    return None


def normalize_policy(policy: Policy, tensor: str) -> Policy:
    """Return the policy with ``root`` and ``ranks`` converted to ``int``, or raise UsageError."""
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
    """Check the policy of the named tensor.

    Raises:
        NotBuilt: If a field has a value that this release does not support.
        UsageError: If ``ranks`` or ``root`` is invalid.
    """
    for field, supported in _SUPPORTED.items():
        value = getattr(policy, field)
        is_shard = field == "route" and isinstance(value, str) and parse_shard_route(value)
        if value not in supported and not is_shard:
            hint = f"use {field}={' or '.join(repr(b) for b in supported)}"
            if field in ("window", "slack"):
                hint += f"; to let ranks run ahead, use DistributedOptimizer({field}={value!r})"
            raise NotBuilt(
                f"policy {field}={value!r} of tensor {tensor!r} is not supported",
                tensor=tensor,
                hint=hint,
            )
    ranks = policy.ranks
    if ranks and (ranks[0] < 0 or any(a >= b for a, b in zip(ranks, ranks[1:], strict=False))):
        raise UsageError(
            f"invalid policy ranks={ranks} of tensor {tensor!r}",
            tensor=tensor,
            hint="list each participating rank once, in ascending order",
        )
    if policy.kind == BROADCAST and not policy.concerns(policy.root):
        raise UsageError(
            f"the root of tensor {tensor!r}, rank {policy.root}, is not in its domain {ranks}",
            tensor=tensor,
            hint="choose a root that is one of the policy's ranks",
        )
    if policy.op == STATE:
        _require_seed(policy, tensor)


def _require_seed(policy: Policy, tensor: str) -> None:
    """Raise UsageError unless a running value (a total kept on the servers) is a sum with a
    valid root to initialize it.
    """
    root = policy.root
    if policy.kind != SUM:
        raise UsageError(
            f"the running value {tensor!r} is declared for {policy.kind}, but a running value "
            "must be a sum",
            tensor=tensor,
            hint="omit kind: all ranks add to a running value and read it",
        )
    if root < 0 or not policy.concerns(root):
        of = f", which is not in its domain {policy.ranks}" if root >= 0 else ""
        raise UsageError(
            f"the running value {tensor!r} has root {root}{of}; the root must be a participating "
            "rank",
            tensor=tensor,
            hint="set the rank whose first push initializes it: Policy(op='state', root=0)",
        )
