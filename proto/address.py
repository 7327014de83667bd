"""Network addresses: HOST:PORT texts, with brackets for IPv6. Names are not resolved here."""

from __future__ import annotations

import ipaddress
from typing import NamedTuple

from gradsum.errors import ConfigError


class Address(NamedTuple):
    """A host name or number (IPv6 without brackets) and a TCP port (0: any free one)."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def endpoint(self) -> str:
        """The ZeroMQ endpoint."""
        return f"tcp://{self}"


def parse_address(text: str, what: str = "address") -> Address:
    """Parse ``"host:port"`` or ``"[v6]:port"``; ConfigError says what is wrong."""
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
    """Whether a numeric address or "localhost" is on this machine."""
    literal = _literal(host)
    return host == "localhost" if literal is None else literal.is_loopback


def check_bind_address(host: str, literal: str, *, safe: bool) -> None:
    """ConfigError unless a process may listen on ``host``, whose numeric address is ``literal``.

    safe: connections are authenticated, or the user has chosen ``insecure``.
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
    """Whether a numeric address means all interfaces, which other hosts cannot connect to."""
    literal = _literal(host)
    return literal is not None and literal.is_unspecified


def _literal(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The parsed address, IPv4 also if it is written as IPv6; None for a name."""
    try:
        found = ipaddress.ip_address(host)
    except ValueError:
        return None
    mapped = found.ipv4_mapped if isinstance(found, ipaddress.IPv6Address) else None
    return mapped or found
