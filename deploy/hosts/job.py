"""Turns one command with ``--hosts`` into the command of each machine. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gradsum.deploy.hosts.host_lists import Host
from gradsum.deploy.service.host_messages import Target
from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.proto.limits import MAX_LISTED
from gradsum.settings.table import Settings


class Node(NamedTuple):
    """A training machine that has answered. ``ranks`` is 0 if its launcher finds them itself."""

    name: str
    address: str
    store_port: int
    coordinator_port: int
    ranks: int


@dataclass(frozen=True, slots=True)
class Job:
    """A command with ``--hosts``.

    Attributes:
        command: "run" or "launch".
        words: The user's words after it, without the options of ``--hosts``.
        uses_slots: Whether slots give a machine's ranks, since those words do not.
    """

    command: str
    words: tuple[str, ...]
    hosts: tuple[Host, ...]
    server_hosts: tuple[Host, ...]
    targets: tuple[Target, ...]
    python: str
    variables: Mapping[str, str]
    settings: Settings
    uses_slots: bool
    is_verbose: bool

    @property
    def is_elastic(self) -> bool:
        """Whether the job outlives its machines."""
        return self.command == "launch"

    def build_commands(self, nodes: Sequence[Node]) -> list[tuple[str, ...]]:
        """Return the words of each training machine. Raise ConfigError for unequal elastic ones."""
        if self.is_elastic:
            _require_equal_ranks(nodes)
            shared = ["--failover", list_coordinators(nodes)]
        else:  # the user's own options follow these, and so replace them
            shared = ["--master-addr", nodes[0].address, "--master-port", str(nodes[0].store_port)]
        commands = []
        for index, node in enumerate(nodes):
            place = ["--nnodes", str(len(nodes)), "--node-rank", str(index)]
            if node.ranks:
                place += ["--nproc-per-node", str(node.ranks)]
            commands.append((self.command, *shared, *place, *self.words))
        return commands

    def build_server_command(self, coordinator: str, address: str) -> tuple[str, ...]:
        """Return the words of a machine that only runs servers."""
        words = ["server", "--coordinator", coordinator]
        if self.settings.insecure:  # only a server with keys chooses its address
            words += ["--bind", address]
        if not self.is_verbose and self.settings.origin("log_level") == "default":
            words += ["--log-level", "WARNING"]
        return tuple(words)


def list_coordinators(nodes: Sequence[Node]) -> str:
    """Return the addresses at which an elastic job's coordinator may run."""
    listed = (Address(node.address, node.coordinator_port) for node in nodes[:MAX_LISTED])
    return ",".join(map(str, listed))


def _require_equal_ranks(nodes: Sequence[Node]) -> None:
    for node in nodes:
        if node.ranks != nodes[0].ranks:
            raise ConfigError(
                f"the machines of an elastic job need equal numbers of ranks, but {nodes[0].name} "
                f"has {nodes[0].ranks} and {node.name} has {node.ranks}",
                hint="pass --nproc-per-node with the smallest number",
            )
