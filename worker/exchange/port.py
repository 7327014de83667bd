"""The port of a mailbox: it admits connections by ticket, and closes those of strangers."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from gradsum.log import RateLimited
from gradsum.proto.transport.listeners import Listeners
from gradsum.proto.transport.poller import Poller
from gradsum.settings.table import Settings
from gradsum.worker.exchange.credentials import Credentials, Link, Note

_MIN_WAIT: Final = 0.001  # seconds
_WAIT_SHARE: Final = 0.25  # of the time since the latest handshake began

log = logging.getLogger("gradsum.security")


class Port:
    """A listening socket. One thread calls ``guard`` from the start, and any the other methods.

    Args:
        host: The numeric address to listen on.
        settings: The worker's settings.
        credentials: They decide about tickets and proofs.
        ports: The first free one of them is used, or else an ephemeral port.
    """

    def __init__(
        self, host: str, settings: Settings, credentials: Credentials, ports: Sequence[int]
    ) -> None:
        # The coordinator decides whether addresses other than loopback may be used without keys.
        own = replace(settings, bind=host, insecure=True, advertise=None)
        is_patient = settings.carries_calls
        self.listeners = Listeners(
            own, None, None, ports=(*ports, 0), unbounded=True, outlasts_outages=is_patient
        )
        self._credentials = credentials
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poller = Poller(self._wake)
        self.listeners.register(self._poller)
        self._limited = RateLimited(log, 60.0)
        self._lock = threading.Lock()  # of the credentials and the guard
        self._handshake = -math.inf  # when the latest one began

    def guard(self, timeout: float) -> None:
        """Admit or refuse new connections for up to ``timeout`` seconds, or until ``interrupt``.

        It returns early while a handshake is recent, since its caller also reads the proofs.
        """
        listeners, start = self.listeners, time.monotonic()
        wait = max(_WAIT_SHARE * (start - self._handshake), _MIN_WAIT)
        deadline = start + min(wait, timeout)
        while True:
            left = min(deadline, listeners.guard.due) - time.monotonic()
            ready = self._poller.poll(max(math.ceil(1000 * left), 0))
            with self._lock:
                listeners.serve(ready, self._redeem_ticket, now := time.monotonic())
            if now >= deadline or self._wake in ready:
                return

    def interrupt(self) -> None:
        """Make ``guard`` return."""
        os.eventfd_write(self._wake, 1)

    def hurry(self) -> None:
        """Note that a handshake has begun."""
        self._handshake = time.monotonic()
        self.interrupt()

    def _redeem_ticket(self, ticket: bytes, host: str) -> bool:
        if self._credentials.redeem_ticket(ticket):
            self.hurry()
            return True
        text = "refused a connection from %s to this worker: it has no valid ticket"
        self._limited.log(logging.WARNING, "ticket", text, host)
        return False

    def accept_proof(self, proof: bytes) -> Note | None:
        """Return the note of a valid proof. Without one, the connection is closed in time."""
        with self._lock:
            return self._credentials.accept_proof(proof)

    def trust(self, link: Link, descriptor: int) -> None:
        """Keep the proven connection of a link open, and close its earlier one."""
        self.hang_up(link)
        with self._lock:
            self.listeners.guard.trust(link, descriptor)

    def hang_up(self, link: Link) -> None:
        """Close the connection of a link."""
        with self._lock:
            self.listeners.guard.release(link, time.monotonic(), delay=0.0)
        self.hurry()

    def close(self) -> None:
        """Close the socket and its context, whose other sockets must be closed."""
        self._poller.close()
        self.listeners.close()
        os.close(self._wake)
