"""Checks the sites of a rendezvous before any worker starts."""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from gradsum.deploy.run.machines import Machine, Round
from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.proto.transport.beacon import Beacon, probe
from gradsum.proto.transport.reach import PROBE_TIMEOUT
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers

_OFFERS = "site addresses"
_FAILURES = "site probes"


def has_several_sites(machines: Sequence[Machine]) -> bool:
    """Return whether the machines name different sites. A single one has no slow link to spare."""
    return len({machine.site for machine in machines}) > 1


def has_probed(meeting: Round) -> bool:
    """Return whether an earlier round of a static rendezvous has passed ``require_reachable``."""
    return meeting.has_gathered(_FAILURES)


def require_reachable(meeting: Round, settings: Settings, hosts: Sequence[str]) -> None:
    """Raise ConfigError on every machine if one cannot reach another of its site. Collective.

    ``hosts`` are the addresses on which this machine's relay shards will listen.
    """
    ports = port_numbers(settings.port_range) if settings.port_range else [0]
    with closing(Beacon()) as beacon:
        listening, failure = [], None
        for host in () if settings.advertise else hosts:  # the coordinator checks mapped ports
            try:
                listening.append((host, beacon.listen(host, ports)))
            except OSError as error:
                why = os.strerror(error.errno or 0)
                failure = f"{meeting.name_node(meeting.rank)} cannot listen on {host} ({why})"
        offers = meeting.gather(_OFFERS, (beacon.token, listening))
        failures = meeting.gather(_FAILURES, failure or _probe_site(meeting, offers))

    def decide() -> None:
        for machine, failure in zip(meeting.machines, failures, strict=True):
            if failure:
                raise ConfigError(
                    f"the machines of site {machine.site!r} must reach each other, but {failure}",
                    peer=machine.host,
                    hint="open the ports of --port-range between them, pass --bind with an address "
                    "that the others reach, or give them different names with --site",
                )

    meeting.broadcast("site verdict", 0, decide)  # which keeps the store until all have read it


def _probe_site(meeting: Round, offers: Sequence[tuple[str, list[tuple[str, int]]]]) -> str | None:
    """Return which other machine of its site this one cannot reach, or None."""
    site = meeting.machines[meeting.rank].site

    def find_failure(rank: int) -> str | None:
        token, listening = offers[rank]
        for address in (Address(*each) for each in listening):
            if why := probe(address, token, PROBE_TIMEOUT):
                own, other = meeting.name_node(meeting.rank), meeting.name_node(rank)
                return f"{own} cannot reach {other} at {address} ({why})"
        return None

    ranks = [rank for rank, each in enumerate(meeting.machines) if each.site == site]
    ranks.remove(meeting.rank)
    with ThreadPoolExecutor(64) as threads:
        return next(filter(None, threads.map(find_failure, ranks)), None)
