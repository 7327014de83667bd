"""Chooses the addresses of a machine's servers: those of the selected interfaces, if they work.

Each machine offers its selected interfaces, and probes the offers of all. An interface that one
machine cannot reach is used on none. If that leaves a machine without any, all keep their default
address, which leads to the coordinator. ``gradsum run`` and ``launch --serve`` both decide here,
and their workers start from this choice for Gloo and the exchange.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from typing import Any, NamedTuple

from gradsum.deploy.service import addresses, planning
from gradsum.deploy.service.daemons import ServicePlan
from gradsum.proto.address import Address, is_loopback, parse_addresses, parse_advertised
from gradsum.proto.transport import interfaces, own_ports
from gradsum.proto.transport.beacon import Beacon, probe
from gradsum.proto.transport.interfaces import VIRTUAL, Interface
from gradsum.proto.transport.reach import PROBE_TIMEOUT, Gather
from gradsum.settings.table import Settings
from gradsum.settings.values import port_numbers


class Offer(NamedTuple):
    """The interfaces that one machine would use."""

    host: str
    selection: str  # in words; "": it keeps its default address
    problem: str  # with a selection that it has passed over
    interfaces: list[Interface]
    ports: list[int]  # of its beacon, for each interface; 0: there is nothing to probe
    token: str


class Choice(NamedTuple):
    """The outcome for one machine."""

    addresses: tuple[str, ...]  # never empty
    selection: str = ""  # in words, if it is followed
    warnings: tuple[str, ...] = ()
    outer: str | None = None  # an address that was found to lead to the first one through NAT
    is_closed: bool = False  # other machines cannot connect to this one

    def describe(self) -> list[str]:
        """Return the lines for the user."""
        warnings = [f"warning: {text}" for text in self.warnings]
        if self.is_closed:
            return warnings
        where, *others = interfaces.describe(self.addresses, self.selection)
        if self.outer:
            where += f", which other machines reach as {self.outer}"
        return [*warnings, where, *others]

    def apply(
        self, plan: ServicePlan, workers: int, settings: Settings, *, is_given: bool = False
    ) -> ServicePlan:
        """Return ``plan`` with its daemons on this network, and the variables for the workers.

        ``is_given`` says that the user has named the address, other than by ``bind``.
        """
        variables, mapped_ports = dict(plan.variables), 0
        if self.selection or is_given:
            variables[interfaces.CHOSEN] = ",".join(self.addresses)
        if advertise := self.outer or settings.advertise:
            host, ports = parse_advertised(advertise, settings.port_range)
            inner, outer = addresses.look_up(self.addresses[0]), addresses.look_up(host or "")
            if inner and outer and not addresses.is_own(outer):
                variables |= own_ports.declare_mapping(inner, outer, advertise, settings.port_range)
                mapped_ports = 0 if is_loopback(inner) else len(ports)
        plan = planning.plan_machine(plan, workers, self.addresses, mapped_ports)
        return replace(plan, advertise=self.outer, variables=variables)


def read_selections(settings: Settings, env: Mapping[str, str]) -> list[interfaces.Selection]:
    """Return the selections of NCCL and Gloo, unless the user has given gradsum an address."""
    is_given = addresses.read_bind(settings) or settings.advertise
    return [] if is_given else interfaces.read_selections(env)


def choose(
    settings: Settings,
    selections: Sequence[interfaces.Selection],
    default: str,
    gather: Gather = lambda _, value: [value],
) -> Choice:
    """Agree with the other machines on the addresses of this one's servers."""
    selection, found, problem = interfaces.select(selections, default)
    leaves_loopback = is_loopback(default) and not all(is_loopback(it.address) for it in found)
    if leaves_loopback and not settings.keys:  # the job is on one machine: expose nothing
        selection, found = "", []
    ports = port_numbers(settings.port_range) if settings.port_range else [0]
    with closing(Beacon()) as beacon:
        failures: dict[str, str] = {}
        own = Offer(socket.gethostname(), selection, problem, found, [], beacon.token)
        for each in found:
            try:
                port = 0 if each.address == default else beacon.listen(each.address, ports)
            except OSError as error:
                port, why = 0, os.strerror(error.errno or 0)
                failures[each.name] = f"{own.host} cannot listen on {each} ({why})"
            own.ports.append(port)
        offers = [_read_offer(fields) for fields in gather("interfaces", own)]
        if any(any(offer.ports) for offer in offers):
            failures = _probe_all(own.host, offers) | failures
        for theirs in gather("probes", failures):
            failures = theirs | failures
    return decide(own, offers, failures, default)


def _read_offer(fields: Sequence[Any]) -> Offer:
    offer = Offer(*fields)
    return offer._replace(interfaces=[Interface(*each) for each in offer.interfaces])


def _probe_all(host: str, offers: Sequence[Offer]) -> dict[str, str]:
    """Return why ``host`` cannot reach an interface of some machine, by the interface's name."""

    def find_failure(name: str) -> str | None:
        for offer in offers:
            for each, port in zip(offer.interfaces, offer.ports, strict=True):
                if each.name == name and port:
                    if why := probe(Address(each.address, port), offer.token, PROBE_TIMEOUT):
                        return f"{host} cannot reach {each} of {offer.host} at port {port} ({why})"
        return None

    names = sorted({each.name for offer in offers for each in offer.interfaces})
    with ThreadPoolExecutor(64) as threads:
        reasons = threads.map(find_failure, names)
        return {name: why for name, why in zip(names, reasons, strict=True) if why}


def decide(
    own: Offer, offers: Sequence[Offer], failures: Mapping[str, str], default: str
) -> Choice:
    """Return the choice of the machine with the offer ``own``, given the failures by interface."""
    for offer in offers:
        if offer.problem and not offer.selection:
            reason = f"on {offer.host}, {offer.problem}"
        elif offer.interfaces and all(each.name in failures for each in offer.interfaces):
            reason = f"{offer.selection} is not followed: {failures[offer.interfaces[0].name]}"
        else:
            continue
        remedy = "select an interface that all machines reach, open its ports, or pass --bind"
        return Choice((default,), "", (f"{reason}; using {default} instead; {remedy}",))
    warnings = [own.problem] if own.problem else []
    usable = [each for each in own.interfaces if each.name not in failures]
    used = interfaces.drop_slow(usable)
    for each in own.interfaces:
        if each not in used:
            why = failures.get(each.name, "it is much slower than the others")
            warnings.append(f"{own.selection} also selects {each}, which is left out: {why}")
    return Choice(tuple(each.address for each in used) or (default,), own.selection, (*warnings,))


def choose_for_spare(settings: Settings, env: Mapping[str, str], shards: int) -> Choice | None:
    """Return the addresses for a server that would otherwise listen on loopback.

    They are the selected ones, or else the one that leads to the coordinator. Nothing is probed: if
    workers cannot reach them, they could not reach loopback either. Return None if the server stays
    on loopback for lack of a selection and of keys, or because the coordinator is there too.
    """
    if not settings.coordinator:
        return None
    selections = read_selections(settings, env)
    if not selections:
        return _choose_route(settings, settings.coordinator)
    coordinator = addresses.look_up(parse_addresses(settings.coordinator, "--coordinator")[0].host)
    if coordinator and is_loopback(coordinator):
        return None
    source = addresses.find_source(coordinator) if coordinator else None
    selection, found, problem = interfaces.select(selections, source or addresses.ANY_REMOTE)
    # A server that workers cannot reach stalls their job until it is dropped.
    found = [it for it in found if it.address == source or not it.name.startswith(VIRTUAL)]
    if not found:
        problem = f"{selection} selects only virtual interfaces" if selection else problem
        return Choice((settings.bind,), "", (f"{problem}; pass --bind ADDRESS",))
    found.sort(key=lambda each: each.address != source)  # the one that is known to work
    found = interfaces.drop_slow(found)
    if not settings.keys:
        text = f"{selection} is followed only with --keys; or pass --bind {found[0].address}"
        return Choice((settings.bind,), "", (text,))
    hint = f"{selection} selects {len(found)} interfaces, but each shard uses one; raise --shards"
    warnings = (hint,) if len(found) > shards else ()
    return Choice(tuple(each.address for each in found[:shards]), selection, warnings)


def _choose_route(settings: Settings, coordinator: str) -> Choice | None:
    """Return the address that leads to the coordinator, if keys protect a server there."""
    host = parse_addresses(coordinator, "--coordinator")[0].host
    if not settings.keys or settings.advertise or is_loopback(host):
        return None
    found = addresses.look_up(host)
    source = addresses.find_source(addresses.leave_loopback(found)) if found else None
    if source is None or is_loopback(source):
        return None
    return Choice((source,))
