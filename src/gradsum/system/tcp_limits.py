"""The kernel's limits on TCP connections, as far as they matter over long distances."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final, NamedTuple

from gradsum.system.procfs import read_numbers

SYSCTLS: Final = Path("/proc/sys/net/ipv4")
TCP: Final = "tcp"  # the key of a member's limits in its heartbeats


class TcpLimits(NamedTuple):
    """The TCP settings of one machine.

    Attributes:
        send: The maximum of ``net.ipv4.tcp_wmem``, in bytes per connection.
        receive: The maximum of ``net.ipv4.tcp_rmem``, in bytes per connection.
        restarts: Whether ``net.ipv4.tcp_slow_start_after_idle`` is set.
    """

    send: int
    receive: int
    restarts: bool


def read_limits(folder: Path | None = None) -> TcpLimits | None:
    """Return this machine's TCP limits, or None if the kernel does not show them."""
    names = ("tcp_wmem", "tcp_rmem", "tcp_slow_start_after_idle")
    send, receive, restarts = (sum(read_numbers(f"{folder or SYSCTLS}/{n}")[-1:]) for n in names)
    return parse_limits((send, receive, restarts > 0))


def parse_limits(value: Any) -> TcpLimits | None:
    """Return the limits that another process has reported, or None if they are unusable."""
    match value:
        case (int(send), int(receive), bool(restarts)) if send > 0 and receive > 0:
            return TcpLimits(send, receive, restarts)
    return None


def describe_limits() -> dict[str, Any]:
    """Return this machine's TCP limits for a heartbeat."""
    limits = read_limits()
    return {} if limits is None else {TCP: tuple(limits)}
