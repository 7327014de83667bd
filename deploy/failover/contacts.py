"""The coordinators to which a launcher with ``--failover`` reports. No I/O.

They are those of its list, and those of which it has learned since. A machine that has fallen
silent is remembered, since it may be on the other side of a partition.
"""

from __future__ import annotations

import ipaddress
import itertools
from collections.abc import Sequence
from typing import Final

from gradsum.errors import ConfigError
from gradsum.proto.address import parse_address
from gradsum.proto.limits import MAX_LISTED

MAX_LEARNED: Final = 3 * MAX_LISTED
_PATIENCE: Final = 30  # leases of silence, after which an address is tried less often
_PERIOD: Final = 6  # leases, in one of which it is tried then


class Contacts:
    """The addresses by number. Those of the list come first, and numbers are not reused."""

    def __init__(self, listed: Sequence[str], lease: float) -> None:
        self.addresses = dict(enumerate(listed))
        self._count, self._lease = len(listed), lease
        self._numbers = itertools.count(len(listed))
        self._seen: dict[int, float] = {}  # the last sign of life of each learned address

    def is_listed(self, number: int) -> bool:
        """Return whether an address is one of ``--failover``."""
        return number < self._count

    def learn_address(self, address: str, now: float) -> int | None:
        """Note that a coordinator is said to listen at ``IP:PORT``. Return its number if new."""
        for number, known in self.addresses.items():
            if known == address:
                self.note_alive(number, now)
                return None
        if not _is_numeric(address) or not self._make_room(now):
            return None
        number = next(self._numbers)
        self.addresses[number], self._seen[number] = address, now
        return number

    def note_alive(self, number: int, now: float) -> None:
        """Note a sign of life of a machine."""
        if number in self._seen:
            self._seen[number] = now

    def list_due(self, now: float) -> dict[int, str]:
        """Return the addresses to report to now, by number."""
        due = {}
        for number, address in self.addresses.items():
            leases = int((now - self._seen.get(number, now)) / self._lease)
            if leases < _PATIENCE or leases % _PERIOD == 0:
                due[number] = address
        return due

    def _make_room(self, now: float) -> bool:
        if len(self._seen) < MAX_LEARNED:
            return True
        oldest = min(self._seen, key=self._seen.__getitem__)
        if now - self._seen[oldest] <= 2 * self._lease:
            return False
        del self._seen[oldest], self.addresses[oldest]
        return True


def _is_numeric(address: str) -> bool:
    try:
        host, port = parse_address(address)
        return port > 0 and not ipaddress.ip_address(host).is_unspecified
    except ConfigError, ValueError:
        return False
