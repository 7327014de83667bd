"""Chooses the network on which workers connect to each other, for Gloo and for the exchange.

Both need ephemeral ports, which may be closed where the servers' ports are open. So the workers
test the user's choice, and fall back together. Nothing is tested if there is nothing to choose.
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
from gradsum.proto.transport.reach import Failure, Target, find_failures
from gradsum.proto.transport.sockets import resolve
from gradsum.settings.table import Settings
from gradsum.worker.interfaces import Session

log = logging.getLogger("gradsum.worker")

_USUAL: Final = 2
"""The index of the network that holds if none is chosen. Two choices precede it."""
_REMEDY: Final = "open all of net.ipv4.ip_local_port_range between the machines"
_gloo_interfaces: Final[WeakKeyDictionary[Session, str]] = WeakKeyDictionary()


class Network(NamedTuple):
    """This machine's addresses on one network, and the host that leads to them through NAT."""

    hosts: list[str]
    outer: str | None = None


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


def choose_exchange_address(session: Session) -> tuple[str, str | None]:
    """Return the address on which this rank's exchange listens, and its outer one. Collective."""
    settings = session.settings
    route = find_local_host(settings.coordinator)
    chosen, selected = _list_choices(settings, route, route)
    if not settings.carries_shards:
        chosen = chosen[:1]
    named = route if is_loopback(route) else interfaces.find_gloo_address(os.environ)
    networks = [Network(chosen), Network(selected), Network([route]), Network([named])]
    outer = None
    with suppress(ConfigError):  # the setting may be meant for a server with its own port range
        outer = parse_advertised(settings.advertise, settings.port_range).host
    if outer is None:
        networks.append(Network([route]))
    else:
        inner = interfaces.read_bind(settings) or route
        networks.append(Network([_look_up(inner)], _look_up(outer)))
    network = networks[_agree(session, "the exchange", networks)]
    return network.hosts[settings.local_rank % len(network.hosts)], network.outer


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
    host = hosts[_agree(session, "Gloo", networks, is_gloo=True)]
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
    session: Session, user: str, networks: Sequence[Network], *, is_gloo: bool = False
) -> int:
    """Return the index of the first network on which all machines connect, or else _USUAL.

    Gloo needs one address family, but only one direction between two ranks. The addresses decide
    which, so it stays on the usual network if that has a direction for each pair.

    Raises:
        Unreachable: If ``--collectives`` needs the exchange, and no network connects.
    """

    def gather(name: str, value: Any) -> list[Any]:
        return [each for _, each in sorted(session.gather(name, value).items())]

    own = [(",".join(network.hosts), network.outer) for network in networks]
    distinct = list(dict.fromkeys(own))
    offer = session.rank, socket.gethostname(), machine(), distinct, list(map(distinct.index, own))
    members = gather(f"network of {user}", offer)
    speakers: dict[str, int] = {}  # one rank of each machine
    for rank, *description in members:
        speakers.setdefault(repr(description), rank)
    options = [[listed[order[i]] for *_, listed, order in members] for i in range(len(networks))]
    is_required = session.settings.carries_shards and not is_gloo
    has_choice = len(speakers) > 1 and any(option != options[_USUAL] for option in options)
    if not (has_choice or is_required):
        return _USUAL
    names = [host for _, host, *_ in members]
    failed: dict[int, list[Failure]] = {}
    for index, (network, option) in enumerate(zip(networks, options, strict=True)):
        has_two_families = len({":" in hosts for hosts, _ in option}) > 1
        if options.index(option) < index or (is_gloo and has_two_families):
            continue
        targets = None
        if session.rank in speakers.values():
            targets = [Target(host, Advertised(network.outer)) for host in network.hosts]
        failures = find_failures(gather, f"ports of {user}", targets)
        if not failures:
            break
        failed[index] = failures
    else:
        if is_required:
            raise _refuse_collectives(failed[0][0], names)
        one_way = [index for index in failed if is_gloo and _has_one_direction(failed[index])]
        may_stay = options.index(options[_USUAL]) in one_way
        index = _USUAL if may_stay else min(one_way, default=_USUAL)
    is_choice_ignored = options[0] != options[_USUAL] == options[index]
    if is_choice_ignored and 0 in failed and session.rank == members[0][0]:
        text = "%s does not use the chosen network, since %s; to use it, %s"
        log.warning(text, user, _describe(failed[0][0], names), _REMEDY)
    return index


def _has_one_direction(failures: Sequence[Failure]) -> bool:
    """Return whether one of any two machines can connect to the other."""
    pairs = {(failure.source, failure.owner) for failure in failures}
    return not any((owner, source) in pairs for source, owner in pairs)


def _describe(failure: Failure, names: Sequence[str]) -> str:
    source, owner = names[failure.source], names[failure.owner]
    return f"{source} cannot reach {owner} at {failure.address} ({failure.reason})"


def _refuse_collectives(failure: Failure, names: Sequence[str]) -> Unreachable:
    return Unreachable(
        f"--collectives needs every machine to admit connections, but {_describe(failure, names)}",
        peer=names[failure.owner],
        hint=f"remove --collectives, select a tunnel with {interfaces.NCCL}, or {_REMEDY}; behind "
        "1:1 NAT, also pass each machine's outer address as --advertise",
    )
