"""ZeroMQ sockets: the only functions that create them, with every limit set.

- Only loopback addresses are bound, unless there are keys or ``insecure`` was chosen. A private key
  is not enough. With any key, control connections use CURVE, and both sides know each other's key.
  Data connections are admitted by tickets (acceptor.py).
- Every socket has MAXMSGSIZE. A handshake has 5 s where a failed one is repeated.
- A ROUTER reports messages that it cannot deliver (MANDATORY) and generates routing ids.
- Linger is 0 unless the caller closes with another value (F6).
- High-water marks count complete messages and are only a backstop: byte credit bounds the queues
  (F1).
- ROUTERs detect dead peers by TCP keepalive, not by ZeroMQ's heartbeat: libzmq 4.3.5 fails an
  assertion, which ends the process, when a heartbeat is due on a connection that has closed behind
  a full queue.
"""

from __future__ import annotations

import errno
import logging
import os
import socket as bsd
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import zmq
import zmq.utils.garbage  # early, so that its atexit handler runs last: zero-copy sends need it

from gradsum.errors import ConfigError, ProtocolError, Unreachable
from gradsum.proto.address import (
    Address,
    AddressUnavailable,
    bind_error_class,
    check_bind_address,
    is_loopback,
)
from gradsum.proto.limits import MAX_CONTROL, MAX_HEADER, MAX_IN_FLIGHT, MAX_SLICE
from gradsum.proto.transport.keys import Keys
from gradsum.system.machine_limits import cores
from gradsum.system.native_sockets import MAX_IDLE, MAX_PROBES, pace_probes

if TYPE_CHECKING:
    from gradsum.proto.transport.authenticator import Authenticator

_LOG = logging.getLogger("gradsum")

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]

CONTROL_LIMIT: Final = MAX_CONTROL  # bytes of a message on control connections
DATA_LIMIT: Final = MAX_SLICE + MAX_HEADER  # bytes of a message on data connections
_HWM: Final = 3 * MAX_IN_FLIGHT  # ZeroMQ learns of free room in steps of half this mark, and late
_CONTROL_HWM: Final = 10_000  # messages queued per control connection
_SEND_BUFFER: Final = 256 << 10
"""Bytes of the kernel's send buffer on loopback. Larger ones do not fit the CPU caches and take
twice the time.

On a link the kernel chooses the size: the buffer holds what is not acknowledged, so a fixed one
would limit a connection to one buffer per round trip. A high-priority slice does not wait longer
for that, since the bytes in flight are bounded before they reach a socket.
"""

_COPY_THRESHOLD: Final = 128 << 10
"""Payloads up to this size in bytes are copied into ZeroMQ.

Zero-copy costs more for them, since it wakes a Python thread to release each buffer.
"""

NOW: Final = int(zmq.NOBLOCK)
MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
"""Send flags as plain integers, since combining zmq's enums takes as long as a send."""

_HANDSHAKE_TIMEOUT: Final = 5.0
_LONGEST_OUTAGE: Final = 86_400.0  # seconds

FIRST_MS: Final = 1_000  # ms for the first of several addresses to accept the connection


def new_context(io_threads: int | None = 1) -> Context:
    """Create a ZeroMQ context with the highest socket limit.

    If ``io_threads`` is None, use one per four cores, up to four.
    """
    context: Context = zmq.Context(io_threads or min(max(int(cores()) // 4, 1), 4))
    context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
    return context


def to_milliseconds(seconds: float) -> int:
    """Convert a time to milliseconds, limited to the 24 days that fit a C int."""
    return int(min(seconds * 1000, 2**31 - 1))


def _set_limits(socket: Any, max_message: int, handshake: float = _HANDSHAKE_TIMEOUT) -> None:
    socket.copy_threshold = _COPY_THRESHOLD + 1
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.MAXMSGSIZE, max_message)
    socket.setsockopt(zmq.HANDSHAKE_IVL, to_milliseconds(handshake))
    most = _CONTROL_HWM if max_message == CONTROL_LIMIT else _HWM
    socket.setsockopt(zmq.SNDHWM, most)
    socket.setsockopt(zmq.RCVHWM, most)


def _set_send_buffer(socket: Any, host: str) -> None:
    """Set the send buffer size of new connections: fixed on loopback, otherwise the kernel's
    default."""
    socket.setsockopt(zmq.SNDBUF, _SEND_BUFFER if is_loopback(host) else -1)


def _enable_heartbeat(socket: Any, heartbeat: float) -> None:
    """Enable ZeroMQ heartbeats, which drop a dead peer after 20 intervals."""
    if heartbeat > 0:
        socket.setsockopt(zmq.HEARTBEAT_IVL, to_milliseconds(heartbeat))
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, to_milliseconds(heartbeat * 20))


def enable_keepalive(socket: Any, heartbeat: float) -> None:
    """Enable TCP keepalive, which drops a dead peer after 20 heartbeat intervals.

    Its probes also renew the NAT mappings of idle connections, which carry nothing else.
    """
    if heartbeat > 0:
        interval = max(1, round(min(heartbeat, MAX_IDLE)))  # beyond it, libzmq drops connections
        socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
        socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, interval)
        socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, interval)
        socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, MAX_PROBES)
        socket.setsockopt(zmq.TCP_MAXRT, to_milliseconds(heartbeat * 20))


def outlast_outages(socket: Any) -> None:
    """Keep later connections open while their peer is silent. The caller has the deadline."""
    socket.setsockopt(zmq.TCP_MAXRT, to_milliseconds(_LONGEST_OUTAGE))


def read_descriptor(frame: zmq.Frame) -> int:
    """Return the connection on which a frame arrived, or raise ProtocolError."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        raise ProtocolError("a peer uses an old ZMTP version, which is not supported") from None


def resolve(host: str) -> str:
    """Resolve a host name to one IP address, preferring IPv4, since servers bind a single address.

    Raise Unreachable on failure.
    """
    try:
        found = bsd.getaddrinfo(host, None, type=bsd.SOCK_STREAM)
    except (OSError, UnicodeError) as error:  # UnicodeError: not a valid host name
        why = getattr(error, "strerror", None) or error
        raise Unreachable(
            f"host {host!r} cannot be resolved: {why}", peer=host, hint="check the address"
        ) from None
    found.sort(key=lambda entry: entry[0] != bsd.AF_INET)
    return str(found[0][4][0])


def bind_router(
    context: Context,
    host: str,
    port: int,
    *,
    max_message: int,
    insecure: bool = False,
    heartbeat: float = 0.5,
    authenticator: Authenticator | None = None,
    tickets: bool = False,
    handshake_timeout: float = _HANDSHAKE_TIMEOUT,
    outlasts_outages: bool = False,
    unbounded: bool = False,
) -> tuple[Socket, Address]:
    """Bind a ROUTER socket and return it with its address. Port 0 selects a free port.

    ``authenticator`` admits connections by key; with ``tickets``, the context's TicketGate does.
    If ``unbounded``, the send queues have no limit.

    Raises:
        AddressUnavailable: The port is in use, or the host is not an address of this machine.
        ConfigError: The host is a wildcard, or it is not loopback and neither an authenticator nor
            ``insecure`` is given.
    """
    try:
        literal = "0.0.0.0" if host == "*" else resolve(host)
    except Unreachable as error:
        raise AddressUnavailable(f"cannot listen: {error.message}", hint=error.hint) from None
    check_bind_address(host, literal, safe=insecure or protects_network(authenticator))
    socket = context.socket(zmq.ROUTER)
    try:
        socket.setsockopt(zmq.IPV6, int(":" in literal))
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        _set_limits(socket, max_message, handshake_timeout)
        if unbounded:
            socket.setsockopt(zmq.SNDHWM, 0)
        _set_send_buffer(socket, literal)
        enable_keepalive(socket, heartbeat)
        if outlasts_outages:
            outlast_outages(socket)
        if tickets:
            socket.setsockopt(zmq.PLAIN_SERVER, 1)
            socket.setsockopt(zmq.ZAP_DOMAIN, b"data")
            socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        elif authenticator is not None:
            require_keys(socket, authenticator.keys)
        socket.bind(Address(literal, port).endpoint)
        bound = socket.getsockopt(zmq.LAST_ENDPOINT)
    except zmq.ZMQError as error:
        socket.close(0)
        raise _explain_bind_error(Address(host, port), error) from None
    if not tickets and is_loopback(literal) and not is_loopback(host):  # once for each server
        _LOG.warning(
            "%s resolves to the loopback address %s, which other machines cannot reach; pass "
            "this machine's network address to --bind, or correct /etc/hosts",
            host,
            literal,
        )
    address = Address(literal, int(bytes(bound).rstrip(b"\0").rpartition(b":")[2]))
    pace_probes(address.host, address.port)
    return socket, address


def protects_network(authenticator: Authenticator | None) -> bool:
    """Return whether a socket has keys that let it listen on other addresses than loopback."""
    return authenticator is not None and not authenticator.keys.is_private


def require_keys(router: Socket, keys: Keys) -> None:
    """Admit only by key at the addresses that a ROUTER binds from now on."""
    router.setsockopt(zmq.CURVE_SERVER, 1)
    router.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
    router.setsockopt(zmq.ZAP_DOMAIN, keys.role.encode())
    router.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


def present_keys(dealer: Socket, keys: Keys, to: str) -> None:
    """Use keys for a DEALER's later connections, whose peer must have the key of role ``to``."""
    dealer.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
    dealer.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
    dealer.setsockopt(zmq.CURVE_SERVERKEY, keys.pinned(to))


def bind_also(router: Socket, address: Address, *, safe: bool) -> None:
    """Let a socket of ``bind_router`` listen on a further numeric address, by the same rules."""
    check_bind_address(address.host, address.host, safe=safe)
    try:
        router.setsockopt(zmq.IPV6, int(":" in address.host))
        router.bind(address.endpoint)
    except zmq.ZMQError as error:
        raise _explain_bind_error(address, error) from None
    pace_probes(address.host, address.port)


def _explain_bind_error(address: Address, error: zmq.ZMQError) -> Exception:
    return bind_error_class(error.errno)(
        f"cannot listen on {address}: {os.strerror(error.errno or 0)}",
        hint="the port is in use, or the address does not belong to this machine",
    )


def new_dealer(
    context: Context,
    *,
    max_message: int,
    heartbeat: float = 0.5,
    keys: Keys | None = None,
    to: str = "coordinator",
    several: bool = False,
    name: bytes = b"",
) -> Socket:
    """Create an unconnected DEALER socket. Sending fails until it is connected.

    With ``several`` addresses, messages go to whichever is connected, and are dropped while none
    is. With ``keys``, the peer must have the pinned key of role ``to``. ``name`` is the routing ID;
    by default the ROUTER generates one per connection.
    """
    try:
        socket = context.socket(zmq.DEALER)
    except zmq.ZMQError as error:
        if error.errno != errno.EMFILE:
            raise
        raise ConfigError(
            "cannot open a connection: too many open files",
            hint="raise ulimit -n, or lower the setting connections: each one needs two files",
        ) from None
    if name:
        socket.setsockopt(zmq.ROUTING_ID, name)
    _set_limits(socket, max_message)
    _enable_heartbeat(socket, heartbeat)
    if keys is not None:
        present_keys(socket, keys, to)
    socket.setsockopt(zmq.RECONNECT_IVL, 100)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1_000)
    socket.setsockopt(zmq.IMMEDIATE, int(several))
    return socket


def connect(socket: Socket, place: Address) -> None:
    """Connect to a numeric address. Returns at once; ZeroMQ connects, and reconnects, by itself."""
    socket.setsockopt(zmq.IPV6, int(":" in place.host))  # applies to this connection
    _set_send_buffer(socket, place.host)
    socket.connect(place.endpoint)


def connect_dealer(
    context: Context,
    *addresses: Address,
    max_message: int,
    heartbeat: float = 0.5,
    keys: Keys | None = None,
    to: str = "coordinator",
    prepare: Callable[[Socket], object] = lambda socket: None,
) -> Socket:
    """Connect a short-lived DEALER socket, resolving host names once. Raise Unreachable if that
    fails.

    With several addresses, wait up to a second for one of them to connect. ``prepare`` is called
    with the socket before it connects.
    """
    places = [Address(resolve(address.host), address.port) for address in addresses]
    socket = new_dealer(
        context,
        max_message=max_message,
        heartbeat=heartbeat,
        keys=keys,
        to=to,
        several=len(places) > 1,
    )
    prepare(socket)
    for place in places:
        connect(socket, place)
    if len(places) > 1:
        socket.poll(FIRST_MS, zmq.POLLOUT)
    return socket
