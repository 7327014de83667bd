"""What a mailbox knows about its connections to each rank. No I/O."""

from __future__ import annotations

import threading

from gradsum.worker.exchange.credentials import Link


class Contacts:
    """Collects the state of all lanes. Any thread may use it.

    Attributes:
        reached: The ranks to which a lane has had a proven connection.
        heard: Those from which one has.
        gone: Those that have exited or left the job, so that a failed attempt is not repeated.
        closed: Those that have said that their mailbox is closed.
        disconnected: The time since which a lane of a rank has been down, if it could not simply
            be opened again. A change replaces this dictionary.
    """

    def __init__(self) -> None:
        self.reached: set[int] = set()
        self.heard: set[int] = set()
        self.gone: set[int] = set()
        self.closed: set[int] = set()
        self.disconnected: dict[int, float] = {}
        self._outages: dict[int, dict[tuple[Link, bool], float]] = {}  # by rank
        self._lock = threading.Lock()

    def note_outage(self, link: Link, since: float, *, sends: bool) -> None:
        """Note that a lane is down, unless that is known."""
        with self._lock:
            outages = self._outages.setdefault(link.rank, {})
            if (link, sends) not in outages:
                outages[link, sends] = since
                self.disconnected = self.disconnected | {link.rank: min(outages.values())}

    def note_proof(self, link: Link, *, sends: bool) -> None:
        """Note that a lane has a new connection."""
        (self.reached if sends else self.heard).add(link.rank)
        with self._lock:
            outages = self._outages.get(link.rank, {})
            if outages.pop((link, sends), None) is None:
                return
            disconnected = self.disconnected | {link.rank: min(outages.values(), default=0.0)}
            if not outages:
                del disconnected[link.rank]
            self.disconnected = disconnected

    def note_closing(self, link: Link, now: float) -> None:
        """Note that the receiver of a lane has closed its mailbox."""
        self.closed.add(link.rank)
        self.note_outage(link, now, sends=True)
