"""Decides from a job's tensors whether it needs its relays (L6).

A sum with a shard route has one rank on each machine, so a relay only copies it. Relays still
matter for compression, whose results depend on them, and for large sums of a machine's ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from gradsum.proto.dtypes import HALVES, numbers_of
from gradsum.scheduler.plan.policy import SUM, parse_shard_route
from gradsum.scheduler.plan.table import TensorSpec

SMALL_BYTES: Final = 1 << 20
"""Bytes of other sums, such as losses and metrics, that never need relays."""

SMALL_SHARE: Final = 1 / 8
"""The same, as a share of the shards' bytes."""

_FLOATS: Final = HALVES | {"float32", "float64"}  # integer sums are counts and masks, not gradients


def is_lossy(spec: TensorSpec) -> bool:
    """Return whether a tensor's sums are compressed or cast, so that relays change the result."""
    if spec.policy.kind != SUM:
        return False
    is_cast = spec.wire in HALVES and spec.dtype not in (spec.wire, "complex32")
    return numbers_of(spec.wire) > 1 or (is_cast and not parse_shard_route(spec.policy.route))


class RelayDemand(NamedTuple):
    """The totals of a tensor table that decide whether relays are needed."""

    has_lossy: bool = False
    shard_bytes: int = 0
    other_bytes: int = 0  # of floating-point sums with several ranks on a machine

    @property
    def needs_relays(self) -> bool:
        """Whether the job must send its sums through its relays."""
        is_large = self.other_bytes > max(SMALL_BYTES, SMALL_SHARE * self.shard_bytes)
        return self.has_lossy or is_large

    def add(
        self, specs: Iterable[TensorSpec], shares_machine: Callable[[tuple[int, ...]], bool]
    ) -> RelayDemand:
        """Return the totals with further tensors.

        ``shares_machine`` tells whether any two of some ranks are on one machine.
        """
        has_lossy, shard_bytes, other_bytes = self
        for spec in specs:
            policy = spec.policy
            has_lossy |= is_lossy(spec)
            if policy.kind != SUM:
                continue
            if parse_shard_route(policy.route):
                shard_bytes += spec.nbytes
            elif spec.wire in _FLOATS and (not policy.ranks or shares_machine(policy.ranks)):
                other_bytes += spec.nbytes
        return RelayDemand(has_lossy, shard_bytes, other_bytes)
