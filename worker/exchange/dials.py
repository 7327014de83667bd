"""The connections that a worker dials, and dials again when they break."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import zmq

from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Received
from gradsum.proto.transport.send_retries import enable_send_retries
from gradsum.system import open_files
from gradsum.worker.exchange.contacts import Contacts
from gradsum.worker.exchange.credentials import Credentials, Kind, Link
from gradsum.worker.exchange.lane_ends import Inlet, Outlet

_MIN_PAUSE: Final = 0.05  # seconds between attempts; the pause grows with the outage
_MAX_PAUSE: Final = 1.0

log = logging.getLogger("gradsum.worker")


@dataclass(slots=True, eq=False)
class Dial[End: (Inlet, Outlet)]:
    """The attempts to give one end of a lane a connection."""

    end: End
    address: Address
    patience: float  # seconds without a proof after which the lane counts as down
    since: float  # when it was dialed first, or lost its latest proven connection
    pipe: Pipe | None = None  # of the latest attempt, until that fails
    attempt: int = 0
    due: float = 0.0  # the time of the next attempt
    was_proven: bool = False


class Dials[End: (Inlet, Outlet)]:
    """Opens connections, verifies their answers, and replaces those that fail. Not thread-safe.

    A lane that has never had a connection fails after its patience. Any other is dialed
    again until its rank is gone, since the calls that need it have their own deadline.
    ``hurry`` is called at the start of each attempt.
    """

    def __init__(
        self,
        dialer: Dialer,
        credentials: Credentials,
        contacts: Contacts,
        hurry: Callable[[], None],
    ) -> None:
        self.dials: dict[Link, Dial[End]] = {}
        self._dialer, self._credentials, self._contacts = dialer, credentials, contacts
        self._hurry = hurry
        self._by_socket: dict[Any, Dial[End]] = {}
        self._unproven: set[Dial[End]] = set()
        self._draining: set[Dial[End]] = set()  # broken, which a poller may not report again

    def _start(self, end: End, address: Address, patience: float) -> None:
        dial = self.dials[end.link] = Dial(end, address, patience, time.monotonic())
        self._unproven.add(dial)
        self._open(dial)

    def _open(self, dial: Dial[End]) -> None:
        end, sign = dial.end, self._credentials.sign
        dial.attempt += 1
        dial.due = math.inf
        try:
            pipe = self._dialer.dial_data(dial.address, sign(Kind.TICKET, end.link, dial.attempt))
        except zmq.ZMQError as error:
            text = f"cannot open a connection to rank {end.link.rank}: {error}"
            raise ConfigError(text, hint=open_files.REMEDY) from None
        dial.pipe, self._by_socket[pipe.socket] = pipe, dial
        received = 0
        if isinstance(end, Inlet):
            received = end.tally.report()
        pipe.send(sign(Kind.PROOF, end.link, dial.attempt, received))
        self._dialer.poller.flush()
        self._hurry()

    def _receive(self, dial: Dial[End]) -> list[Received]:
        """Return the next batch of a connection that a poll has reported, without the answer."""
        if (pipe := dial.pipe) is None:
            return []
        messages = pipe.receive()
        if messages and dial.end.pipe is None:
            self._verify_answer(dial, pipe, messages.pop(0)[1])
        return [] if pipe.closed else messages

    def _verify_answer(self, dial: Dial[End], pipe: Pipe, answer: bytes) -> None:
        """Give the lane its latest connection, or close that if the answer is wrong."""
        end, note = dial.end, self._credentials.verify(answer)
        if note is None or note[:3] != (Kind.ANSWER, end.link, dial.attempt):
            self.hang_up(dial)
            return
        enable_send_retries(pipe)
        if isinstance(end, Inlet):
            end.attach(pipe, b"")
        else:
            end.attach(pipe, b"", note.received)
            self._dialer.poller.flush()
        if dial.was_proven:
            log.info("connected to rank %d again, on lane %d", end.link.rank, end.link.lane)
        dial.was_proven = True
        self._unproven.remove(dial)
        self._contacts.note_proof(end.link, sends=isinstance(end, Outlet))

    def _hang_up_if_broken(self, dial: Dial[End]) -> None:
        if (pipe := dial.pipe) is None or not pipe.broken:
            return
        if int(pipe.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:  # its last messages come first
            self._dialer.poller.used.add(pipe.socket)
            self._draining.add(dial)
        else:
            self.hang_up(dial)

    def hang_up(self, dial: Dial[End]) -> None:
        """Close a connection, and schedule the next attempt."""
        end, now = dial.end, time.monotonic()
        if dial.pipe is None:
            return
        self._draining.discard(dial)
        was_open = end.pipe is not None
        end.detach()
        del self._by_socket[dial.pipe.socket]
        dial.pipe.close()
        dial.pipe = None
        if was_open:  # even a rank that has exited gets this attempt, since it awaits an answer
            dial.since = dial.due = now
            self._unproven.add(dial)
            return
        is_late = not dial.was_proven and now >= dial.since + dial.patience
        if is_late or end.link.rank in self._contacts.gone:
            self._give_up(dial, now)
            return
        dial.due = now + min(_MIN_PAUSE + (now - dial.since) / 8, _MAX_PAUSE)
        if dial.was_proven:
            self._note_outage(dial, dial.since)

    def _give_up(self, dial: Dial[End], now: float) -> None:
        self._unproven.remove(dial)
        self._note_outage(dial, now)

    def _note_outage(self, dial: Dial[End], since: float) -> None:
        self._contacts.note_outage(dial.end.link, since, sends=isinstance(dial.end, Outlet))

    def is_due(self) -> bool:
        """Return whether ``redial`` has work. Any thread may call this."""
        now = time.monotonic()
        is_due = any(now >= each.due or _is_overdue(each, now) for each in tuple(self._unproven))
        return is_due or bool(self._draining)

    def redial(self) -> None:
        """Start the attempts that are due, and note those that have long been unanswered."""
        for dial in tuple(self._draining):
            self._hang_up_if_broken(dial)
        now, contacts = time.monotonic(), self._contacts
        for dial in tuple(self._unproven):
            if _is_overdue(dial, now):
                self._note_outage(dial, dial.since)
            if now < dial.due:
                continue
            rank, is_repetition = dial.end.link.rank, dial.due > dial.since
            if rank in contacts.closed or (is_repetition and rank in contacts.gone):
                self._give_up(dial, now)  # another program may have its port by now
            else:
                self._open(dial)


def _is_overdue(dial: Dial[Any], now: float) -> bool:
    return dial.was_proven and now > dial.since + dial.patience
