"""What ranks tell each other through the service before torch's default group exists."""

from __future__ import annotations

import ipaddress
import os
import socket
import uuid
from collections.abc import Iterable
from typing import NamedTuple

from gradsum.proto.address import parse_addresses
from gradsum.worker.compat.c10d import PrefixStore, Store
from gradsum.worker.exchange.places import identify_place
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.progress import agree_on_earlier_steps


class JobStart(NamedTuple):
    """A random name of one start of a job, and the machine of each rank."""

    name: str
    machines: dict[int, bytes]

    def isolate_store(self, store: Store) -> Store:
        """Hide the keys of earlier starts, which torchrun's store keeps across restarts."""
        return PrefixStore(self.name, store)

    def spans_machines(self, ranks: Iterable[int]) -> bool:
        """Return whether these ranks are on several machines."""
        return len({self.machines.get(rank) for rank in ranks}) > 1

    def is_local(self, ranks: Iterable[int]) -> bool:
        """Return whether these ranks are on one machine of several."""
        return self.spans_machines(self.machines) and not self.spans_machines(ranks)


def agree_on_start(session: Session) -> JobStart | None:
    """Name this start and locate its ranks, under torchrun or with ``drop_in``. Collective."""
    if not session.settings.drop_in and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        return None
    seen = session.gather("init_process_group", (uuid.uuid4().hex, identify_place()))
    if session.settings.drop_in:
        agree_on_earlier_steps(session)
    return JobStart(seen[min(seen)][0], {rank: place for rank, (_, place) in seen.items()})


def find_master_address(session: Session) -> str:
    """Return the address at which this rank reaches rank 0. Collective."""
    own, coordinator = _find_route(session.settings.coordinator or "")
    first: str = session.gather("MASTER_ADDR", own)[0]
    return coordinator if first and ipaddress.ip_address(first).is_loopback else first


def _find_route(coordinators: str) -> tuple[str, str]:
    """Return the addresses of both ends of the route to the coordinator, or empty strings."""
    for address in parse_addresses(coordinators, "coordinator"):
        for family in (socket.AF_INET, socket.AF_INET6):
            try:
                with socket.socket(family, socket.SOCK_DGRAM) as probe:
                    probe.connect((address.host, address.port))  # sends nothing
                    return probe.getsockname()[0], probe.getpeername()[0]
            except OSError:
                continue
    return "", ""
