"""The coordinator process: sockets, clock and signals around CoordinatorCore and TableDirectory.

- There is one ROUTER socket. Its descriptor is edge-triggered and a send may consume the edge, so
  every wake-up reads until the socket is empty.
- A closed connection becomes an event only after all messages that came before it. A message that
  cannot be delivered counts as a closed connection too.
- Invalid messages are counted, logged at a limited rate, and ignored. PortGuard closes a connection
  that sends no valid one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import uvloop
import zmq

from gradsum.errors import ConfigError, ProtocolError, Unreachable
from gradsum.log import RateLimited
from gradsum.proto import deflation
from gradsum.proto.address import Address, is_loopback
from gradsum.proto.control import (
    CONTROL,
    ORIGIN,
    OWN_JOB,
    Dump,
    Ending,
    EndingReport,
    Heartbeat,
    HeartbeatReply,
    Hello,
    Meet,
    StatusQuery,
    StatusReply,
)
from gradsum.proto.http.server import open_for
from gradsum.proto.key_ids import make_key_id
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.shm.segment import machine
from gradsum.proto.transport import private_key
from gradsum.proto.transport.authenticator import Authenticator
from gradsum.proto.transport.disconnects import Disconnects
from gradsum.proto.transport.keys import Keys, keys_of
from gradsum.proto.transport.liveness import is_greeting
from gradsum.proto.transport.network_id import identify_network
from gradsum.proto.transport.port_guard import PortGuard
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    MORE,
    bind_also,
    bind_router,
    new_context,
    protects_network,
    read_descriptor,
    resolve,
)
from gradsum.scheduler.coordinator import recorder, table_directory
from gradsum.scheduler.coordinator.connections import Connections
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.endings import Endings, find_leader
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.jobs.hosted_job import (
    JobFactory,
    claim_journal,
    require_no_hosted_job,
)
from gradsum.scheduler.coordinator.jobs.rate_limits import ConnectionLimits
from gradsum.scheduler.coordinator.jobs.service_core import ServiceCore
from gradsum.scheduler.coordinator.jobs.service_limits import ServiceLimits
from gradsum.scheduler.coordinator.journal.default import (
    DefaultJournals,
    find_folder,
    warn_no_journal,
)
from gradsum.scheduler.coordinator.journal.file import JournalFile, JournalFiles
from gradsum.scheduler.coordinator.journal.health import JournalHealth
from gradsum.scheduler.coordinator.journaled_core import (
    JournaledCore,
    read_coordinator_id,
    require_same_size,
)
from gradsum.scheduler.coordinator.key_rules import check_key
from gradsum.scheduler.coordinator.meetings import Meetings
from gradsum.scheduler.coordinator.members.admission import decode
from gradsum.scheduler.coordinator.members.events import (
    Action,
    Closing,
    ConnectionsRefused,
    Event,
    InvalidMessage,
    JobOver,
    Log,
    Received,
    SaveTuning,
    Send,
    Stop,
    Tick,
)
from gradsum.scheduler.coordinator.members.job_settings import Config, config_of
from gradsum.scheduler.coordinator.members.member import ROLES
from gradsum.scheduler.coordinator.members.silent_job import RECLAIM_AFTER
from gradsum.scheduler.coordinator.monitoring import CoordinatorMonitoring, JobView, ServiceView
from gradsum.scheduler.coordinator.own_status import OwnStatus
from gradsum.scheduler.coordinator.service_commands import describe_commands, format_command
from gradsum.scheduler.tuning.tune_file import TuneFile
from gradsum.scheduler.tuning.tune_record import TuneRecord
from gradsum.settings.table import Settings
from gradsum.system import open_files, textfile
from gradsum.system.service_notify import StatusLine, notify
from gradsum.tracing.recorder import FlightRecorder

_ENDING_POLL = 0.2  # seconds
_LOG = logging.getLogger("gradsum.coordinator")

BATCH_SIZE: Final = 256  # messages handled between two checks of clock and signals

MAX_FULL_BATCHES: Final = 100
"""Maximum consecutive full batches before deadlines are checked anyway.

After this process was paused (stopped or swapped out), queued heartbeats must be read before any
member is declared unresponsive.
"""

LINGER_MS: Final = 1000  # time allowed for flushing messages at exit

_ADOPTED: Final = -1  # no exit code: the daemon has taken over journals, and is built anew

CreateService = Callable[[JournalFile | DefaultJournals | None, Address], ServiceCore]


def run(
    settings: Settings,
    host: str,
    port: int,
    workers: int,
    servers: int,
    once: bool,
    port_file: Path | None = None,
    elastic: tuple[int, int] = (0, 0),
    journal: Path | None = None,
    jobs: int = 0,
    shares: Sequence[tuple[str, float]] = (),
    outlives_job: bool = False,
    stands_by: bool = False,
    other_hosts: Sequence[str] = (),
    min_servers: int = 0,
) -> int:
    """Run the coordinator until it receives a signal.

    Args:
        settings: The coordinator's settings.
        host: Address to listen on.
        port: Port to listen on.
        workers: Workers required to start a job, or with ``jobs`` the maximum per job. With 0, jobs
            may have any size.
        servers: Servers required to start a job, or 0 for those that exist.
        once: Exit after the first job.
        port_file: File to write the bound address to.
        elastic: Minimum and maximum workers. A minimum of 0 means fixed membership, and a maximum
            of 0 means the initial number.
        journal: File in which to persist state, and from which to resume. By default, one in the
            user's state directory.
        jobs: Maximum concurrent jobs, or 0 for any number. With ``workers``, 0 means one.
        shares: Bandwidth weights by job name pattern.
        outlives_job: On SIGTERM, wait for the end of a running job.
        stands_by: Run a job only while the launcher that has started this process says so.
        other_hosts: Further numeric addresses to listen on, with the same port.
        min_servers: Servers with which a job starts if the others are late, or 0 for all.

    Returns:
        The exit code: 0, 1 for a failed or interrupted job, or 130 for SIGINT.

    Raises:
        ConfigError: If the address cannot be bound or the arguments are invalid.
    """
    if jobs and once:
        raise ConfigError(
            "--jobs cannot be combined with --once",
            hint="remove --once: a multi-job service runs until it is stopped",
        )
    is_service = bool(jobs) or not workers
    for flag, is_given in (
        ("--once", once),
        ("--outlive-job", outlives_job),
        ("--stand-by", stands_by),
    ):
        if is_given and not workers:
            raise ConfigError(
                f"{flag} requires --workers",
                hint=f"add --workers N for a coordinator of one job, or remove {flag}",
            )
    if shares and not is_service:
        raise ConfigError(
            "--share requires --jobs if --workers is given",
            hint="add --jobs, or remove --share: a single job gets all the bandwidth",
        )
    tune_file = TuneFile(Path(settings.tune_file)) if settings.tune and settings.tune_file else None
    learnt = tune_file.records if tune_file else {}
    # A coordinator that ends with its job has no use for another one.
    if settings.reclaim_after is None and not (settings.launcher or once or stands_by):
        settings = replace(settings, reclaim_after=RECLAIM_AFTER)
    size = workers or max(1, *elastic)  # for a service, this only checks the options
    needed = servers or min_servers or 1
    config = config_of(settings, size, needed, elastic, learnt, min_servers)
    config = replace(config, runs_once=once, machine=machine())
    file = None if journal is None else JournalFile(journal)
    create_service = None
    if is_service:
        terms = ServiceLimits(jobs, needed, workers, config.elastic, min_servers)
        create_service = partial(
            _create_service, settings, terms, elastic, learnt, shares, takes_all_servers=not servers
        )
    elif journal is not None and file is not None:
        require_no_hosted_job(journal)
        require_same_size(file.durable, config)
    command = None
    # Nobody finds a coordinator again on a port that the system chooses, and a launcher passes
    # --journal if it restarts its own.
    if journal is None and port and not settings.launcher and not stands_by:
        command = (PROTOCOL, host, port, workers, servers, elastic, is_service)
    shows_commands = not (workers or jobs) or settings.origin("bind") == "default"
    open_files.raise_soft_limit()
    if shortage := open_files.limit_warning(config.places):
        _LOG.warning("%s", shortage)
    while True:
        with contextlib.ExitStack() as sockets:
            daemon = CoordinatorDaemon(
                sockets,
                settings,
                host,
                port,
                config,
                once,
                tune_file,
                file,
                create_service,
                stands_by,
                command,
                other_hosts,
            )
            code = uvloop.run(daemon.serve(port_file, outlives_job, shows_commands=shows_commands))
            if code != _ADOPTED:
                # The loop has removed its handlers, and a closing terminal sends SIGHUP twice.
                signal.signal(signal.SIGHUP, signal.SIG_IGN)
                return code


def _create_service(
    settings: Settings,
    terms: ServiceLimits,
    elastic: tuple[int, int],
    learnt: Mapping[str, TuneRecord],
    shares: Sequence[tuple[str, float]],
    journal: JournalFile | DefaultJournals | None,
    address: Address,
    *,
    takes_all_servers: bool,
) -> ServiceCore:
    """Create the core of a multi-job service and resume the jobs in its journals."""

    def configure(workers: int) -> Config:
        least, most = elastic
        bounds = min(least, workers), max(most, workers) if most else 0
        config = config_of(settings, workers, terms.servers, bounds, learnt, terms.min_servers)
        return replace(config, machine=machine(), worker_limit=bounds[1] or terms.workers)

    now = time.monotonic()
    name = secrets.token_hex(8)
    holder = f"pid {os.getpid()} on {socket.gethostname()}"
    files = JournalFiles()
    if isinstance(journal, DefaultJournals):
        name = journal.read_coordinator_id() or name
        files = journal
    elif journal is not None:
        name = claim_journal(journal, terms.servers, holder, name, now)
    maker = JobFactory(
        name,
        holder,
        configure,
        lambda: secrets.token_bytes(16),
        None if journal is None else journal.path,
        dict.fromkeys(ROLES, 0),
        shares,
        files,
        takes_all_servers,
    )
    server_command = format_command("server", address, settings)
    return ServiceCore(terms, name, maker.begin, maker.resume(now), server_command)


def _open_default_journals(
    sockets: contextlib.ExitStack,
    command: object,
    addresses: Sequence[Address],
    keys: Keys | None,
    *,
    inherits: bool,
) -> DefaultJournals | None:
    """Return the default journals of the coordinator that has just bound ``addresses``.

    With ``inherits``, they include those of coordinators with other options.
    They are closed before the socket, so the next process that binds the address can lock them.
    """
    folder = find_folder(os.environ)
    if folder is None:
        warn_no_journal("neither HOME nor XDG_STATE_HOME names a directory")
        return None
    key = b"" if keys is None else keys.public
    places = [(identify_network(), str(address), key) for address in addresses]
    inherited = places if inherits else ()
    journals = DefaultJournals(folder, (command, key), places[0], time.time(), inherited)
    sockets.callback(journals.close)
    return journals


def _offer_private_key(
    sockets: contextlib.ExitStack, settings: Settings, keys: Keys | None, host: str, port: int
) -> None:
    """Let the other processes of this user find the private key, if the service has one."""
    if keys is None or not keys.is_private:
        return
    with contextlib.suppress(Unreachable):  # binding the port reports that
        address = Address(resolve(host), port)
        if is_loopback(address.host):
            offer = private_key.Offer(address, settings.private_key or "")
            sockets.callback(offer.close)


def _identify_worker_key(keys: Keys | None) -> str:
    """Return the ID of the worker key in a coordinator's directory, which its launcher uses."""
    if keys is None or keys.is_private:
        return ""
    public = Keys(keys.folder, "worker").public
    return keys.allowed_keys().get(public) or make_key_id("", public)


class CoordinatorDaemon:
    """The socket, timer and signal handlers of one coordinator."""

    def __init__(
        self,
        sockets: contextlib.ExitStack,
        settings: Settings,
        host: str,
        port: int,
        config: Config,
        once: bool,
        tune_file: TuneFile | None,
        journal: JournalFile | None,
        create_service: CreateService | None = None,
        stands_by: bool = False,
        command: object = None,
        other_hosts: Sequence[str] = (),
    ) -> None:
        """Set up the coordinator's state machine and bind its sockets.

        ``create_service`` builds a multi-job state machine, to use instead of a single-job one.
        With ``command``, which is what a restart must repeat, it keeps default journals.
        ``sockets`` closes all that was opened, also if a later step fails: terminating a ZeroMQ
        context blocks while one of its sockets is open.
        """
        http = open_for(settings)
        keys = keys_of(settings, "coordinator")
        context = new_context()
        sockets.callback(context.term)
        self._authenticator = None if keys is None else Authenticator(context, keys)
        if self._authenticator is not None:
            sockets.callback(self._authenticator.close)
        if port:  # a process that already waits for it gets the key as soon as it is refused
            _offer_private_key(sockets, settings, keys, host, port)
        self._router, self._address = bind_router(
            context,
            host,
            port,
            max_message=CONTROL_LIMIT,
            insecure=settings.insecure,
            heartbeat=settings.heartbeat,
            authenticator=self._authenticator,
        )
        sockets.callback(self._router.close, LINGER_MS)
        if not port:
            _offer_private_key(sockets, settings, keys, *self._address)
        self._guard = guard = PortGuard(2 * CONTROL_LIMIT)  # a first message may be of any kind
        sockets.callback(guard.close)
        guard.addresses.add(self._address)
        self._disconnects = Disconnects(
            self._router, self._authenticator, lambda new: guard.watch(new, time.monotonic())
        )
        sockets.callback(self._disconnects.close)
        others = [Address(other, self._address.port) for other in other_hosts]
        for other in others:
            is_safe = settings.insecure or protects_network(self._authenticator)
            bind_also(self._router, other, safe=is_safe)
            guard.addresses.add(other)
        self._commands = describe_commands(self._address, other_hosts, settings)
        if not is_loopback(self._address.host) and self._authenticator is None:
            _LOG.warning("listening on %s without authentication (--insecure)", self._address)
        self._config = config
        self._once = once
        self._origin = {"launched": True} if settings.launcher else {}  # by node 0 of its job
        self._tune_file = tune_file
        self._journal = journal
        self._limits = None if create_service is None else ConnectionLimits()
        owner = (settings.launcher or "") if stands_by else ""
        self._has_roles = keys is not None and not keys.is_private
        self._owner_key = _identify_worker_key(keys) if stands_by else ""
        self._defaults = None
        if command is not None:
            # With --min-workers, a job whose script expects fixed members would become elastic.
            inherits = create_service is not None and not config.elastic
            self._defaults = _open_default_journals(
                sockets, command, [self._address, *others], keys, inherits=inherits
            )
        self._core: CoordinatorCore | ServiceCore
        self._step: Callable[[Event, float], list[Action]]
        if create_service is None:
            self._create_core(owner)
        else:
            self._core = create_service(journal or self._defaults, self._address)
            self._step = self._core.step
        if self._defaults is not None:
            self._defaults.try_writing()
        self._has_adopted = False
        self._has_failed = False  # the job of --once has, so that no other one may begin
        self._is_leftover = self._awaits_default_job()
        self._tables = table_directory.TableDirectory(settings.lease)
        self._meetings = Meetings(is_elastic=config.elastic)
        self._endings = Endings(settings.lease)
        self._recorder = FlightRecorder("coordinator", settings.flight)
        core = self._core
        self._view = view = ServiceView(core) if isinstance(core, ServiceCore) else JobView(core)
        health = None if journal is None else JournalHealth(journal)
        self._monitoring = CoordinatorMonitoring(
            http, view, self._tables, health, self._has_default_journal
        )
        self._own_status = OwnStatus(view, self._monitoring.extend, is_launched=config.is_launched)
        self._limited = RateLimited(_LOG, 5.0)
        self._junk_count = 0
        self._turned_away = 0
        self._full_batches = 0  # consecutive batches that did not drain the socket
        self._overdue_batches = 0  # batches that began after the next deadline
        self._senders: set[bytes] = set()  # of those batches
        self._reading_since = 0.0  # when the first of them began
        self._connections = Connections()
        self._events: list[Event] = []
        self._deflated: dict[bytes, bytes] = {}  # the long messages of the current event
        self._timer: asyncio.TimerHandle | None = None
        self._status_line = StatusLine(view.headline)
        self._exit_code: asyncio.Future[int] | None = None
        self._stopping: tuple[str, int] | None = None  # the signal and exit code, while jobs save

    def _create_core(self, owner: str) -> None:
        """Create the state machine of a single job, and resume the job in its journal."""
        journal = self._journal
        if self._defaults is not None:
            journal = self._defaults.open(self._defaults.path)
        name = read_coordinator_id(journal) or secrets.token_hex(8)
        core = CoordinatorCore(self._config, name, lambda: secrets.token_bytes(16), owner)
        self._core = core
        self._step = core.step
        if journal is None:
            return
        holder = f"pid {os.getpid()} on {socket.gethostname()}, listening on {self._address}"
        self._step = JournaledCore(core, journal, holder, time.monotonic()).step
        if core.members.job is not None:
            _LOG.info("job %r is resumed", core.members.job)

    def _announce(self, port_file: Path | None, commands: Sequence[str]) -> None:
        """Publish the listening address on stdout and in the port file."""
        if port_file is not None:
            try:
                textfile.announce(port_file, str(self._address))
            except ConfigError:
                if not self._origin:  # a launcher also reads the line below
                    raise
        expected = f"{self._config.workers} workers, {self._config.servers} servers expected"
        if isinstance(self._core, ServiceCore):
            expected = self._core.terms.describe()
        lines = [f"coordinator ready on {self._address} ({expected})", *commands]
        sys.stdout.write("".join(f"{line}\n" for line in lines))
        sys.stdout.flush()
        notify("READY=1", self._status_line.text())

    async def serve(
        self, port_file: Path | None, outlives_job: bool = False, *, shows_commands: bool = False
    ) -> int:
        """Serve until a signal or, with ``once``, until the job ends. Return the exit code."""
        loop = asyncio.get_running_loop()
        self._exit_code = loop.create_future()
        self._handle_signals(loop, outlives_job=outlives_job)
        self._announce(port_file, self._commands if shows_commands else ())
        self._monitoring.start()
        watched = (int(self._router.getsockopt(zmq.FD)), self._disconnects.descriptor)
        for descriptor in watched:
            loop.add_reader(descriptor, self._wake)
        self._wake()
        try:
            return await self._exit_code
        finally:
            self._monitoring.close()
            for descriptor in watched:
                loop.remove_reader(descriptor)
            if self._timer is not None:
                self._timer.cancel()

    def _wake(self) -> None:
        """Handle a batch of messages, closed connections, and a deadline that has passed."""
        if not self._overdue_batches:
            self._reading_since = time.monotonic()
        emptied = not all(self._receive() for _ in range(BATCH_SIZE))
        self._full_batches = 0 if emptied else self._full_batches + 1
        self._events += [self._connections.close(peer) for peer in self._disconnects.take()]
        if self._authenticator is not None and self._authenticator.refused != self._turned_away:
            self._turned_away = self._authenticator.refused
            self._events.append(ConnectionsRefused(self._turned_away))
        self._process_events()
        if emptied or self._full_batches >= MAX_FULL_BATCHES:
            if time.monotonic() >= self._guard.due:
                self._guard.check(time.monotonic())
        deadline = self._next_deadline()
        due = deadline is not None and self._reading_since >= deadline
        self._overdue_batches += 1
        # A ROUTER reads from its peers in turn, so two rounds include all that had sent anything.
        has_heard_all = self._overdue_batches * BATCH_SIZE > 2 * len(self._senders)
        if due and (emptied or has_heard_all or self._overdue_batches >= MAX_FULL_BATCHES):
            if signal.SIGTERM in signal.sigpending():  # see system/held_signal.py
                self._events.append(Closing())
            self._events.append(Tick())
            self._process_events()
            due = False
        if not due:
            self._overdue_batches = 0
            self._senders.clear()
        if self._stopping is not None and not self._is_any_job_saving():
            self._finish_stop(*self._stopping)
        self._status_line.soon()
        self._set_timer()

    def _next_deadline(self) -> float | None:
        deadlines = self._core.next_deadline(), self._tables.next_deadline()
        return min((each for each in deadlines if each is not None), default=None)

    def _set_timer(self) -> None:
        """Schedule the next wake-up: now if messages are queued, else at the next deadline."""
        if self._exit_code is None or self._exit_code.done():
            return
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if int(self._router.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            loop.call_soon(self._wake)
            return
        deadline = self._next_deadline()
        deadline = min(self._guard.due, math.inf if deadline is None else deadline)
        if deadline < math.inf:
            self._timer = loop.call_later(max(0.0, deadline - time.monotonic()), self._wake)

    def _receive(self) -> bool:
        """Receive and process one message. Return False if none is queued."""
        try:
            frames = self._router.recv_multipart(zmq.NOBLOCK, copy=False)
        except zmq.Again:
            return False
        peer = frames[0].bytes
        self._senders.add(peer)
        limits = self._limits
        if is_greeting(peer, frames[1:]):
            self._disconnects.read_events()
            with contextlib.suppress(ProtocolError):
                self._guard.exempt(read_descriptor(frames[1]))
            return True
        if limits and not limits.admits(peer, len(frames[-1]), time.monotonic()):
            self._log_junk(peer, "the connection exceeded its rate limit")
            return True
        try:
            self._disconnects.note(descriptor := read_descriptor(frames[-1]), peer)
            if len(frames) != 2:
                raise ProtocolError(
                    f"the peer sent a message of {len(frames) - 1} frames, expected 1"
                )
            message = decode(frames[1].buffer)
            self._guard.exempt(descriptor)
            key = str(frames[1].get("User-Id")) if self._has_roles else ""
            self._admit(peer, message, key)
        except ProtocolError as error:
            self._log_junk(peer, error.message)
        self._process_events()
        return True

    def _admit(self, peer: bytes, message: object, key: str) -> None:
        """Take a message that has come with a key of this ID, if that key may send it."""
        self._has_adopted = self._has_adopted or self._adopts_journals(message)
        if self._has_adopted:
            return  # members repeat their requests when they have reconnected
        several, refusal = self._limits is not None, None
        if self._has_roles:
            refusal = check_key(message, key, several=several, owner=self._owner_key)
        if refusal is not None:
            self._log(logging.WARNING, f"a process is refused: {refusal.message}", "refused", "")
            self._send(peer, CONTROL.encode(refusal))
        elif isinstance(message, EndingReport):
            self._answer_ending(peer, message, key)
        elif isinstance(message, Hello) and message.role == "worker" and self._has_failed:
            self._exit(1)
        elif isinstance(message, Hello):
            self._events += self._connections.receive(peer, message._replace(key=key))
        else:
            self._events += self._connections.receive(peer, message)

    def _answer_ending(self, peer: bytes, report: EndingReport, key: str) -> None:
        jobs = [core.members for core in self._view.cores if core.members.job == report.job]
        if any(not members.key for members in jobs):
            key = ""  # a job from an older journal may have launchers with any keys
        leader = find_leader(report, (each for job in jobs for each in job.workers.values()))
        reply = self._endings.answer(report, time.monotonic(), key, leader)
        if report.stage == Ending.REPEATING and reply.outcome is None:
            self._core.reopen_job(report.job, report.launcher)
        self._send(peer, CONTROL.encode(reply))
        for members in jobs:
            if members.sealed and members.outage_limit:
                self._send(peer, CONTROL.encode(HeartbeatReply(0, 0, 0, (), members.outage_limit)))

    def _process_events(self) -> None:
        """Process all queued events, including disconnects that are detected while sending."""
        while self._events:
            event = self._events.pop(0)
            actions = self._route(event)
            recorder.record_step(self._recorder, self._core, event, actions)
            encoded: dict[int, bytes] = {}
            self._deflated.clear()
            for action in actions:
                if isinstance(action, Send) and (data := encoded.get(id(action.message))):
                    self._send(action.peer, data)
                    continue
                match action:
                    case Send(peer, StatusReply(req, status)):
                        reply = StatusReply(req, self._monitoring.extend(status) | self._origin)
                        self._send(peer, CONTROL.encode(reply))
                    case Send(peer, HeartbeatReply() as beat) if beat.patience:
                        self._disconnects.keep_open(peer, beat.patience)
                        self._send(peer, CONTROL.encode(beat))
                    case Send(peer, message):
                        encoded[id(message)] = data = CONTROL.encode(message)
                        self._send(peer, data)
                    case Log(level, text, key, job):
                        self._log(logging.getLevelName(level.upper()), text, key, job)
                    case InvalidMessage(peer, text):
                        self._log_junk(peer, text)
                    case SaveTuning(record) if self._tune_file is not None:
                        self._tune_file.keep(record)
                    case Dump(reason):
                        self._dump(reason)
                    case JobOver(failed, outcome, owners):
                        self._monitoring.finish(outcome)
                        self._own_status.record_end(owners)
                        if self._once and not self._is_leftover:
                            self._exit_after_job(outcome.state, failed=failed)
            self._is_leftover = self._is_leftover and self._awaits_default_job()

    def _route(self, event: Event) -> list[Action]:
        """Pass an event to the core, the directory of table servers or both."""
        if isinstance(event, Received) and isinstance(event.message, Meet):
            return [Send(event.peer, self._meetings.answer(event.message, time.monotonic()))]
        if isinstance(event, Received):
            if isinstance(event.message, StatusQuery) and event.message.job == ORIGIN:
                origin = StatusReply(event.message.req, {"launched": bool(self._origin)})
                self._send(event.peer, CONTROL.encode(origin))
                return []
            if isinstance(event.message, StatusQuery) and event.message.job.startswith(OWN_JOB):
                status = self._own_status.describe(event.message.job.removeprefix(OWN_JOB))
                self._send(event.peer, CONTROL.encode(StatusReply(event.message.req, status)))
                return []
            tables = isinstance(event.message, table_directory.MESSAGES)
            return self._step_core(self._tables.step if tables else self._step, event)
        actions = self._step_core(self._tables.step, event)
        deadline = self._core.next_deadline()
        if isinstance(event, Tick) and (deadline is None or time.monotonic() < deadline):
            return actions  # only the lease of a table server has expired
        return actions + self._step_core(self._step, event)

    def _step_core(
        self, step: Callable[[Event, float], list[Action]], event: Event
    ) -> list[Action]:
        """Pass an event to a core and return its actions.

        An event that raises is logged and skipped, so that a bug cannot terminate running jobs.
        """
        try:
            return step(event, time.monotonic())
        except Exception as error:
            what = type(event.message if isinstance(event, Received) else event).__name__
            if self._limited.bug(what, error):
                self._dump(f"a bug: {what} was skipped")
            return []

    def _send(self, peer: bytes, data: bytes) -> None:
        if len(data) >= deflation.MIN_BYTES and self._is_current_member(peer):
            if data not in self._deflated:
                self._deflated[data] = deflation.deflate(data)
            data = self._deflated[data]
        try:
            self._router.send(peer, MORE)  # send_multipart is slower
            self._router.send(data, zmq.NOBLOCK)
        except zmq.Again:
            self._limited.log(logging.WARNING, "full", "a peer's queue is full; message dropped")
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            self._events.append(self._connections.close(peer))

    def _is_current_member(self, peer: bytes) -> bool:
        """Return whether a peer is a member with this protocol. Commands may be older."""
        members = (core.members.by_peer(peer) for core in self._view.cores)
        return any(member and member.hello.protocol == PROTOCOL for member in members)

    def _log(self, level: int, text: str, key: str, job: str) -> None:
        if key:
            self._limited.log(level, key, "%s", text)
        else:
            self._monitoring.note(logging.getLevelName(level).lower(), text, job)
            _LOG.log(level, "%s", text)

    def _log_junk(self, peer: bytes, text: str) -> None:
        self._junk_count += 1
        self._limited.log(
            logging.WARNING,
            "junk",
            "ignored (%d so far), peer %s: %s",
            self._junk_count,
            peer.hex()[:32],
            text,
        )

    def _request_dumps(self) -> None:
        """Make all processes write their flight records."""
        self._events.append(Dump("SIGUSR1 to the coordinator"))
        self._process_events()

    def _dump(self, reason: str) -> None:
        self._recorder.write(reason, None, lambda: recorder.snapshot(self._core), lambda key: "")

    def _exit_after_job(self, state: str, *, failed: bool) -> None:
        if not failed:
            self._exit_after_launchers()
        elif state == "stopped":
            self._exit(1)
        else:
            self._has_failed = True
            self._exit_after_failure()

    def _exit_after_launchers(self) -> None:
        """Exit once the launchers of the job that has ended know its leader's fate (E14)."""
        if self._core.phase is JobPhase.RUNNING:  # they repeat its ending
            return
        if self._endings.has_followers(time.monotonic()):
            asyncio.get_running_loop().call_later(_ENDING_POLL, self._exit_after_launchers)
        else:
            self._exit(0)

    def _exit_after_failure(self) -> None:
        """Do the same for a job that has failed, until a launcher starts a worker again.

        Workers that end with ``os._exit`` look lost, although their commands may still succeed.
        """
        if self._endings.has_followers(time.monotonic(), self._config.silence):
            asyncio.get_running_loop().call_later(_ENDING_POLL, self._exit_after_failure)
        else:
            self._exit(1)

    def _handle_signals(self, loop: asyncio.AbstractEventLoop, *, outlives_job: bool) -> None:
        terminate = self._stop_after_job if outlives_job else self._stop
        loop.add_signal_handler(signal.SIGINT, self._stop, signal.SIGINT)
        loop.add_signal_handler(signal.SIGTERM, terminate, signal.SIGTERM)
        if self._config.is_launched:  # its workers need it to save, and then its launcher ends it
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
        elif signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as it is under nohup
            loop.add_signal_handler(signal.SIGHUP, terminate, signal.SIGHUP)
        loop.add_signal_handler(signal.SIGUSR1, self._request_dumps)

    def _stop_after_job(self, number: int) -> None:
        name = signal.Signals(number).name
        phase = self._core.phase
        if phase is JobPhase.RUNNING and not self._awaits_default_job():
            _LOG.info("%s: exiting when the job has ended", name)
            self._once = True
        elif phase is JobPhase.IDLE and self._endings.has_followers(time.monotonic()):
            _LOG.info("%s: exiting when the command of the job's leader has ended", name)
            self._once = True
            self._exit_after_launchers()
        else:
            self._stop(number)

    def _has_default_journal(self) -> bool:
        return self._defaults is not None and not self._defaults.failure

    def _awaits_default_job(self) -> bool:
        """Return whether the only job comes from a default journal, and no worker is back.

        It may have ended long ago, so it is not the job that ``--once`` or ``--outlive-job`` mean.
        """
        if self._defaults is None or not isinstance(self._core, CoordinatorCore):
            return False
        return self._core.silence.resumed.awaits_workers

    def _adopts_journals(self, message: object) -> bool:
        """Start over if a message comes from a job that has run before a reboot, and say so."""
        if self._defaults is None or not isinstance(message, Heartbeat):
            return False
        if self._core.phase is not JobPhase.IDLE or not self._defaults.adopt(message.token):
            return False
        _LOG.info("a member of the job from before the restart is back; reading its journal")
        if self._exit_code is not None and not self._exit_code.done():
            self._exit_code.set_result(_ADOPTED)
        return True

    def _stop(self, number: int) -> None:
        """Handle SIGTERM, SIGHUP and SIGINT.

        After the first two, a job with a journal keeps running and a restarted coordinator resumes
        it. Otherwise the job saves, if it can, and ends.
        """
        if number == signal.SIGHUP and self._stopping is not None:
            return  # a terminal that closes sends it twice
        name = signal.Signals(number).name
        idle = self._core.phase is JobPhase.IDLE
        # A script may end the service as soon as its own launcher has exited. Those of the other
        # machines learn the outcome only with their next report, and would fail without it.
        if idle and self._endings.owes_outcome(time.monotonic(), self._config.silence):
            asyncio.get_running_loop().call_later(_ENDING_POLL, self._stop, number)
            return
        has_journal = self._journal is not None or self._has_default_journal()
        if has_journal and number != signal.SIGINT and self._has_job_to_resume():
            _LOG.info(
                "stopped by %s; the job continues, and a coordinator started with the same "
                "command will resume it",
                name,
            )
            self._exit(0)
            return
        _LOG.info("stopped by %s", name)
        self._save_and_exit(number, 130 if number == signal.SIGINT else int(not idle))

    def _save_and_exit(self, number: int, code: int) -> None:
        """Exit when the jobs have saved, or at once on a second signal."""
        name = signal.Signals(number).name
        # A launcher lets SIGTERM through only after it has given the job its time to save.
        is_overdue = self._config.is_launched and number == signal.SIGTERM
        if self._stopping is None and not is_overdue:
            self._events.append(Stop(name, saves_first=True))
            self._process_events()
            if self._is_any_job_saving():
                _LOG.info("waiting for the jobs to save (repeat the signal to end them at once)")
                self._stopping = name, code
                self._set_timer()
                return
        self._finish_stop(name, code)

    def _has_job_to_resume(self) -> bool:
        """Return whether there is a job that ``gradsum stop`` has not ended."""
        cores = (core for core in self._view.cores if core.phase is not JobPhase.IDLE)
        return any(not core.members.stopped or core.is_saving_for_stop for core in cores)

    def _is_any_job_saving(self) -> bool:
        return any(core.is_saving_for_stop for core in self._view.cores)

    def _finish_stop(self, name: str, code: int) -> None:
        self._exit(code)
        self._events.append(Stop(name))
        self._process_events()

    def _exit(self, code: int) -> None:
        if self._exit_code is not None and not self._exit_code.done():
            notify("STOPPING=1")
            self._exit_code.set_result(code)
