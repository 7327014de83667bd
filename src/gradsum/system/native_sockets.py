"""The TCP sockets of Gloo, NCCL, torch's store and ZeroMQ, which those libraries do not expose.

They are found among this process's open files. Unlike those of Python and ZeroMQ, the sockets of
Gloo and NCCL are inheritable. The store's are known by its port, and NCCL's by their peers.

A firewall or NAT forgets a connection that is idle for minutes. TCP keepalive at one end prevents
that, and the library notices nothing of it. Accepted connections inherit it from their listener.

Linux counts unanswered probes against the 15 attempts (``tcp_retries2``) of a later send that
cannot leave the machine, whatever TCP_USER_TIMEOUT says. A long TCP_KEEPINTVL is no remedy, since
it also follows an answered probe. So a thread postpones probes during an outage.

It sends none while there is no route, and ever fewer while packets vanish (``_RETRY_TIMES``). The
15 attempts last about 15 minutes, and each probe that was lost takes two minutes off that time.
Probes cannot be postponed beyond ``MAX_IDLE``, which is nine hours of silence.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import stat
import struct
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from time import sleep, thread_time
from typing import Final, NamedTuple

from gradsum.system.procfs import read_numbers

PROBE_INTERVAL: Final = 3  # seconds
MAX_PROBES: Final = 127  # the highest TCP_KEEPCNT, which gVisor applies in spite of a user timeout
MAX_IDLE: Final = 32_767  # seconds; Linux refuses more
# Seconds of silence at which a probe is repeated: just before the usual timeouts of firewalls.
_RETRY_TIMES: Final = (6, 12, 27, 57, 117, 237, 597, 1_797, 3_597, 10_797)
_CHECK_INTERVAL: Final = 1.0  # seconds
_MAX_LOAD: Final = 0.01  # of a core; thousands of sockets are checked less often
# Unanswered probes close a connection after these seconds. An outage must not do that early.
_ACCEPTED_OUTAGE: Final = 86_400
_CLIENT_OUTAGE: Final = 3_600  # it is the only deadline of some calls of the store
_USUAL_PORTS: Final = (32_768, 60_999)  # the default of ip_local_port_range
_SYN_SENT: Final = b"\x02"
_ESTABLISHED: Final = 1
_LISTEN: Final = 10
_TCP_INFO: Final = struct.Struct("=B2xB48xII")  # state, probes, last_data_recv, last_ack_recv
_SO_PEERNAME: Final = 28  # unlike getpeername(), it also works while a socket connects
_ADDRESS_BYTES: Final[dict[int, int]] = {socket.AF_INET: 16, socket.AF_INET6: 28}
# With this type Python leaves the blocking mode alone, even after setdefaulttimeout().
_UNCHANGED: Final = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)

Endpoint = tuple[str, int]


def keep_gloo_alive() -> None:
    """Keep the connections alive that this process's Gloo backends have accepted or will accept."""
    listeners = set()
    for each, is_native in _list_sockets():
        with suppress(OSError):
            if not is_native or not each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                continue
            address = each.getsockname()
            is_done = each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if not is_done and not ipaddress.ip_address(address[0]).is_unspecified:
                _enable_keepalive(each, _ACCEPTED_OUTAGE)
                listeners.add(address)
    for each, _ in _list_sockets() if listeners else ():
        with suppress(OSError):
            if each.getsockname() in listeners:
                _enable_keepalive(each, _ACCEPTED_OUTAGE)


def keep_nccl_alive(machines: Mapping[str, range]) -> None:
    """Keep the present connections alive that native libraries have with some machines.

    NCCL connects at a first call, and then closes its listener, so this must be repeated. It lets
    the kernel choose all ports, which tells its connections from those of a database or another
    service on the same machines. Sockets that have keepalive stay as they are.

    Args:
        machines: The ephemeral ports of each IP address.
    """
    listeners = []
    candidates = []
    for each, status in _list_statuses():
        with suppress(OSError):
            if status.state == _LISTEN:
                listeners.append(each)
            elif not each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
                host, port = peer = _read_peer(each)
                is_member = port in machines.get(host.removeprefix("::ffff:"), ())
                if is_member and os.get_inheritable(each.fileno()):
                    candidates.append((each, peer))
    if not candidates:
        return
    served = _list_fixed_ports(listeners)
    for each, peer in candidates:
        # The owner may close a socket at any time, and its number may then name another one. So
        # the checks are repeated on a duplicate, which stays the same socket while it is changed.
        with suppress(OSError):
            if _read_port(each) in served:
                continue
            with _duplicate_socket(each.fileno()) as duplicate:
                is_same = duplicate.family == each.family and _read_peer(duplicate) == peer
                is_done = duplicate.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                if is_same and not is_done and os.get_inheritable(each.fileno()):
                    _enable_keepalive(duplicate, _ACCEPTED_OUTAGE)


def read_ephemeral_ports() -> range:
    """Return the ports from which this machine's kernel chooses."""
    lowest, highest = read_numbers("/proc/sys/net/ipv4/ip_local_port_range") or _USUAL_PORTS
    return range(lowest, highest + 1)


def keep_store_clients_alive(port: int | None) -> None:
    """Keep this process's connections to the store at this port alive."""
    for each, _ in _list_sockets():
        with suppress(OSError):
            if each.getpeername()[1] == port:
                _enable_keepalive(each, _CLIENT_OUTAGE)


def keep_store_alive(port: int) -> None:
    """Keep all present and later connections of a store alive, if this process hosts it."""
    for each, _ in _list_sockets():
        with suppress(OSError):
            if each.getsockname()[1] == port:
                _enable_keepalive(each, _ACCEPTED_OUTAGE)


def pace_probes(host: str, port: int) -> None:
    """Postpone probes during outages, on the connections of this local address with MAX_PROBES."""
    if not ipaddress.ip_address(host.removeprefix("::ffff:")).is_loopback:
        _PACER.add(port)


def list_unanswered() -> set[Endpoint]:
    """Return the addresses to which native libraries are trying to connect."""
    found = set()
    for each, is_native in _list_sockets():
        with suppress(OSError):
            if is_native and each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _SYN_SENT:
                found.add(_read_peer(each))
    return found


def decode_address(raw: bytes) -> Endpoint:
    """Return the host and port of a ``struct sockaddr``. Raise ValueError unless it is for IP."""
    family, port = int.from_bytes(raw[:2], sys.byteorder), int.from_bytes(raw[2:4], "big")
    return socket.inet_ntop(family, raw[4:8] if family == socket.AF_INET else raw[8:24]), port


def _enable_keepalive(connection: socket.socket, outage: int) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * outage)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_INTERVAL)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, MAX_PROBES)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    pace_probes(*connection.getsockname()[:2])


class _Status(NamedTuple):
    state: int
    probes: int  # that are unanswered
    silence: float  # seconds
    data_silence: float  # seconds without new data


class _Borrowed(socket.SocketType):
    """A TCP socket that other code owns and closes."""

    def __del__(self) -> None:
        self.detach()

    def read_option(self, option: int) -> int:
        return self.getsockopt(socket.IPPROTO_TCP, option)


class _Pacer:
    """A thread that times the probes of silent connections. It ends with their last socket."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._ports: set[int] = set()  # empty unless the thread runs
        self._probed: dict[int, _Status] = {}  # just after the latest probe, by descriptor

    def add(self, port: int) -> None:
        with self._lock, suppress(RuntimeError):  # without a thread, probes keep their interval
            if not self._ports:
                threading.Thread(target=self._run, name="gradsum-probes", daemon=True).start()
            self._ports.add(port)

    def _run(self) -> None:
        started = thread_time()
        while True:
            pause = min((thread_time() - started) / _MAX_LOAD, PROBE_INTERVAL)
            sleep(max(pause, _CHECK_INTERVAL))
            started = thread_time()
            with self._lock, suppress(OSError):
                if not self._check():
                    self._ports.clear()
                    return

    def _check(self) -> bool:
        """Time the next probes, and return whether any socket of the ports is still open."""
        is_needed, hosts = False, None
        earlier, self._probed = self._probed, {}
        for each, status in _list_statuses():
            with suppress(OSError):
                if status.state != _LISTEN and each.read_option(socket.TCP_KEEPCNT) != MAX_PROBES:
                    continue
                idle = each.read_option(socket.TCP_KEEPIDLE)
                due = each.read_option(socket.TCP_KEEPINTVL)
                is_healthy = status.state == _LISTEN or (not status.probes and idle == due)
                if (is_healthy and is_needed) or each.getsockname()[1] not in self._ports:
                    continue
                is_needed = True
                if is_healthy:
                    continue
                if status.probes:
                    probed = earlier.get(each.fileno(), status)
                    if probed.probes != status.probes:
                        probed = status
                    self._probed[each.fileno()] = probed
                    hosts = hosts or _measure_silences()
                    host_silence = hosts.get(_read_host(each), status.silence)
                    if host_silence >= status.silence - probed.silence:  # not heard since the probe
                        due = _choose_retry_time(each, probed.silence)
                if due != idle or status.silence < due:  # else each call would send a probe
                    # A timer is late by up to an eighth of its length. Only a change restarts it.
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, MAX_IDLE)
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, due)
        return is_needed


_PACER: Final = _Pacer()


def _list_fixed_ports(listeners: list[_Borrowed]) -> set[int]:
    """Return the ports of those listeners that the kernel has not chosen."""
    ephemeral = read_ephemeral_ports()
    ports = set()
    for each in listeners:
        with suppress(OSError):
            ports.add(_read_port(each))
    return {port for port in ports if port not in ephemeral}


def _read_port(connection: _Borrowed) -> int:
    """Return the local port, or 0 if the descriptor now names a socket of another family."""
    address = connection.getsockname()
    return int(address[1]) if isinstance(address, tuple) else 0


def _choose_retry_time(connection: _Borrowed, probed: float) -> int:
    """Return the seconds of silence at which to repeat a probe that was sent at ``probed``."""
    interval = connection.read_option(socket.TCP_KEEPINTVL)
    # Two probes precede the deadline, which Linux checks only when a probe is due.
    latest = connection.read_option(socket.TCP_USER_TIMEOUT) // 1000 - 2 * interval
    times = [each for each in _RETRY_TIMES if each > probed] if _has_route(connection) else []
    return max(interval, min(latest, MAX_IDLE, *times))


def _has_route(connection: _Borrowed) -> bool:
    """Return whether this machine has a route to the peer. Nothing is sent."""
    host, _, *scope = connection.getsockname()
    with socket.socket(connection.family, socket.SOCK_DGRAM) as lookup, suppress(OSError):
        lookup.bind((host, 0, *scope))
        lookup.connect(connection.getpeername())
        return True
    return False


def _measure_silences() -> dict[str, float]:
    """Return the seconds since each host has sent new data to this process.

    Other packets prove nothing: retransmissions also arrive if only one direction works.
    """
    hosts: dict[str, float] = {}
    for each, status in _list_statuses():
        with suppress(OSError):
            host = _read_host(each)
            hosts[host] = min(status.data_silence, hosts.get(host, status.data_silence))
    return hosts


def _read_host(connection: _Borrowed) -> str:
    return _read_peer(connection)[0].removeprefix("::ffff:")


def _read_peer(connection: socket.SocketType) -> Endpoint:
    size = _ADDRESS_BYTES[connection.family]
    return decode_address(connection.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, size))


def _list_statuses() -> Iterator[tuple[_Borrowed, _Status]]:
    """Yield the TCP sockets that listen or are connected.

    Unlike ``_list_sockets``, it does not release the GIL for each, which takes 5 ms to get back.
    """
    words = Path("/proc/self/status").read_bytes().partition(b"FDSize:")[2].split()
    for descriptor in range(int(words[0]) if words else 0):
        try:
            each = _Borrowed(type=_UNCHANGED, fileno=descriptor)
            raw = each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            state, probes, data, ack = _TCP_INFO.unpack(raw)
        except OSError, struct.error:
            continue
        if state in (_ESTABLISHED, _LISTEN) and each.family in _ADDRESS_BYTES:
            yield each, _Status(state, probes, min(data, ack) / 1000, data / 1000)


def _list_sockets() -> Iterator[tuple[socket.socket, bool]]:
    """Yield a short-lived duplicate of each IP socket, and whether the original is inheritable."""
    try:
        descriptors = list(map(int, os.listdir("/proc/self/fd")))
    except OSError:
        return
    for descriptor in descriptors:
        with suppress(OSError):  # it has been closed meanwhile
            # Closing the duplicate of a file would release the locks on it.
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with _duplicate_socket(descriptor) as duplicate:
                    if duplicate.family in _ADDRESS_BYTES:
                        yield duplicate, os.get_inheritable(descriptor)


def _duplicate_socket(descriptor: int) -> socket.socket:
    duplicate = os.dup(descriptor)
    try:
        return socket.socket(type=_UNCHANGED, fileno=duplicate)
    except OSError:
        os.close(duplicate)
        raise
