"""Compares the releases of the libraries that compute a Trainer's steps between its nodes."""

from __future__ import annotations

import sys
from typing import Final

from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.features.nodes import Node

_LIBRARIES: Final = ("torch", "transformers", "accelerate", "datasets", "peft", "trl")


def describe_versions() -> dict[str, str]:
    """Return the releases of those libraries that have been imported, without build tags."""
    found = {name: getattr(sys.modules.get(name), "__version__", None) for name in _LIBRARIES}
    return {name: str(version).partition("+")[0] for name, version in found.items() if version}


def compare_versions(client: Client, node: Node) -> None:
    """Warn on each node whose releases differ from those of the lowest one. Collective."""
    own = {} if node.local_rank else describe_versions()
    found = gather_nodes(client, node, "Trainer's versions", own)
    lowest = min(found)
    differences = [
        f"{name} {version} instead of {found[lowest][name]}"
        for name, version in own.items()
        if found[lowest].get(name, version) != version
    ]
    if differences:
        client.warn_once(
            "node %d has other libraries than node %d: %s. They may order the data, scale the loss "
            "or update the weights differently, so install the same releases on all nodes",
            node.number,
            lowest // node.size,
            ", ".join(differences),
        )
