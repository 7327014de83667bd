"""Tests during a rendezvous by which addresses the machines reach servers and the coordinator."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final, NamedTuple

from gradsum.deploy.run.machines import Round
from gradsum.deploy.service import addresses, outer_address, planning
from gradsum.deploy.service.daemons import ServicePlan, fetch_status
from gradsum.deploy.service.network import Choice
from gradsum.proto.address import (
    Address,
    Advertised,
    is_loopback,
    parse_address,
    parse_addresses,
    parse_advertised,
)
from gradsum.proto.transport import interfaces
from gradsum.proto.transport.reach import PROBE_TIMEOUT, Failure, Target, find_failures
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers

_REMEDY: Final = (
    "open a --port-range in its firewall, declare its outer address with --advertise if it is "
    "behind NAT, or select a tunnel with NCCL_SOCKET_IFNAME in the launchers' environment"
)


def check_servers(meeting: Round, settings: Settings, choice: Choice, outer: str | None) -> Choice:
    """Return ``choice``, or what is left for servers that some machine cannot reach. Collective.

    Unless the user has given their address, they try other interfaces, and then ``outer``: an
    address of torchrun's that leads to this machine. Servers that remain unreachable sum nothing.
    """
    machines = meeting.machines
    if len(machines) == 1 or all(is_loopback(each.address) for each in machines):
        return choice
    ports = port_numbers(settings.port_range) if settings.port_range else [0]
    first = Target(choice.addresses[0], parse_advertised(settings.advertise, settings.port_range))
    failures = find_failures(meeting.gather, "server ports", [first], ports)
    if not failures:
        return choice
    closed = {failure.owner: failure for failure in reversed(failures)}
    others = []
    if meeting.rank in closed:
        others = _list_alternatives(settings, first, outer, tries_all=len(closed) == len(machines))
    failures = find_failures(meeting.gather, "other server ports", others, ports)
    failed = {failure.number for failure in failures if failure.owner == meeting.rank}
    found = next((each for number, each in enumerate(others) if number not in failed), None)
    have_moved = meeting.gather("moves", found is not None)
    closed = {rank: failure for rank, failure in sorted(closed.items()) if not have_moved[rank]}
    if found is not None:
        choice = Choice((found.host,), "", choice.warnings, outer=found.outer.host)
    if len(closed) == len(machines):  # spare machines may have servers, or the script needs none
        text = _describe(meeting, closed[meeting.rank])
        warning = f"no machine's servers are reachable: {text}; {_REMEDY}"
        return choice._replace(warnings=(*choice.warnings, warning))
    warnings = [
        f"{_describe(meeting, failure)}, so that machine sums nothing; to use it, {_REMEDY}"
        for rank, failure in closed.items()
        if meeting.rank in (0, rank)
    ]
    return choice._replace(warnings=(*choice.warnings, *warnings), is_closed=meeting.rank in closed)


def _list_alternatives(
    settings: Settings, first: Target, outer: str | None, *, tries_all: bool
) -> list[Target]:
    if settings.advertise:
        return []
    hosts = []
    if not addresses.read_bind(settings):
        hosts.append(interfaces.find_gloo_address(os.environ))
        if tries_all and settings.keys:  # the script may select a tunnel itself
            hosts += [each.address for each in interfaces.list_interfaces(first.host)]
    hosts = [host for host in dict.fromkeys(hosts) if host != first.host and not is_loopback(host)]
    targets = [Target(host) for host in hosts[: interfaces.MAX_INTERFACES]]
    if outer:
        targets.append(Target(first.host, Advertised(outer)))
    return targets


def _describe(meeting: Round, failure: Failure) -> str:
    source, owner = meeting.name_node(failure.source), meeting.name_node(failure.owner)
    if failure.source == failure.owner:
        return f"{owner} cannot listen for {failure.address.host} ({failure.reason})"
    return f"{source} cannot reach {owner} at {failure.address} ({failure.reason})"


class Place(NamedTuple):
    """A node that could run the coordinator, and a port of its range in place of the usual one."""

    node: int
    port: int | None = None


def list_places(
    meeting: Round, settings: Settings, plan: ServicePlan, endpoint: int | None, *, has_store: bool
) -> list[Place]:
    """Return where to try the coordinator, in order. The last is the usual place. Collective.

    ``endpoint`` is the node that has the endpoint's address, if one has.
    """
    spare = outer_address.find_spare_port(settings, planning.count_listeners(plan))
    may_host = bool(plan.servers) and not addresses.find_key_error(settings)
    nodes = meeting.gather("places", (bool(settings.coordinator), may_host, has_store, spare))
    are_fixed, are_able, have_store, spares = zip(*nodes, strict=True)
    usual = Place(endpoint or 0)
    if any(are_fixed):
        return [usual]
    able = [node for node, is_able in enumerate(are_able) if is_able and node != usual.node]
    able.sort(key=lambda node: not have_store[node])
    places = []
    for node in usual.node, *able[:1]:
        places.append(Place(node))
        if spares[node]:
            places.append(Place(node, spares[node]))
    return places if len(places) == 1 else [*places, usual]


def list_other_hosts(settings: Settings, plan: ServicePlan, bound: Address) -> tuple[str, ...]:
    """Return the servers' address if the coordinator should listen there too."""
    if is_loopback(bound.host) or bound.host in plan.spread:
        return ()
    ports = port_numbers(settings.port_range) if settings.port_range else range(0)
    needed = 2 * planning.count_listeners(plan)
    do_servers_need_port = bound.port in ports[:needed] and len(ports) < needed + 2
    return () if do_servers_need_port else plan.spread[:1]


def list_routes(
    settings: Settings, plan: ServicePlan, address: str, outer: str | None
) -> list[str]:
    """Return the addresses that may lead to this machine's coordinator, the servers' way first."""
    bound = parse_address(address)
    routes = [Address(host, bound.port) for host in (*plan.coordinator_hosts, bound.host)]
    advertised = parse_advertised(plan.advertise or settings.advertise, settings.port_range)
    gateways = []
    if settings.coordinator:
        host, port = parse_addresses(settings.coordinator)[0]
        if not addresses.is_own(addresses.look_up(host)):
            gateways.append(Address(host, port))
    elif advertised.host:
        gateways.append(advertised.translate(bound))
    if outer and not gateways:
        gateways.append(Address(outer, bound.port))
    routes = gateways + routes if advertised.host else routes + gateways
    return [str(route) for route in dict.fromkeys(routes)]


def identify_coordinator(settings: Settings, address: str) -> str | None:
    """Return the ID of the coordinator at an address, or None if none answers to these keys."""
    status = fetch_status(settings, address, PROBE_TIMEOUT)
    return None if status is None else status.get("coordinator")


def find_coordinator(
    settings: Settings, candidates: Sequence[str], identity: str | None
) -> str | None:
    """Return the first address of this job's coordinator. Any may lead to that of another job."""
    if is_loopback(parse_address(candidates[0]).host):
        return candidates[0]
    for address in candidates if identity else ():
        if identify_coordinator(settings, address) == identity:
            return address
    return None


def describe_unreached(meeting: Round, source: int, host: int, candidates: Sequence[str]) -> str:
    """Return the message for a machine that reaches the coordinator at none of its addresses."""
    return (
        f"{meeting.name_node(source)} cannot reach the coordinator on {meeting.name_node(host)} at "
        f"{' or '.join(candidates)}; open that port in the firewall, pass a mapped port as "
        "--coordinator HOST:PORT, or name the first machine by its address in a tunnel"
    )
