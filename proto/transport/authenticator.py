"""Authenticator: accepts connections by their key, one authenticator for each ZeroMQ context.

pyzmq's authenticator answers authentication requests (ZAP) in a thread; this module decides.

- A key without a role, or with a role that may not connect here, is refused.
- Refused connections are counted, and logged at a limited rate with address and remedy.
- Every message from an accepted connection carries the ID of its key as User-Id.
- No error ends the thread. If a request cannot be answered, the connection is refused, since the
  ZAP domain is enforced.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from zmq.auth.thread import ThreadAuthenticator

from gradsum.errors import GradsumError
from gradsum.log import RateLimited
from gradsum.proto.transport.keys import ADMITS, ENDED, Keys

_EVERY: Final = 60.0  # seconds between two log lines about the same host and reason
_MOST: Final = 10  # of such lines in that time, since strangers can have many hosts
_PRIVATE: Final = "this service is private to its user; to share it, start it with --keys"
_LOG = logging.getLogger("gradsum.security")
_QUIET = logging.getLogger("gradsum.security.zap")


class _ZapHandler(ThreadAuthenticator):
    """Handles ZeroMQ authentication (ZAP) requests and labels each connection with its key."""

    def __init__(self, context: object, keys: Keys, failed: Callable[[Exception], None]) -> None:
        super().__init__(context, log=_QUIET)  # type: ignore[arg-type]
        self.host = ""  # address of the connection in question
        self.keys = keys
        self._failed = failed

    async def handle_zap_message(self, msg: list[bytes]) -> None:
        """Handle an authentication request.

        Reject it on an error, which would kill pyzmq's thread.
        """
        self.host = msg[3].decode("ascii", "replace") if len(msg) > 3 else ""
        try:
            await super().handle_zap_message(msg)
        except Exception as error:
            self._failed(error)
            if len(msg) > 1:
                self._send_zap_reply(msg[1], b"400", b"not now")

    def curve_user_id(self, client_public_key: bytes) -> str:
        """Return the ID of an accepted key."""
        return self.keys.allowed_keys().get(_text(client_public_key), "")


def _text(key: bytes) -> bytes:
    from zmq.utils import z85

    return bytes(z85.encode(key))


class Authenticator:
    """Accepts or rejects connections by their public key. Close it before its ZeroMQ context."""

    def __init__(self, context: object, keys: Keys) -> None:
        self.refused = 0
        self._limited = RateLimited(_LOG, _EVERY, most=_MOST)
        self._zap = _ZapHandler(context, keys, self._unanswered)
        self._zap.start()
        self._zap.configure_curve_callback(keys.role, self)

    @property
    def keys(self) -> Keys:
        """The keys by which connections are accepted."""
        return self._zap.keys

    @keys.setter
    def keys(self, keys: Keys) -> None:
        self._zap.keys = keys

    def callback(self, domain: str, key: bytes) -> bool:
        """Return whether a connection with this public key (Z85 text) is accepted."""
        try:
            role = self.keys.role_of(key)
        except (GradsumError, OSError) as error:
            self._unanswered(error)
            role = None
        allowed = ADMITS.get(domain, ())
        if role in allowed:
            return True
        begin = key[:8].decode("ascii", "replace")
        if self.keys.is_private:
            self.record_rejection(self._zap.host, f"with key {begin}... was refused", _PRIVATE)
        elif role is None:
            remedy = f"if it may connect, put its ROLE.public into {self.keys.folder / 'allowed'}"
            self.record_rejection(
                self._zap.host, f"with unknown key {begin}... was refused", remedy
            )
        else:
            remedy = f"a {domain} accepts keys of: {', '.join(allowed)}"
            self.record_rejection(
                self._zap.host, f"with key {begin}... of a {role} was refused", remedy
            )
        return False

    def record_rejection(self, host: str, outcome: str, remedy: str) -> None:
        """Count and log a connection that was not authenticated."""
        self.refused += 1
        # Members leave while they connect, and probe. One without keys reports that itself.
        # One that has started before a private service tries once without its key.
        is_harmless = outcome == ENDED
        if is_harmless and self.keys.role == "coordinator":
            remedy = "the peer may have exited, probed the port, or had no keys"
        elif self.keys.is_private and not is_harmless:
            remedy = _PRIVATE
        self._limited.log(
            logging.INFO if is_harmless or self.keys.is_private else logging.WARNING,
            f"refused {host} {remedy}",
            "a connection from %s %s (%d so far); %s",
            host or "an unknown address",
            outcome,
            self.refused,
            remedy,
        )

    def _unanswered(self, error: Exception) -> None:
        self._limited.log(logging.ERROR, "folder", "keys cannot be read: %s", error)

    def close(self) -> None:
        """Stop the thread; further connections are refused."""
        self._zap.stop()
