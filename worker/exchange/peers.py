"""Message channels to the other workers, with waits that fail as soon as they cannot succeed.

The coordinator reports ranks that crash or stop responding, and a rank that exits says so itself.
It tells only the ranks that it is connected to, and the others learn it from the coordinator.

A connection that breaks is opened again. If that fails for as long as the job waits for a silent
machine, the job fails only if a call needs the connection.

Deadlocks are found by edge chasing (Chandy, Misra and Haas): a blocked rank sends a probe that
states what it needs. A rank that has not provided this and is itself blocked, here or in the
service, adds its own need and forwards the probe. A probe that returns has found a cycle. A rank
that is computing drops probes, so a straggler causes no error before ``stall_timeout``.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import filterfalse
from typing import Any, Final, NamedTuple, NoReturn

from gradsum import errors
from gradsum.errors import (
    ConfigError,
    GradsumError,
    MismatchError,
    PeerLost,
    ProtocolError,
    StallTimeout,
    Unreachable,
    UsageError,
)
from gradsum.proto.codec import reader_of
from gradsum.worker.exchange.mailbox import FOREGROUND, Mailbox
from gradsum.worker.exchange.reachability import Listing, Reachability
from gradsum.worker.interfaces import Session, Wait

log = logging.getLogger("gradsum.worker")

CHECK_INTERVAL: Final = 0.1
"""Seconds between checks for failures. A message ends a wait immediately."""
PROBE_INTERVAL: Final = 1.0
SAME_CALLS: Final = (
    "all ranks that share a split model must run the same forward and backward passes, also in "
    "evaluation: look for a skipped batch, data loaders of different lengths, or a call under "
    "`if rank() == 0:`"
)
SAME_GROUP_CALLS: Final = (
    "all ranks of a process group must make the same calls in the same order, with equal sizes, "
    "dtypes and operations"
)
_RESET_DELAY: Final = 1.0  # seconds from a message to the reset with which a firewall answers it
_RESTART: Final = "restart the job from its last checkpoint"


class Message(NamedTuple):
    """A message received directly from another rank: a decoded value and its binary payloads."""

    value: Any
    frames: list[Any]


class Peers:
    """Sends and receives on named FIFO channels, each for one thread at a time.

    Args:
        session: The job, which fails if a call here does.
        reachability: Where to listen, and who can connect to whom.
        labels: Descriptions of ranks for error messages.
    """

    def __init__(
        self, session: Session, reachability: Reachability, labels: dict[int, str]
    ) -> None:
        self.session = session
        self.rank = session.rank
        self.others = [rank for rank in session.ranks if rank != self.rank]
        self.reachability = reachability
        host, ports = reachability.host, reachability.ports
        self.mailbox = Mailbox(host, session.settings, self._deliver, ports)
        self._contacts = self.mailbox.contacts
        self.has_keys = False
        """Whether any rank has keys, so that no tensor may travel over Gloo."""
        self.published: dict[str, bytes] = {}
        """The entries of ``publish``, from all ranks."""
        self.failure: GradsumError | None = None
        self.lost: set[int] = set()
        """The ranks without which an elastic job has continued."""
        self._labels = labels
        self._abandoned: list[tuple[str, GradsumError]] = []  # by the prefix of the channels
        self._forwards_failures = False
        self._on_demand: set[int] = set()  # the ranks that are connected at their first use
        self._separated: set[int] = set()  # those to which the tests have found no direction
        self._tried: dict[int, float] = {}  # when each of those was first needed
        self._needed: set[int] = set()  # the ranks that a call has awaited after a disconnect
        self._last_sent: dict[int, float] = {}
        self._queues: dict[tuple[int, str], deque[Message]] = defaultdict(deque)
        self._sent: dict[tuple[int, str], int] = defaultdict(int)
        self._received: dict[tuple[int, str], int] = defaultdict(int)
        self._ended_lanes: dict[int, int] = defaultdict(int)
        self._exited: set[int] = set()
        self._flushed: set[int] = set()  # the ranks that have received this rank's last message
        self._threads: set[int] = set()  # the training threads, including those of autograd
        self._wait: Wait | None = None
        self._probes: dict[int, float] = {}  # the last forwarded probe of each origin
        self._sender: ThreadPoolExecutor | None = None
        self._deferred: Future[None] | None = None

    def describe(self, rank: int) -> str:
        """Return the name of a rank in error messages."""
        return f"rank {rank} ({self._labels[rank]})" if rank in self._labels else f"rank {rank}"

    def connect(self, partners: Collection[int] | None = None) -> None:
        """Connect to ``partners``, which name this rank too, or else to all ranks. Collective."""
        if partners is not None:
            self._forwards_failures = True
            self._on_demand = set(self.others).difference(partners)
        mailbox, timeout = self.mailbox, self.session.settings.connect_timeout
        identities = self._gather("exchange", mailbox.identity)
        self.has_keys = any(i.terms.ciphers for i in (mailbox.identity, *identities.values()))
        try:
            mailbox.admit(identities, len(self.others) - len(self._on_demand))
            ranks = self._dial_partners(may_postpone=partners is not None)
            deadline = time.monotonic() + timeout
            while missing := mailbox.await_handshakes(ranks, CHECK_INTERVAL):
                self.check("connecting the workers", missing)
                if time.monotonic() > deadline:
                    raise self._describe_unreachable(missing[0])
        except (ConfigError, ProtocolError, Unreachable) as error:
            self._fail_connection(error)

    def _dial_partners(self, *, may_postpone: bool) -> list[int]:
        """Learn the addresses, start to connect in the directions that work, and return to whom."""
        reachability = self.reachability
        own = reachability.describe_port(self.mailbox.address)
        listings: dict[int, Listing] = self._gather("exchange ports", own)
        reachability.listings = {self.rank: own, **listings}
        closed = {rank for rank in self.others if not reachability.can_dial(self.rank, rank)}
        unable = {rank for rank in self.others if not reachability.can_dial(rank, self.rank)}
        if may_postpone:  # the job may never need them
            self._separated = closed & unable
            self._on_demand |= self._separated
        ranks = [rank for rank in self.others if rank not in self._on_demand]
        addresses = {rank: reachability.find_address(rank) for rank in self.others}
        self.mailbox.connect(addresses, ranks, closed=closed - unable, called_back=unable - closed)
        return ranks

    def _describe_unreachable(self, rank: int) -> Unreachable:
        settings, own = self.session.settings, self.reachability.listings[self.rank].outer
        text = (
            f"rank {self.rank} at {own} and rank {rank} at {self.mailbox.addresses[rank]} could "
            f"not connect within {settings.connect_timeout:g} s"
        )
        if rank in self._separated and settings.encrypts:  # other ranks may not get the hint
            text += ", and only --no-encrypt leaves the calls of a process group to Gloo or NCCL"
        return Unreachable(
            text,
            peer=f"rank {rank}",
            hint="let one of the two machines admit TCP connections from the other, on all ports "
            "or on a --port-range with room for the workers; behind NAT, pass --advertise or "
            "select a tunnel with NCCL_SOCKET_IFNAME",
        )

    def _list_dialed(self) -> list[int]:
        return [rank for rank in self.others if self.mailbox.list_lanes(rank)]

    def _gather[Record](self, tag: str, record: Record) -> dict[int, Record]:
        """Return the other ranks' records of the same type."""
        records, read = self.session.gather(tag, record), reader_of(type(record))
        for rank in sorted(set(self.others) - records.keys()):
            text = f"{self.describe(rank)} has left the job or called join() before it connected"
            self.fail(PeerLost(text, peer=f"rank {rank}", hint=SAME_CALLS))
        return {rank: read(records[rank]) for rank in self.others}

    def read(self, ready: Callable[[], object], timeout: float) -> bool:
        """Process arriving messages like ``Mailbox.read``. An invalid one fails the job."""
        try:
            return self.mailbox.read(ready, timeout)
        except (ConfigError, ProtocolError) as error:
            self._fail_connection(error)

    def _fail_connection(self, error: GradsumError) -> NoReturn:
        if not isinstance(error, ProtocolError):
            self.fail(error)
        text = f"the connection between {self.describe(self.rank)} and {error.peer} has failed"
        hint = f"check the network path between them, and {_RESTART}"
        self.fail(PeerLost(f"{text}: {error.message}", peer=error.peer, hint=hint))

    # -- messages -----------------------------------------------------------------------------

    def send(
        self,
        rank: int,
        channel: str,
        value: Any,
        frames: Sequence[Any] = (),
        lane: int = FOREGROUND,
    ) -> None:
        """Queue a copy of a message without blocking. Each ``lane`` keeps its own order."""
        self._count_message(rank, channel)
        self._post(rank, ("data", channel, value), frames, lane)

    def open_lanes(self, rank: int, lanes: Iterable[int]) -> None:
        """Start to connect lanes without blocking, so that their first messages do not wait."""
        try:
            for lane in () if rank in self._exited else lanes:
                self.mailbox.dial(rank, lane)
        except ConfigError as error:  # no file is left for a new connection
            self.fail(error)

    def _count_message(self, rank: int, channel: str) -> None:
        self._sent[rank, channel] += 1
        self._last_sent[rank] = time.monotonic()

    def _post(
        self, rank: int, header: Any, frames: Sequence[Any] = (), lane: int = FOREGROUND
    ) -> None:
        if rank in self._exited and rank in self._on_demand:
            return  # another program may have its port by now
        try:
            self.mailbox.send(rank, header, frames, lane)
        except ConfigError as error:  # no file is left for a new connection
            self.fail(error)

    def publish(self, ranks: Sequence[int], key: str, value: bytes) -> None:
        """Add an entry to ``published`` on ``ranks``, which include this one."""
        self.published[key] = value
        self._notify(ranks, "entry", key, value)

    @property
    def deferring(self) -> bool:
        """Whether a ``send_after`` message is still unsent, so that ``send`` could overtake it."""
        return self._deferred is not None and not self._deferred.done()

    def send_after(
        self, wait: Callable[[], object], rank: int, channel: str, value: Any, frames: Sequence[Any]
    ) -> None:
        """Send a message from a background thread, once ``wait()`` has returned there."""

        def send() -> None:
            try:
                wait()
                self._post(rank, ("data", channel, value), frames)
            except Exception as error:
                self.fail(GradsumError(f"could not send to {self.describe(rank)}: {error!r}"))

        self._count_message(rank, channel)
        self._sender = self._sender or ThreadPoolExecutor(1, "gradsum-send")
        self._deferred = self._sender.submit(send)

    def receive(
        self,
        rank: int,
        channel: str,
        what: str,
        timeout: float | None = None,
        *,
        is_concurrent: bool = False,
    ) -> Message:
        """Return the next message from ``rank``, waiting up to ``stall_timeout`` by default.

        With ``is_concurrent``, the call is one of a process group. Other threads may then make
        calls meanwhile, so this wait is no evidence of a deadlock.
        """
        key = rank, channel
        queue = self._queues[key]
        if not is_concurrent:
            self._threads.add(threading.get_ident())
        if not queue:
            wait = Wait(what, (rank,), ("message", channel, self._received[key]))
            if not is_concurrent:
                self._wait = wait
            try:
                self._block(queue.__len__, wait, timeout or self.session.settings.stall_timeout)
            finally:
                if not is_concurrent:
                    self._wait = None
        self._received[key] += 1
        return queue.popleft()

    def abandon_channels(self, prefix: str, error: GradsumError) -> None:
        """Make the waits on some channels raise, and drop their messages. The job goes on."""
        self._abandoned.append((prefix, error))
        for key in list(self._queues):
            if key[1].startswith(prefix):
                del self._queues[key]  # not cleared, since a thread may be about to take a message

    def _find_abandonment(self, channel: str) -> GradsumError | None:
        for prefix, error in self._abandoned:
            if channel.startswith(prefix):
                return error
        return None

    def take_arrived(self, rank: int, channel: str) -> list[Message]:
        """Return the messages from ``rank`` that have been read, without waiting for more."""
        queue = self._queues[rank, channel]
        return [queue.popleft() for _ in range(len(queue))]

    def has_arrived(self, rank: int, channel: str) -> bool:
        """Return whether ``take_arrived`` would return a message."""
        return bool(self._queues.get((rank, channel)))

    def has_exited(self, rank: int) -> bool:
        """Return whether a rank that the caller waits for has exited.

        If so, all its messages have been read. If its connection is lost, the job will fail.
        """
        self._note_wait(rank)
        return rank in self._exited

    def _note_wait(self, rank: int) -> None:
        if rank in self._contacts.disconnected:
            self._needed.add(rank)

    def _block(self, ready: Callable[[], object], wait: Wait, timeout: float) -> None:
        (rank,), start = wait.ranks, time.monotonic()
        probe_after, warn_after = PROBE_INTERVAL, self.session.settings.stall_warning
        limit, same_calls = "stall_timeout", SAME_CALLS
        if wait is not self._wait:  # it is concurrent
            probe_after, limit, same_calls = math.inf, "the group's timeout", SAME_GROUP_CALLS
        while True:
            exited = self.has_exited(rank)
            self.read(ready, CHECK_INTERVAL)
            if ready():
                return
            self.check(wait.what, wait.ranks, channel=wait.need[1])
            name, peer, waited = self.describe(rank), f"rank {rank}", time.monotonic() - start
            if exited:
                text = f"{name} has exited while {self.describe(self.rank)} waits for it"
                self.fail(PeerLost(f"{text} in {wait.what}", peer=peer, hint=same_calls))
            if waited > timeout:
                text = f"{wait.what}: timed out after {timeout:g} s waiting for {name}"
                hint = f"if it is only slow, raise {limit}; {same_calls}"
                self.fail(StallTimeout(text, peer=peer, hint=hint))
            self.session.hangs.note_wait(wait.what, waited, wait.ranks)
            if waited > warn_after:
                warn_after *= 6
                place = self.session.hangs.explain_warning()
                log.warning("%s: waiting for %s for %.0f s%s", wait.what, name, waited, place)
            if waited > probe_after:
                probe_after = waited + PROBE_INTERVAL
                self._send_probe(start + waited, (), wait)

    def _notify(self, ranks: Sequence[int], *message: Any) -> None:
        for rank in ranks:
            if rank in self.others and rank not in self._exited:
                self._post(rank, message)

    def _deliver(self, rank: int, header: Any, frames: list[Any]) -> None:
        match header:
            case "data", channel, value:
                if self._find_abandonment(channel) is None:
                    self._queues[rank, channel].append(Message(value, frames))
            case "probe", stamp, path:
                self._handle_probe(stamp, path)
            case "failed", kind, text, peer, hint:
                if self.failure is None:
                    self.failure = getattr(errors, kind)(text, peer=peer, hint=hint)
                    if self._forwards_failures:  # the coordinator's report lacks class and hint
                        self._notify(self._list_dialed(), *header)
            case "exit", lane_count:
                self._ended_lanes[rank] += 1
                if self._ended_lanes[rank] == lane_count:
                    self._notify([rank], "flushed")
                    self._exited.add(rank)
            case ("flushed",):
                self._flushed.add(rank)
            case "entry", key, value:
                self.published[key] = value
            case _:
                raise ProtocolError("it sent an unknown message", peer=f"rank {rank}")

    # -- deadlock detection -------------------------------------------------------------------

    def _send_probe(self, stamp: float, path: tuple[Any, ...], wait: Wait) -> None:
        self._notify(wait.ranks, "probe", stamp, (*path, (self.rank, *wait)))

    def _handle_probe(self, stamp: float, path: tuple[Any, ...]) -> None:
        wait = self._wait or self.session.find_wait(tuple(self._threads))
        origin, (sender, _, _, need) = path[0][0], path[-1]
        if wait is None or not self._owes(sender, need):
            return
        if origin != self.rank:
            if self._probes.get(origin) != stamp:
                self._probes[origin] = stamp
                self._send_probe(stamp, path, wait)
        elif path[0][1:] == wait:
            awaited = [step[0] for step in (*path[1:], path[0])]
            cycle = ", while ".join(
                f"{self.describe(rank)} waits for rank {other} in {what}"
                for (rank, what, _, _), other in zip(path, awaited, strict=True)
            )
            self.fail(MismatchError(f"deadlock: {cycle}", peer=f"rank {sender}", hint=SAME_CALLS))

    def _owes(self, rank: int, need: tuple[Any, ...]) -> bool:
        if need[0] == "message":
            return bool(self._sent[rank, need[1]] <= need[2])
        return self.session.owes(need)

    # -- failure and shutdown -----------------------------------------------------------------

    def fail(self, error: GradsumError) -> NoReturn:
        """Fail the job on all ranks, and raise ``error``."""
        self.announce_failure(error)
        raise error

    def announce_failure(self, error: GradsumError) -> None:
        """Fail the job on all ranks, unless it has failed."""
        if self.failure is None:
            self.failure = error.renew()
            kind = type(error).__name__
            self._notify(self._list_dialed(), "failed", kind, error.message, error.peer, error.hint)
            self.session.fail(error.renew())

    def report_interruption(self, what: str, error: BaseException) -> None:
        """Name a call in its error. Any other exception fails the job, since messages are lost."""
        if isinstance(error, GradsumError):
            if what not in error.message:
                error.message = f"{what} has failed: {error.message}"
            return
        rank = f"rank {self.rank}"
        text = f"{rank} was interrupted in {what}: {error!r:.2000}"
        hint = f"see that rank's output, and {_RESTART}"
        self.announce_failure(PeerLost(text, peer=rank, hint=hint))

    def report(self, error: Exception) -> None:
        """Fail the job on the other ranks because of an exception that this rank is raising."""
        if isinstance(error, PeerLost):
            self._add_label(error)
            return
        text = f"{self.describe(self.rank)} failed: {type(error).__name__}: {str(error)[:2000]}"
        with contextlib.suppress(GradsumError):
            self.check("", ())
            error.add_note(f"raised in {self.describe(self.rank)}")
            self.fail(PeerLost(text, peer=f"rank {self.rank}"))

    def _add_label(self, error: PeerLost) -> None:
        for rank, label in self._labels.items():
            if error.peer in (f"rank {rank}", f"worker {rank}") and label not in error.message:
                error.message = f"{label} failed: {error.message}"

    def check(self, what: str, ranks: Sequence[int], channel: str = "") -> None:
        """Raise if the job has failed or has lost one of ``ranks``, or ``channel`` is abandoned."""
        if (abandonment := self._find_abandonment(channel)) is not None:
            raise abandonment.renew()
        try:
            if self.failure is not None:
                raise self.failure.renew()
            self.session.check()
        except PeerLost as error:
            self._add_label(error)
            raise
        for rank in ranks if self._contacts.disconnected else ():
            self._note_wait(rank)
        for rank in self.lost.intersection(ranks) if self.lost else ():
            text = f"{what} needs {self.describe(rank)}, which is no longer in the job"
            self.fail(PeerLost(text, peer=f"rank {rank}", hint=_RESTART))

    def poll(self) -> None:
        """Process other ranks' pending messages without blocking. Raise if the job has failed."""
        while self.read(bool, 0.0):
            pass
        try:
            self.mailbox.check_connections()
        except (ConfigError, ProtocolError) as error:
            self._fail_connection(error)
        self._exited |= self._on_demand & self.session.departed  # a rank leaves after its flush
        self.lost = self.lost | set(self.others).difference(self.session.ranks, self._exited)
        self.check("", ())
        self._require_connections()

    def _require_connections(self) -> None:
        """Fail the job if a call needs a connection that is lost, or that cannot be made."""
        contacts, settings, now = self._contacts, self.session.settings, time.monotonic()
        gone = contacts.gone = self._exited | self.lost
        self._needed.intersection_update(contacts.disconnected)
        for rank in self._separated - gone:  # they are tried, since a test can fail under load
            is_connecting = rank in self._last_sent and rank not in contacts.reached
            if is_connecting and now > self._tried.setdefault(rank, now) + settings.connect_timeout:
                self.fail(self._describe_unreachable(rank))
        for rank, since in contacts.disconnected.items():
            if rank in gone or now < since + self._find_patience(rank):
                continue
            may_lack_message = self._last_sent.get(rank, -math.inf) > since - _RESET_DELAY
            if rank in self._needed or may_lack_message:
                if rank in self._on_demand and rank not in contacts.reached:
                    self.fail(self._describe_unreachable(rank))
                text = f"rank {self.rank} has lost its connection to {self.describe(rank)}"
                self.fail(PeerLost(text, peer=f"rank {rank}", hint=_RESTART))

    def _find_patience(self, rank: int) -> float:
        """Return the seconds for which a rank may take to be connected again.

        If its process has died, the coordinator knows the cause and reports it within a lease. A
        job that waits longer for a silent machine also waits longer for its connections.
        """
        settings, contacts = self.session.settings, self._contacts
        has_ended = rank in contacts.closed or rank in self.session.departed
        if settings.extend_lease and rank in contacts.reached and not has_ended:
            return max(settings.stall_timeout, settings.lease)
        return settings.lease

    def flush(self) -> None:
        """Announce this rank's exit, and wait until the others have received all its messages.

        Returns without an error after ``shutdown_timeout``, or if the job fails. A process group's
        call ends before its last pieces have left, so those get ``stall_timeout``.
        """
        settings, start = self.session.settings, time.monotonic()
        timeout = settings.stall_timeout if settings.carries_calls else settings.shutdown_timeout
        told: set[int] = set()

        def list_awaited() -> set[int]:
            return told.difference(self._flushed, self._exited, self.lost)

        def flushed() -> bool:
            return not list_awaited()

        with contextlib.suppress(GradsumError, TimeoutError):
            if self._deferred is not None:
                self._deferred.result(timeout)
            told.update(self._list_dialed())
            # A firewall may have forgotten an idle connection, and then no answer comes.
            idle = {rank for rank in told if self._is_idle(rank)}
            for rank in told - self._exited:
                lanes = self.mailbox.list_lanes(rank)
                for lane in lanes:
                    self.mailbox.send(rank, ("exit", len(lanes)), (), lane)
            checked = start
            while not flushed() and (now := time.monotonic()) < start + timeout:
                if now > start + settings.shutdown_timeout:
                    told.difference_update(idle)
                if now > checked + CHECK_INTERVAL:
                    checked, down = now, self._contacts.disconnected
                    closed = set(self._contacts.closed)
                    # The answer travels on another connection than the receipts, and may be lost.
                    self._flushed.update(filterfalse(self.mailbox.is_sending, list_awaited()))
                    lost = (rank for rank in down if now > down[rank] + self._find_patience(rank))
                    told.difference_update(closed, lost)
                self.check("", ())
                self.read(flushed, CHECK_INTERVAL)

    def _is_idle(self, rank: int) -> bool:
        """Return whether all messages to a rank have long left, and have arrived."""
        silence = time.monotonic() - self._last_sent.get(rank, -math.inf)
        is_silent = silence > self.session.settings.shutdown_timeout
        return is_silent and not self.mailbox.is_sending(rank)

    def close(self) -> None:
        """Close the connections. Later calls raise an error."""
        self.failure = self.failure or UsageError(
            "this model was split in a job that has been shut down or whose ranks have changed",
            hint="create and split the model again, and load a checkpoint",
        )
        if self._sender is not None:
            self._sender.shutdown(wait=False, cancel_futures=True)
        self.mailbox.close()
