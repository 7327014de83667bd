"""Parsing of HOST:PORT addresses, with brackets for IPv6. Names are not resolved here."""

from __future__ import annotations

import errno
import ipaddress
import re
from typing import Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.settings.values import DEFAULT_PORT as DEFAULT_PORT
from gradsum.settings.values import add_default_port, port_numbers, split_list

_SPAN: Final = "[0-9]{1,9}(-[0-9]{1,9})?"
_ADVERTISED: Final = re.compile(rf"(?P<host>\[[^][]+\]|[^][:,]+)(:(?P<ports>{_SPAN}(,{_SPAN})*))?")


class AddressUnavailable(ConfigError):
    """An address cannot be bound now, but may be later: its port is in use, or it is not up yet."""


def bind_error_class(number: int | None) -> type[ConfigError]:
    """Return the class of the error for a bind that has failed with this ``errno``."""
    return AddressUnavailable if number in (errno.EADDRINUSE, errno.EADDRNOTAVAIL) else ConfigError


class Address(NamedTuple):
    """A host name or IP address (IPv6 without brackets) and a TCP port (0 for any free port)."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def endpoint(self) -> str:
        """The ZeroMQ endpoint."""
        return f"tcp://{self}"


def parse_address(text: str, what: str = "address") -> Address:
    """Parse ``"host:port"`` or ``"[v6]:port"``. Raise ConfigError if it is malformed."""
    host, colon, port = text.removeprefix("tcp://").rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65_535:
        raise ConfigError(f"{what} {text!r} is not HOST:PORT", hint="for example 127.0.0.1:7700")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ConfigError(f"{what} {text!r}: an IPv6 host needs brackets", hint="[::1]:7700")
    if not host:
        raise ConfigError(f"{what} {text!r} has no host", hint="for example 127.0.0.1:7700")
    return Address(host, int(port))


def parse_coordinator(text: str, what: str = "address") -> Address:
    """Parse the address of a coordinator, whose port is ``DEFAULT_PORT`` unless it is given."""
    return parse_address(add_default_port(text), what)


def parse_addresses(text: str, what: str = "address") -> tuple[Address, ...]:
    """Parse one address of a coordinator, or several separated by commas or white space."""
    return tuple(parse_coordinator(part, what) for part in split_list(text))


class Advertised(NamedTuple):
    """How others reach a process: its host, if not the bound one, and any ports that are mapped."""

    host: str | None = None
    ports: tuple[tuple[int, int], ...] = ()  # each inner port with its outer one

    def translate(self, bound: Address) -> Address:
        """Return the address at which others reach a bound one."""
        return Address(self.host or bound.host, dict(self.ports).get(bound.port, bound.port))

    def find_inner_port(self, port: int) -> int | None:
        """Return the port to which an outer one leads, or None if it is not among the mapped."""
        if not self.ports:
            return port
        return next((inner for inner, outer in self.ports if outer == port), None)


def parse_advertised(text: str | None, port_range: str | None) -> Advertised:
    """Parse the setting ``advertise``: HOST, HOST:FIRST, or HOST with a list of ports and ranges.

    The ports are those that are mapped to ``port_range``, in order. An IPv6 address has ports only
    after brackets. Raise ConfigError if the text is malformed, or its ports do not fit the range.
    """
    if not text or _literal(text) is not None:
        return Advertised(text)
    match = _ADVERTISED.fullmatch(",".join(split_list(text)))
    if match is None:
        raise ConfigError(
            f"--advertise {text} is not HOST, HOST:FIRST-LAST, HOST:FIRST or HOST:PORT,PORT,...",
            hint="for example gateway:17710-17725, gateway:41877,41052 or [fd00::1]:17710-17725",
        )
    host = match["host"].strip("[]")
    if match["ports"] is None:
        return Advertised(host)
    if port_range is None:
        raise ConfigError(
            f"--advertise {text} names mapped ports, but not the ports that they lead to",
            hint="add them as --port-range FIRST-LAST; each process needs two",
        )
    own = port_numbers(port_range)
    ends = [entry.split("-") for entry in match["ports"].split(",")]
    spans = [range(int(each[0]), int(each[-1]) + 1) for each in ends]
    first = spans[0].start
    if match["ports"].isdigit():
        spans = [range(first, first + len(own))]
    for span in spans:
        if span.start < 1 or span.stop > 65_536:
            raise ConfigError(
                f"--advertise {text} maps --port-range {port_range} to ports "
                f"{span.start}-{span.stop - 1}",
                hint="ports are numbered from 1 to 65535",
            )
    if sum(map(len, spans)) != len(own) or not all(spans):
        raise ConfigError(
            f"--advertise {text} does not name {len(own)} ports, as --port-range {port_range} does",
            hint=f"map each port of the range to one port, such as {first}-{first + len(own) - 1}",
        )
    outer = [port for span in spans for port in span]
    if len(set(outer)) < len(outer):
        raise ConfigError(
            f"--advertise {text} names a port twice",
            hint=f"list the outer port of each port of --port-range {port_range}, in order",
        )
    return Advertised(host, tuple(zip(own, outer, strict=True)))


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback IP address or "localhost"."""
    literal = _literal(host)
    return host == "localhost" if literal is None else literal.is_loopback


def check_bind_address(host: str, literal: str, *, safe: bool) -> None:
    """Raise ConfigError if listening on ``host``, which resolves to ``literal``, is not allowed.

    Wildcard addresses never are. Non-loopback addresses require ``safe``: connections are
    authenticated, or the user chose ``insecure``.
    """
    what = host if host == literal else f"{host}, which is {literal}"
    if is_unspecified(literal):
        raise ConfigError(
            f"refusing to listen on all interfaces ({what})", hint="bind one address: --bind HOST"
        )
    if not safe and not is_loopback(literal):
        raise ConfigError(
            f"refusing to listen on {what} without authentication",
            hint="make keys with gradsum keygen DIR and add --keys DIR; or bind 127.0.0.1; or add "
            "--insecure if every machine on that network is trusted",
        )


def is_unspecified(host: str) -> bool:
    """Return whether a numeric address means all interfaces, which other hosts cannot connect
    to."""
    literal = _literal(host)
    return literal is not None and literal.is_unspecified


def _literal(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address, unwrapping IPv4-mapped IPv6. Return None for a host name."""
    try:
        found = ipaddress.ip_address(host)
    except ValueError:
        return None
    mapped = found.ipv4_mapped if isinstance(found, ipaddress.IPv6Address) else None
    return mapped or found
