"""Resolves host names on background threads.

A lookup may take half a minute, and its result may change: a restarted container has another
address under its old name, and one that is starting has none yet. ZeroMQ could resolve names
itself, but in the thread that sends and receives all messages of this process.
"""

from __future__ import annotations

import ipaddress
import logging
import threading
import time
from collections.abc import Callable
from typing import Final

from gradsum.errors import Unreachable
from gradsum.proto.transport import sockets

LOOKUP_INTERVAL: Final = 1.0  # minimum seconds between lookups of a name

log = logging.getLogger("gradsum.names")


class NameLookup:
    """A non-blocking DNS cache. ``wake`` is called on a background thread after each lookup."""

    def __init__(self, wake: Callable[[], object] = lambda: None) -> None:
        self._wake: Callable[[], object] | None = wake
        self._lock = threading.Lock()
        self._found: dict[str, str] = {}
        self._missing: dict[str, str] = {}  # why a name cannot be resolved
        self._due: dict[str, float] = {}  # when it may be looked up again; infinite meanwhile

    def where(self, host: str) -> str:
        """Return the host's cached IP address, or "" if it has not been resolved yet."""
        return host if _is_number(host) else self._found.get(host, "")

    def missing(self, host: str) -> str:
        """Return the error from resolving a host name, or "" if there was none."""
        return self._missing.get(host, "")

    def look_up(self, host: str) -> None:
        """Resolve a host name in the background, unless a lookup is running or has just
        finished."""
        if _is_number(host) or time.monotonic() < self._due.get(host, 0.0):
            return
        self._due[host] = float("inf")
        thread = threading.Thread(target=self._ask, args=(host,), name="gradsum-names", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the interpreter is shutting down, or there are too many threads
            self._due[host] = time.monotonic() + LOOKUP_INTERVAL

    def _ask(self, host: str) -> None:
        before = self._found.get(host, "")
        try:
            found = sockets.resolve(host)
        except Unreachable as error:
            if not before and host not in self._missing:
                log.warning("%s; it is looked up again every second", error.message)
                self._missing[host] = error.message
            found = before
        if found != before:
            if before or host in self._missing:
                log.info("host %r is at %s%s", host, found, before and f", it was at {before}")
            self._found[host] = found
            self._missing.pop(host, None)
        self._due[host] = time.monotonic() + LOOKUP_INTERVAL
        with self._lock:
            if self._wake is not None:
                self._wake()

    def close(self) -> None:
        """Disable the ``wake`` callback. A lookup may still be running."""
        with self._lock:
            self._wake = None


def _is_number(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
