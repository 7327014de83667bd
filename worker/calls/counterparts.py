"""Gathers over whole nodes, and compares each rank's tensors with those of its counterparts.

Counterparts are the ranks with the same local rank, which hold the same shards.
"""

from __future__ import annotations

import hashlib
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch

from gradsum.errors import MismatchError, StallTimeout
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.fsdp import get_local_shard
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.features.nodes import Node
from gradsum.worker.polling import poll
from gradsum.worker.tensors.checksums import Checksums, can_checksum

_MAX_CHECKSUMS: Final = 12_000  # of one rank, which have to fit a gather


def gather_nodes(client: Client, node: Node, tag: str, value: Any) -> dict[int, Any]:
    """Return each rank's value in ascending order, without the nodes that were lost meanwhile."""
    values = client.session.gather(tag, value)
    counts = Counter(rank // node.size for rank in values)
    return {rank: values[rank] for rank in sorted(values) if counts[rank // node.size] == node.size}


def compute_checksums(
    client: Client, named: Sequence[tuple[str, torch.Tensor]], *, own: bool = False
) -> list[int]:
    """Return each local shard's checksum; in local steps its global value's, unless ``own``."""
    steppers = [] if own else client.features.select(LocalStepper)
    common = {id(p): value for stepper in steppers for p, value in stepper.shared()}
    shards = [get_local_shard(common.get(id(tensor), tensor)).detach() for _, tensor in named]
    checksums = Checksums([s if can_checksum(s) else torch.zeros(1, device="cpu") for s in shards])
    for _ in poll(client.session.settings.stall_timeout):
        if checksums.done():
            return checksums.read()
    raise StallTimeout("the device did not compute the checksums of the parameters")


def digest_checksums(checksums: list[int]) -> bytes:
    """Return one short hash of a rank's checksums."""
    return hashlib.blake2b(repr(checksums).encode(), digest_size=16).digest()


def find_differing(node: Node, digests: Mapping[int, bytes], reference: int) -> dict[int, int]:
    """Map each rank whose digest differs from its counterpart's to that counterpart.

    The counterparts are in the node ``reference`` or, if that is lost, in the lowest one.
    """
    first = reference * node.size if reference * node.size in digests else min(digests, default=0)
    pairs = ((rank, first + rank % node.size) for rank in digests)
    return {rank: other for rank, other in pairs if digests[rank] != digests[other]}


def describe_difference(
    client: Client,
    node: Node,
    tag: str,
    differing: Mapping[int, int],
    names: list[str],
    checksums: list[int],
) -> MismatchError:
    """Return the error for a result of ``find_differing``, with a tensor's name. Collective."""
    rank, other = min(differing.items())
    own = checksums[:_MAX_CHECKSUMS] if node.rank in (rank, other) else []
    rows = client.session.gather(tag, [zlib.crc32(b"%d" % total) for total in own])
    columns = zip(names, rows.get(rank, ()), rows.get(other, ()), strict=False)
    name = next((name for name, first, second in columns if first != second), None)
    return MismatchError(
        f"tensors are not the same on all nodes: {name or 'one'} differs between rank {rank} of "
        f"node {rank // node.size} and rank {other} of node {other // node.size}",
        tensor=name,
        hint="look for updates that only some nodes make, and for a model that is not attached",
    )
