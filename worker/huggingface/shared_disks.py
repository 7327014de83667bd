"""Chooses one node on each disk, by the files that the nodes see of each other."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.features.nodes import Node


def is_first_on_disk(
    client: Client, node: Node, directory: Path, name: str, root: int, is_able: bool
) -> bool:
    """Return whether this node is the lowest on a disk that ``root`` does not use. Collective.

    Args:
        name: Equal on all ranks, and new in each call.
        root: The first rank of a node.
        is_able: Whether this node can be chosen.
    """
    prefix = f".probe-{name}-"
    probe = directory / f"{prefix}{node.rank}"
    takes_part = is_able and not node.local_rank
    if takes_part:
        with suppress(OSError):  # a node that cannot write is not chosen
            probe.touch()
    client.session.gather("Trainer's probes", None)
    seen: list[int] = []
    if takes_part:
        with suppress(OSError):
            names = [each for each in os.listdir(directory) if each.startswith(prefix)]
            seen = [int(each.removeprefix(prefix)) for each in names]
    is_first = root not in seen and min(seen, default=None) == node.rank
    chosen = gather_nodes(client, node, "Trainer's first nodes", is_first)
    if takes_part:
        with suppress(OSError):  # some buckets cannot delete
            probe.unlink()
    return bool(chosen.get(node.ranks[0]))
