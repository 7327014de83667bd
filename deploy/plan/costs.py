"""Reads measured CPU costs for ``gradsum plan``, and derives the cores that a link needs."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gradsum.deploy.commands.status import columns
from gradsum.errors import ConfigError
from gradsum.scheduler.estimator.costs import CONDENSING, Cost, ProcessCosts, Processors
from gradsum.system import textfile

MEASURED: Final = Path(__file__).with_suffix(".json")
"""The built-in costs. ``python -m benchmarks costs --out FILE`` writes such a file."""


@dataclass(frozen=True, slots=True)
class CoreRequirement:
    """The cores that one role needs to fill its link in both directions, by kind of thread."""

    role: str
    encrypted: bool
    protocol_cores: float
    io_cores: float


def read_costs(path: Path = MEASURED, *, encrypted: bool = False) -> Processors:
    """Load the measured CPU costs of sending and receiving from a JSON file.

    ``encrypted`` selects the costs with encryption. Raise ConfigError if the file is invalid.
    """
    try:
        roles = json.loads(textfile.read(path))["encrypted" if encrypted else "plain"]
        worker, server = (
            ProcessCosts(_parse_cost(roles[role]["protocol"]), _parse_cost(roles[role]["io"]))
            for role in ("worker", "server")
        )
    except (OSError, ValueError, KeyError, TypeError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else error
        raise ConfigError(
            f"cannot read costs from {path}: {reason}",
            hint="create the file with: python -m benchmarks costs --out FILE",
        ) from None
    return Processors(worker, server, condensing=CONDENSING)


def _parse_cost(entry: Mapping[str, float]) -> Cost:
    frame, byte = entry["us_per_frame"], entry["s_per_gb"]
    if not (0 <= frame < math.inf and 0 <= byte < math.inf):
        raise ValueError(f"{entry} has a cost that is negative or not finite")
    return Cost(frame / 1e6, byte / 1e9)


def count_cores(
    costs: Mapping[bool, Processors], rate: float, size: float
) -> tuple[CoreRequirement, ...]:
    """Return the cores that each role needs for ``rate`` bytes/s in slices of ``size`` bytes.

    Args:
        costs: CPU costs, keyed by whether data is encrypted.
    """
    return tuple(
        CoreRequirement(role, encrypted, each.protocol.cores(rate, size), each.io.cores(rate, size))
        for encrypted, both in costs.items()
        for role, each in (("worker", both.worker), ("server", both.server))
    )


def describe_needs(needs: tuple[CoreRequirement, ...], rate: float) -> Iterator[str]:
    """Yield a table of the cores, processes and threads needed to saturate ``rate`` bytes/s.

    Each process has one protocol thread, so it can use only one core for protocol work.
    """
    yield "to fill one link in both directions:"
    rows = []
    for need in needs:
        processes = max(math.ceil(need.protocol_cores), 1)
        cores = need.protocol_cores + need.io_cores
        rows.append(
            (
                need.role,
                "yes" if need.encrypted else "no",
                f"{cores:.1f}",
                str(processes),
                str(max(math.ceil(need.io_cores / processes), 1)),
                f"{rate * 8 / 1e9 / cores:.1f}" if cores else "-",
            )
        )
    head = ("role", "encrypted", "cores", "processes", "I/O threads each", "Gbit/s per core")
    yield from columns(head, rows)
