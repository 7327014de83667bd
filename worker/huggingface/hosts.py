"""Knows on which machine each node of a Trainer's job writes, to say where the model is."""

from __future__ import annotations

import os
import socket
from pathlib import Path

from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.features.nodes import Node


class Hosts:
    """The host name, the working directory and the ``output_dir`` of each node."""

    def __init__(self, client: Client, node: Node) -> None:
        self._client, self._node = client, node
        self._known: dict[int, list[str]] = {}  # by node

    def gather_ranks(self, tag: str, output_dir: str) -> list[int]:
        """Learn about the nodes that are in the job, and return their ranks. Collective."""
        node = self._node
        own = [os.fsencode(each) for each in (socket.gethostname(), Path.cwd(), output_dir)]
        found = gather_nodes(self._client, node, tag, None if node.local_rank else own)
        for rank, values in found.items():
            if values:
                self._known[rank // node.size] = list(map(os.fsdecode, values))
        return list(found)

    def describe_place(self, rank: int | None, directory: Path) -> str:
        """Return the path and the host that a directory of this script has for a rank."""
        number = -1 if rank is None else rank // self._node.size
        if number == self._node.number:
            return f"{directory.absolute()} on {socket.gethostname()} (node {number}, this one)"
        if number not in self._known:
            return f"{directory} on the leader's machine"
        host, cwd, output_dir = self._known[number]
        *_, own_output_dir = self._known[self._node.number]
        if directory.is_relative_to(own_output_dir):
            directory = output_dir / directory.relative_to(own_output_dir)
        return f"{Path(cwd, directory)} on {host} (node {number})"
