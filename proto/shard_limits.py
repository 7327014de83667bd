"""How many server or relay processes the cores and ports of a machine allow."""

from __future__ import annotations

import os
from typing import Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.proto.address import parse_address
from gradsum.proto.plans import MAX_RELAY_SHARDS
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers
from gradsum.system import machine_limits

SIZED_VARIABLE: Final = "_GRADSUM_SHARDS_CHOSEN"
"""Tells a server not to recommend more shards, since the process that starts it decides that."""

OFFER_VARIABLE: Final = "_GRADSUM_OFFERED_SHARDS"
"""The shards of a server without ``--shards``, so that tests run alike on any number of cores."""

MAX_JOBS: Final = 1024  # of a server without --jobs


class Layout(NamedTuple):
    """The processes that one ``gradsum server`` may run.

    Attributes:
        servers: How many it counts as for ``--servers``; for a relay, its shards.
        jobs: The jobs that each of those serves at once, in processes of their own. With 0, each is
            one process that lasts from job to job.
        shards: The processes that each of those offers to one job.
        processes: The most at any time.
        limit: The flag that keeps a server without ``--shards`` to one process, or "".
    """

    servers: int
    jobs: int
    shards: int
    processes: int
    limit: str = ""


def choose_layout(
    settings: Settings,
    shards: int | None,
    jobs: int,
    *,
    relay: bool = False,
    once: bool = False,
    has_port_file: bool = False,
) -> Layout:
    """Return the processes that the flags allow.

    ``shards`` is None for auto. It and ``jobs`` are 0 if they are not given.
    """
    if shards != 0 or relay:
        servers = count_shards(1 if shards == 0 else shards, relay=relay)
        return Layout(servers, jobs, 1, servers * max(jobs, 1))
    offer = int(os.environ.get(OFFER_VARIABLE) or count_shards(None, relay=False))
    room = len(port_numbers(settings.port_range)) // 2 if settings.port_range else MAX_JOBS * offer
    if jobs:
        offer = max(1, min(offer, room // jobs))
        return Layout(1, jobs, offer, jobs * offer)
    limits = {
        "--once": once,
        "--port-file": has_port_file,
        "the port of --http": settings.http and parse_address(settings.http).port,
        "--port-range": room == 1,
        "its launcher": settings.owner,
    }
    if limit := next((flag for flag, applies in limits.items() if applies), ""):
        return Layout(1, 0, 1, 1, limit)
    return Layout(1, min(room, MAX_JOBS), min(offer, room), room)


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
