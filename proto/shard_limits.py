"""How many server or relay processes the cores and ports of a machine allow."""

from __future__ import annotations

from typing import Final

from gradsum.errors import ConfigError
from gradsum.proto.plans import MAX_RELAY_SHARDS
from gradsum.settings.values import port_numbers
from gradsum.system import machine_limits

SIZED_VARIABLE: Final = "_GRADSUM_SHARDS_CHOSEN"
"""Tells a server not to recommend more shards, since the process that starts it decides that."""


def count_shards(requested: int | None, *, relay: bool) -> int:
    """Return the number of server processes (shards) to start on this machine.

    If the requested number is None, choose it from the CPU affinity and cgroup quota.

    A busy shard needs a core for sums and another for its I/O threads. A relay leaves at least half
    of the cores to the workers.
    """
    if requested is None:
        cores_each, most = (4, 8) if relay else (2, 16)
        return max(1, min(int(machine_limits.cores() / cores_each), most))
    if requested < 1:
        raise ConfigError(
            f"--shards {requested} is not a valid number of shards", hint="use at least 1, or auto"
        )
    if relay and requested > MAX_RELAY_SHARDS:
        hint = f"use at most {MAX_RELAY_SHARDS}, or auto"
        raise ConfigError(f"a relay cannot have {requested} shards", hint=hint)
    return requested


def require_ports(port_range: str | None, processes: int) -> None:
    """Raise ConfigError if the range does not have two ports for each process."""
    if port_range is not None and (ports := len(port_numbers(port_range))) < 2 * processes:
        raise ConfigError(
            f"port range {port_range} has {ports} ports, but {processes} processes need "
            f"{2 * processes}",
            hint="widen --port-range, or start fewer processes",
        )
