"""Finds out which machines of a job can connect to which addresses of the others."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, Final, NamedTuple

from gradsum.proto.address import Address, Advertised
from gradsum.proto.transport.beacon import Beacon, probe

PROBE_TIMEOUT: Final = 4.0  # seconds; enough for two lost packets
_PARALLEL_PROBES: Final = 64

Gather = Callable[[str, Any], list[Any]]
"""Takes a name and this member's value, and returns the values of all members as plain data."""


class Target(NamedTuple):
    """An address of this machine, and how other machines are to reach it.

    ``ports`` replace those that ``find_failures`` is given.
    """

    host: str
    outer: Advertised = Advertised()
    ports: tuple[int, ...] = ()


class Failure(NamedTuple):
    """Member ``source`` cannot connect to a target of ``owner``, or the owner cannot listen."""

    source: int
    owner: int
    number: int  # of the target among those of its owner
    address: Address
    reason: str


def find_failures(
    gather: Gather, name: str, targets: Sequence[Target] | None, ports: Sequence[int] = (0,)
) -> list[Failure]:
    """Connect to the targets of all other members, and return all members' failures. Collective.

    Args:
        gather: The exchange between the members.
        name: Tells this call's gathers from others.
        targets: This member's, or None if another member stands for its machine.
        ports: Those to listen on. A target on which all of them are in use is not tested.
    """
    with closing(Beacon()) as beacon:
        places = {(target.host, target.ports) for target in targets or ()}
        listening = {place: _listen(beacon, place[0], place[1] or ports) for place in places}
        own = []
        for host, outer, own_ports in targets or ():
            port, problem = listening[host, own_ports]
            own.append((*outer.translate(Address(host, port)), problem))
        offers = [
            (token, Failure(owner, owner, number, Address(host, port), problem))
            for owner, (token, offered) in enumerate(gather(name, (beacon.token, own)))
            for number, (host, port, problem) in enumerate(offered)
        ]

        def connect(destination: tuple[str, Address]) -> str | None:
            token, address = destination
            if targets is None or token == beacon.token or not address.port:
                return None
            return probe(address, token, PROBE_TIMEOUT)

        distinct = list(dict.fromkeys((token, tested.address) for token, tested in offers))
        with ThreadPoolExecutor(_PARALLEL_PROBES) as threads:
            reasons = dict(zip(distinct, threads.map(connect, distinct), strict=True))
        failed: dict[str, list[int]] = {}  # by reason, which keeps the message short
        for index, (token, tested) in enumerate(offers):
            if reason := reasons[token, tested.address]:
                failed.setdefault(reason, []).append(index)
        reports = gather(f"{name} probes", failed)
    failures = [tested for _, tested in offers if tested.reason]
    for source, report in enumerate(reports):
        for reason, indices in report.items():
            failures += [offers[i][1]._replace(source=source, reason=reason) for i in indices]
    return failures


def _listen(beacon: Beacon, host: str, ports: Sequence[int]) -> tuple[int, str]:
    """Return the beacon's port on ``host``, or 0 and what is wrong with that address."""
    try:
        return beacon.listen(host, ports), ""
    except OSError as error:
        return 0, "" if error.errno == errno.EADDRINUSE else os.strerror(error.errno or 0)
