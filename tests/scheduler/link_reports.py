"""Builds the coordinator's measurements of equal and unequal links."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import combinations
from typing import Any

from gradsum.scheduler.links.link_report import LinkReport, MachineShare, PairRate

MBIT = 1e6 / 8
USUAL = 800 * MBIT


def machine(host: str, /, **changes: Any) -> MachineShare:
    """Return a training machine with the usual link."""
    return MachineShare(f"id-{host}", host, "", False, USUAL, "", 0.25, "")._replace(**changes)


def report(
    machines: Sequence[MachineShare], is_far: Callable[[str, str], bool] = lambda *_: False
) -> LinkReport:
    """Return a report with all pairs. Those of hosts that are far apart get 200 Mbit/s."""
    pairs = []
    for one, other in combinations(machines, 2):
        rate = min(one.rate, other.rate, 200 * MBIT if is_far(one.host, other.host) else USUAL)
        pairs.append(PairRate(one.machine, other.machine, rate, rate < USUAL))
    return LinkReport(tuple(machines), tuple(pairs), USUAL)


def equal(count: int) -> list[MachineShare]:
    return [machine(f"host{number}") for number in range(1, count + 1)]


def one_slow(**changes: Any) -> LinkReport:
    """Return a report in which host4 has a quarter of the others' rate."""
    slow = {"rate": 200 * MBIT, "limit": "link", "share": 0.0, "reason": "its link is narrow"}
    return report([machine("host4", **slow | changes), *equal(3)])


def is_across(one: str, other: str) -> bool:
    return (one < "host4") != (other < "host4")


def two_sites(is_far: Callable[[str, str], bool] = is_across) -> LinkReport:
    named = [
        each._replace(site="east" if each.host < "host4" else "west", site_rate=190 * MBIT)
        for each in equal(6)
    ]
    return report(named, is_far)
