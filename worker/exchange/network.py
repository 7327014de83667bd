"""Chooses the network on which workers connect to each other, for Gloo and for the exchange.

Their ports may be closed where the servers' ports are open. So the workers test the user's choice,
and fall back together. The same test tells the exchange in which direction each pair can connect.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from gradsum.errors import ConfigError, Unreachable
from gradsum.proto.address import Advertised, is_loopback, parse_addresses, parse_advertised
from gradsum.proto.shm.segment import machine
from gradsum.proto.transport import interfaces
from gradsum.proto.transport.own_ports import list_worker_ports
from gradsum.proto.transport.reach import Failure, find_failures
from gradsum.proto.transport.sockets import resolve
from gradsum.settings.table import Settings
from gradsum.worker.exchange.places import identify_place
from gradsum.worker.exchange.reachability import Reachability, list_targets, split_failures
from gradsum.worker.interfaces import Session

log = logging.getLogger("gradsum.worker")

_USUAL: Final = 2
"""The index of the network that holds if none is chosen. Two choices precede it."""
_REMEDY: Final = "open all of net.ipv4.ip_local_port_range between the machines"
_gloo_interfaces: Final[WeakKeyDictionary[Session, str]] = WeakKeyDictionary()


class Network(NamedTuple):
    """This machine's addresses on one network, and what leads to them through NAT."""

    hosts: list[str]
    outer: Advertised = Advertised()


class Agreement(NamedTuple):
    """The index of a network, and the failures of its test.

    ``testers`` has for each rank the position of the one that has tested for its machine.
    """

    network: int
    failures: list[Failure]
    testers: dict[int, int]


def find_local_host(coordinator: str | None) -> str:
    """Return this machine's address on the route to the coordinator, or loopback without one."""
    if coordinator is None:
        return "127.0.0.1"
    for address in parse_addresses(coordinator):
        for family in (socket.AF_INET, socket.AF_INET6):
            try:
                with socket.socket(family, socket.SOCK_DGRAM) as probe:
                    probe.connect(address)  # selects a route, but sends nothing
                    return str(probe.getsockname()[0])
            except OSError:
                continue
    raise Unreachable(f"no route to the coordinator at {coordinator}", hint="run gradsum doctor")


def choose_exchange_network(session: Session) -> Reachability:
    """Return where this rank's exchange listens, and who can connect to whom. Collective."""
    settings = session.settings
    route = find_local_host(settings.coordinator)
    chosen, selected = _list_choices(settings, route, route)
    if not settings.carries_calls:
        chosen = chosen[:1]
    named = route if is_loopback(route) else interfaces.find_gloo_address(os.environ)
    networks = [Network(chosen), Network(selected), Network([route]), Network([named])]
    outer = Advertised()
    with suppress(ConfigError):  # the setting may be meant for a server with its own port range
        outer = parse_advertised(settings.advertise, settings.port_range)
    if outer.host is None:
        networks.append(Network([route]))
    else:
        inner = interfaces.read_bind(settings) or route
        networks.append(Network([_look_up(inner)], outer._replace(host=_look_up(outer.host))))
    ports = list_worker_ports(settings)
    index, failures, testers = _agree(session, "the exchange", networks, ports)
    hosts, outer = networks[index]
    targets = list_targets(hosts, outer, ports)
    return Reachability(session.rank, settings.local_rank, targets, failures, testers)


def choose_gloo_interface(session: Session) -> None:
    """Choose the interface for ``use_gloo_interface``, unless the user has one. Collective."""
    _gloo_interfaces.pop(session, None)
    if session.size == 1:
        return
    usual = interfaces.find_gloo_address(os.environ)
    route = find_local_host(session.settings.coordinator)
    if interfaces.read_gloo_variable(os.environ) or is_loopback(route):
        hosts = [usual] * 4
    else:
        chosen, selected = _list_choices(session.settings, route, usual)
        hosts = [chosen[0], selected[0], usual, route]
        hosts = [host if host == usual else _find_address_for_gloo(host) for host in hosts]
    networks = [Network([host]) for host in hosts]
    host = hosts[_agree(session, "Gloo", networks, is_gloo=True).network]
    if host != usual and (interface := interfaces.find_interface(host)):
        _gloo_interfaces[session] = interface
        if not session.settings.local_rank:
            text = "Gloo listens on %s; for another interface, start the launcher with %s"
            log.info(text, interface, interfaces.GLOO)


@contextmanager
def use_gloo_interface(session: Session) -> Iterator[None]:
    """Let the Gloo backends that are created meanwhile listen on the job's network.

    The script's other groups may have members outside of the job, and so keep their interface.
    """
    variables = {}
    if session in _gloo_interfaces and not interfaces.read_gloo_variable(os.environ):
        variables = interfaces.lead_gloo(_gloo_interfaces[session])
    earlier = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(earlier)


def _find_address_for_gloo(host: str) -> str:
    """Return the address that Gloo takes on the interface of ``host``, which may have several."""
    interface = interfaces.find_interface(host)
    return interfaces.find_gloo_address({interfaces.GLOO: interface}) if interface else host


def _list_choices(settings: Settings, route: str, default: str) -> tuple[list[str], list[str]]:
    """Return the addresses of the servers' network and of NCCL's, or else ``default`` for each."""
    env = {name: value for name, value in os.environ.items() if name != interfaces.CHOSEN}
    selection, _, _ = interfaces.select(interfaces.read_selections(env), route)
    selected = interfaces.list_addresses(env, None, route) if selection else [default]
    bind = interfaces.read_bind(settings)
    if not (bind or os.environ.get(interfaces.CHOSEN)):
        return selected, selected
    return list(map(_look_up, interfaces.list_addresses(os.environ, bind, route))), selected


def _look_up(host: str) -> str:
    try:
        return resolve(host)
    except Unreachable:
        return host  # its probe fails


def _agree(
    session: Session,
    user: str,
    networks: Sequence[Network],
    ports: Sequence[int] = (),
    *,
    is_gloo: bool = False,
) -> Agreement:
    """Agree on the first network on which all machines connect, or else on the best other one.

    Gloo needs one address family, and is not tested if there is nothing to choose. ``ports`` are
    tested beside the ephemeral ones.
    """

    def gather(name: str, value: Any) -> list[Any]:
        return [each for _, each in sorted(session.gather(name, value).items())]

    own = [(",".join(network.hosts), network.outer.host) for network in networks]
    distinct = list(dict.fromkeys(own))
    place = socket.gethostname(), machine(), session.settings.port_range
    offer = session.rank, identify_place().hex(), *place, distinct, list(map(distinct.index, own))
    members = gather(f"network of {user}", offer)
    speakers: dict[str, int] = {}  # the position of one rank of each machine
    testers = {}
    for position, (rank, _, *description) in enumerate(members):
        testers[rank] = speakers.setdefault(repr(description), position)
    options = [[listed[order[i]] for *_, listed, order in members] for i in range(len(networks))]
    has_choice = any(option != options[_USUAL] for option in options)
    is_needed = len(speakers) > 1 and (has_choice or not is_gloo)
    # Several launchers on one host count as machines, whose exchange follows their choice.
    has_launchers = len({launcher for _, launcher, *_ in members}) > 1
    if not is_needed and not (has_launchers and has_choice and not is_gloo):
        return Agreement(_USUAL, [], testers)
    is_tester = members[testers[session.rank]][0] == session.rank
    failed: dict[int, list[Failure]] = {}
    for index, (network, option) in enumerate(zip(networks, options, strict=True)):
        has_two_families = len({":" in hosts for hosts, _ in option}) > 1
        if options.index(option) < index or (is_gloo and has_two_families):
            continue
        targets = list_targets(*network, ports) if is_tester else None
        failed[index] = find_failures(gather, f"ports of {user}", targets)
        ephemeral, _ = split_failures(failed[index])
        if not ephemeral:
            break
    else:
        index = _choose_one_way(failed, options.index(options[_USUAL]), is_gloo=is_gloo)
    is_choice_ignored = options[0] != options[_USUAL] == options[index]
    if is_choice_ignored and 0 in failed and session.rank == members[0][0]:
        ephemeral, _ = split_failures(failed[0])
        names = [host for _, _, host, *_ in members]
        text = "%s does not use the chosen network, since %s; to use it, %s"
        log.warning(text, user, _describe(ephemeral[0], names), _REMEDY)
    return Agreement(index, failed.get(index, []), testers)


def _choose_one_way(failed: dict[int, list[Failure]], usual: int, *, is_gloo: bool) -> int:
    """Return the first network that has a direction for each pair of machines, or else ``usual``.

    Ephemeral ports count first, since there are enough for all ranks. Gloo's addresses decide
    which direction it takes, so it stays on the usual network if that has one for each pair.
    """
    on_any_port, in_range = [], []
    for index, failures in failed.items():
        ephemeral, ranged = split_failures(failures)
        if _has_one_direction(ephemeral):
            on_any_port.append(index)
        elif _has_one_direction(ranged):
            in_range.append(index)
    if is_gloo and usual in on_any_port:
        return usual
    return min(on_any_port or in_range, default=usual)


def _has_one_direction(failures: Sequence[Failure]) -> bool:
    """Return whether one of any two machines can connect to the other."""
    pairs = {(failure.source, failure.owner) for failure in failures}
    return not any((owner, source) in pairs for source, owner in pairs)


def _describe(failure: Failure, names: Sequence[str]) -> str:
    source, owner = names[failure.source], names[failure.owner]
    return f"{source} cannot reach {owner} at {failure.address} ({failure.reason})"
