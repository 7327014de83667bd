"""The list of ``--failover``: its addresses, and which of them are this launcher's."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from gradsum.deploy.service import addresses, outer_address
from gradsum.errors import ConfigError
from gradsum.proto.address import DEFAULT_PORT, Address, is_loopback, is_unspecified, parse_address
from gradsum.proto.limits import MAX_LISTED, MAX_LISTED_TEXT
from gradsum.settings.table import Settings
from gradsum.settings.values import split_list

_EXAMPLE: Final = "for example --failover 10.0.0.1,10.0.0.2,10.0.0.3:7701"


def parse_list(text: str, coordinator: str | None) -> tuple[Address, ...]:
    """Parse ``HOST[:PORT],...``, with ``coordinator`` in front unless its host is listed.

    Raises:
        ConfigError: If the list is malformed or too long, or ``coordinator`` is a list too.
    """
    if coordinator and "," in coordinator:
        raise ConfigError(
            "--failover cannot be combined with a list in --coordinator, which names the "
            "addresses of one coordinator",
            hint="remove --coordinator, and list the machines in --failover",
        )
    first = parse_address(coordinator, "--coordinator") if coordinator else None
    port = DEFAULT_PORT if first is None else first.port
    listed = [_parse_entry(entry, port) for entry in split_list(text)[: MAX_LISTED + 1]]
    if first is not None and first not in listed:
        listed.insert(0, first)
    if len(listed) > MAX_LISTED:
        raise ConfigError(
            f"--failover lists more than {MAX_LISTED} machines",
            hint="list a few; the job's other machines need not be listed",
        )
    for address in listed:
        if not address.port or is_unspecified(address.host) or len(str(address)) > MAX_LISTED_TEXT:
            text = f"--failover {str(address)[:80]!r} is no address that other machines can reach"
            raise ConfigError(text, hint=_EXAMPLE)
    return tuple(dict.fromkeys(listed))


def _parse_entry(entry: str, port: int) -> Address:
    if not entry:
        raise ConfigError("--failover has an empty entry", hint=_EXAMPLE)
    with suppress(ValueError):
        return Address(str(ipaddress.IPv6Address(entry.removeprefix("[").removesuffix("]"))), port)
    address = parse_address(entry if ":" in entry else f"{entry}:{port}", "--failover")
    if set(address.host) & set(";|/@\\\"'[]()"):
        text = f"--failover {entry[:80]!r} is not a host; separate hosts by commas or spaces"
        raise ConfigError(text, hint=_EXAMPLE)
    return address


class Listing(NamedTuple):
    """The list as one machine sees it.

    Attributes:
        machines: The addresses at which it reaches the listed machines.
        own: The indices at which its launcher may listen, the best first.
        bind: Its own address on the route to the others.
        outer: The IP addresses and ports of its entries that lead here through NAT, by index.
        has_unknown_names: Whether an entry has no address yet, so that it may be this machine.
    """

    machines: tuple[Address, ...]
    own: tuple[int, ...]
    bind: str
    outer: dict[int, Address]
    has_unknown_names: bool = False


def locate(listed: Sequence[Address], settings: Settings, node_rank: int | None) -> Listing:
    """Find this machine in the list. A launcher with --join has no rank."""
    bind = addresses.read_bind(settings)
    machines, found = list(listed), [addresses.look_up(host) for host, _ in listed]
    for index, address in enumerate(found):
        if address and is_loopback(address) and not is_loopback(listed[index].host):
            peer = next((f for f in found if f and not is_loopback(f)), addresses.ANY_REMOTE)
            found[index] = outer = bind or addresses.leave_loopback(address, peer)
            machines[index] = Address(outer, listed[index].port)
    own = {index: address for index, address in enumerate(found) if address is not None}
    own = {index: address for index, address in own.items() if addresses.is_own(address)}
    chosen = choose_own(own, bind and addresses.look_up(bind), node_rank)
    mapped: dict[int, Address] = {}
    if not own:
        inner = _find_mapped_entries(listed, found, settings)
        own = {index: address.host for index, address in inner.items()}
        chosen = choose_own(own, None, node_rank)[:1]
        for index in chosen:
            mapped[index] = Address(found[index] or "", listed[index].port)
            machines[index] = inner[index]
    routes = map(addresses.find_source, filter(None, (*(own[i] for i in chosen), *found)))
    source = bind or next(filter(None, routes), None) or addresses.find_source(addresses.ANY_REMOTE)
    return Listing(tuple(machines), chosen, source or addresses.LOOPBACK, mapped, None in found)


def _find_mapped_entries(
    listed: Sequence[Address], found: Sequence[str | None], settings: Settings
) -> dict[int, Address]:
    """Return the inner address of each entry with the advertised host that leads here."""
    advertised = outer_address.read_advertised(settings)
    if advertised.host is None:
        return {}
    indices = [index for index, address in enumerate(found) if address == advertised.host]
    declared = [index for index in indices if advertised.find_inner_port(listed[index].port)]
    entries = {}
    for index in declared or indices:
        outer = Address(advertised.host, listed[index].port)
        if inner := outer_address.find_inner(settings, outer):
            entries[index] = inner
    return entries


def choose_own(own: dict[int, str], bind: str | None, node_rank: int | None) -> tuple[int, ...]:
    """Return the entries that a launcher may take, given the IP addresses of its machine's.

    Launchers that share a machine are told apart by ``bind``, and else by their rank. Those without
    either take an entry whose port is free.
    """
    if bind in own.values():
        own = {index: address for index, address in own.items() if address == bind}
    elif bind is not None:
        own = {index: address for index, address in own.items() if not is_loopback(address)}
    indices = tuple(own)
    if len(indices) > 1 and node_rank is not None:
        is_in_order = indices == tuple(range(len(indices)))  # else other machines come between
        return indices[node_rank : node_rank + 1] if is_in_order else indices
    return indices
