"""Parsing of HOST:PORT addresses, with brackets for IPv6. Names are not resolved here."""

from __future__ import annotations

import errno
import ipaddress
from typing import NamedTuple

from gradsum.errors import ConfigError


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


def parse_addresses(text: str, what: str = "address") -> tuple[Address, ...]:
    """Parse one address, or several separated by commas."""
    return tuple(parse_address(part.strip(), what) for part in text.split(","))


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
