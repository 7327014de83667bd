"""Tells from a socket's handshakes whether the coordinator refuses this process's keys.

A wrong pinned key shows only as a closed connection, as does a coordinator that is restarting. So
that counts as a refusal only if it repeats while the coordinator greets new connections.
"""

from __future__ import annotations

import contextlib
import sys
import time
import uuid
from collections import Counter
from collections.abc import Iterable
from socket import create_connection
from typing import Final

import zmq

from gradsum.proto.address import Address, is_loopback, parse_address
from gradsum.proto.transport.keys import Keys, find_private_keys
from gradsum.proto.transport.sockets import Socket

_OUTCOMES: Final = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
)
_SIGNATURE: Final = b"\xff" + bytes(8) + b"\x7f\x03"  # a ZMTP 3 greeting up to its major version
_MECHANISM: Final = slice(12, 32)  # in a greeting
_GREETING_TIMEOUT: Final = 1.0
_CLOSES: Final = 3  # closed handshakes that prove a wrong key
_PRIVATE: Final = (
    "The service of a launcher without keys admits only the same user, at the address on which it "
    "listens; to share it, give that launcher --keys or --insecure"
)


class KeyCheck:
    """Monitors the handshakes of one socket. Call ``update`` periodically until ``close``.

    Attributes:
        refusals: Cause and remedy, for each endpoint that refuses the keys.
        is_accepted: Whether the latest handshake succeeded; None before the first one.
    """

    def __init__(self, keys: Keys | None, role: str) -> None:
        self.refusals: dict[str, tuple[str, str]] = {}
        self.is_accepted: bool | None = None
        self.monitors: dict[Socket, Socket] = {}  # by watched socket
        self._keys, self._role = keys, role
        self._closes: Counter[str] = Counter()

    @property
    def refusal(self) -> tuple[str, str] | None:
        """The cause and remedy of a refusal, if there is one."""
        return next(iter(self.refusals.values()), None)

    def watch(self, socket: Socket) -> None:
        """Start monitoring a socket that has not connected yet."""
        name = f"inproc://key-check-{uuid.uuid4().hex}"
        monitor = socket.get_monitor_socket(sum(_OUTCOMES), name)
        # A full queue would block ZeroMQ's thread, and a busy process may not read for minutes.
        monitor.setsockopt(zmq.RCVHWM, 0)
        self.monitors[socket] = monitor

    def update(self, *, probe: bool = True) -> None:
        """Read the outcomes of new handshakes, and disconnect from the endpoints that refused.

        Call this before reconnecting, since an old refusal would end the new connection. With
        ``probe``, connect to a peer that has closed a handshake to find out why, which may block.
        """
        closed: Counter[str] = Counter()
        for socket, monitor in self.monitors.items():
            refused: set[str] = set()  # at their latest handshake
            while int(monitor.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
                head, where = monitor.recv_multipart()
                event, endpoint = int.from_bytes(head[:2], sys.byteorder), where.decode()
                refused.discard(endpoint)
                self.is_accepted = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
                if self.is_accepted:
                    self.refusals.pop(endpoint, None)
                    del closed[endpoint], self._closes[endpoint]
                elif event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
                    closed[endpoint] += 1
                else:
                    self.refusals[endpoint] = self.explain_failure(event, endpoint)
                    refused.add(endpoint)
            for endpoint in refused:
                _drop_refused(socket, endpoint)
        for endpoint in closed.keys() - self.refusals.keys() if probe else ():
            self._probe(endpoint, closed[endpoint])

    def _probe(self, endpoint: str, closes: int) -> None:
        mechanism, keys = _read_mechanism(endpoint), self._keys
        if mechanism == (b"CURVE" if keys is None else b"NULL"):
            event = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
            self.refusals[endpoint] = self.explain_failure(event, endpoint)
        elif mechanism == b"CURVE":
            self._closes[endpoint] += min(closes, _CLOSES - 1)  # one must follow a greeting
            if self._closes[endpoint] >= _CLOSES:
                event = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
                self.refusals[endpoint] = self.explain_failure(event, endpoint)
        else:
            del self._closes[endpoint]

    def renew_keys(self, places: Iterable[Address]) -> Keys | None:
        """After a failed handshake, return the coordinator's private key if that is a new one.

        The coordinator may have started after this process. The caller must connect again.
        """
        if self.is_accepted is not False:
            return None
        if keys := find_private_keys(places, self._role, self._keys):
            self._keys, self.is_accepted = keys, None
            self.refusals.clear()
            self._closes.clear()
        return keys

    def explain_failure(self, event: int, endpoint: str = "") -> tuple[str, str]:
        """Return the cause and remedy of a handshake that has failed with this monitor event."""
        keys, is_other_mechanism = self._keys, event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
        if keys is None:
            cause = (
                "requires keys"
                if is_other_mechanism
                else "closes the connection, as if it has keys"
            )
            hint = (
                f"add --keys DIR, or set GRADSUM_KEYS; the directory needs {self._role}.secret and "
                "allowed/coordinator.public from the service's gradsum keygen"
            )
            if endpoint and is_loopback(parse_address(endpoint).host):
                hint += f". {_PRIVATE}"
            return f"it {cause}, and this command has none", hint
        if keys.is_private:
            return "it is not a private service of this user", (
                "check that no other service has taken that port; to use a separate coordinator, "
                "start this command again, with that one's --keys or with --insecure"
            )
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            return f"it does not accept the key {keys.folder / f'{keys.role}.secret'}", (
                f"use the service's own {keys.role}.secret, or add this one's public key to the "
                f"coordinator's keys as allowed/{keys.role}-NAME.public"
            )
        if is_other_mechanism:
            return "it runs without keys", "leave out --keys, and unset GRADSUM_KEYS"
        return f"it does not prove the key {keys.folder / 'allowed/coordinator.public'}", (
            f"check the address, and that allowed/coordinator.public and {keys.role}.secret are "
            "from this service's gradsum keygen; for a launcher without keys, leave out --keys"
        )

    def close(self) -> None:
        """Stop monitoring, since an event without a reader would block the I/O thread."""
        while self.monitors:
            socket, monitor = self.monitors.popitem()
            socket.disable_monitor()
            monitor.close(0)


def _drop_refused(socket: Socket, endpoint: str) -> None:
    """Disconnect from an endpoint that has refused the socket, so that the socket is not writable.

    ZeroMQ never retries such a connection, and normally removes its queue. But if the refusal
    arrives before ``connect`` has returned, libzmq 4.3.5 keeps the queue. The socket then accepts
    messages forever, and its owner sees no reason to reconnect.

    A socket with several addresses has no queue before the handshake, and is left alone: there,
    disconnecting from a refused endpoint can close a later connection to another one.
    """
    if socket.getsockopt(zmq.IMMEDIATE):
        return
    with contextlib.suppress(zmq.ZMQError):  # it is already disconnected
        socket.disconnect(endpoint)


def _read_mechanism(endpoint: str) -> bytes:
    """Return the security mechanism in a peer's greeting, or b"" if it sends none.

    A peer that rejects our mechanism may close the connection before it has named its own, and
    ZeroMQ then reports the same as for a wrong key. So this greeting stops before the mechanism.
    """
    with (
        contextlib.suppress(OSError),
        create_connection(parse_address(endpoint), _GREETING_TIMEOUT) as connection,
    ):
        deadline, greeting = time.monotonic() + _GREETING_TIMEOUT, b""
        connection.sendall(_SIGNATURE)
        while time.monotonic() < deadline and (more := connection.recv(64)):
            greeting += more
            if len(greeting) >= _MECHANISM.stop:
                return greeting[_MECHANISM].rstrip(b"\0")
    return b""
