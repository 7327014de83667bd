"""The rules by which ``gradsum run`` and ``gradsum launch`` plan the daemons of a machine."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Final

from gradsum.deploy.service.daemons import ServicePlan, count_processes
from gradsum.proto.transport.own_ports import LISTENERS
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers

NO_SITE: Final = MappingProxyType({"GRADSUM_SITE": "off"})
"""The variables that make child processes ignore the site, also one in gradsum.toml."""


def wants_relay(
    local: str, workers: int, *, has_other_machines: bool, site: str | None = None
) -> bool:
    """Return whether a machine's workers sum through a relay before they send to the servers."""
    if site:
        return True
    return local == "relay" or (local == "auto" and workers > 1 and has_other_machines)


def make_relay_variables(local: str, site: str | None = None) -> dict[str, str]:
    """Return the variables with which workers wait for the relay that ``local`` has asked for.

    Workers of a site wait for it anyway, and keep ``local`` for the sums within their machine.
    """
    if site:
        return {}
    chosen = {"GRADSUM_AUTO_RELAY": "1"} if local == "auto" else {}
    return {"GRADSUM_LOCAL": "relay", **chosen}


def plan_machine(
    plan: ServicePlan, workers: int, addresses: Sequence[str], mapped_ports: int = 0
) -> ServicePlan:
    """Return ``plan`` with the servers of a machine that shares them with others.

    A server listens on one address, so each address gets the same number, and at least one. The
    same holds for the relay shards of a site.

    Args:
        plan: The plan so far. If it has one relay process, that becomes as many as fit.
        workers: The number of workers on the machine.
        addresses: Where the servers listen.
        mapped_ports: How many ports lead there, if a gateway maps them. Providers grant only a few.
    """
    processes = count_processes(workers)
    if mapped_ports:
        ports_each = 4 if plan.site else 2
        processes = max(1, min(processes, mapped_ports // ports_each))
    servers = math.ceil(processes / len(addresses)) * len(addresses)
    shards = servers if plan.site else processes
    return replace(
        plan,
        servers=servers,
        relays=shards if plan.relays == 1 else plan.relays,
        bind=addresses[0],
        spread=tuple(addresses),
        is_shared=True,
        is_mapped=bool(mapped_ports),
    )


def count_listeners(plan: ServicePlan) -> int:
    """Return how many processes need ports of their own. Those on other addresses share ports."""
    addresses = max(len(plan.spread), 1)
    relays = math.ceil(plan.relays / addresses) if plan.site else plan.relays
    servers = math.ceil(plan.servers / addresses) + plan.table_servers
    if plan.is_mapped and not plan.site:  # its relays are on loopback
        return max(servers, relays)
    return servers + relays


def declare_listeners(plan: ServicePlan, port_range: str | None) -> dict[str, str]:
    """Return the variable that keeps workers away from the daemons' ports in ``port_range``."""
    if port_range is None:
        return {}
    return {LISTENERS: str(count_listeners(replace(plan, table_servers=0)))}


def needs_port(port_range: str | None, listeners: int, port: int) -> bool:
    """Return whether so many processes need a port. Each takes an even and an odd one."""
    ports = port_numbers(port_range) if port_range else range(0)
    return port in ports and len(ports[ports.index(port) % 2 :: 2]) <= listeners


def add_coordinator(plan: ServicePlan, settings: Settings, options: Sequence[str]) -> ServicePlan:
    """Return ``plan`` for the coordinator's machine, which also runs the table servers."""
    return replace(plan, coordinator_options=tuple(options), table_servers=settings.table_servers)
