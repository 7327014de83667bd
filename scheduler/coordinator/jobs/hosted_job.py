"""One job of a multi-job service: its core, journal and connections.

An exception in one core is logged and its event skipped, without affecting other jobs.

With ``--journal FILE``, each job has its own file next to FILE, named by a hash of the job's name
and deleted when the job ends. FILE itself holds the service's ID and is locked while the
coordinator runs. Default journals have only the jobs' files.
"""

from __future__ import annotations

import contextlib
import glob
import logging
import math
import re
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.proto.control import Dump, Hello
from gradsum.scheduler.coordinator.changes.registry import Place
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.jobs.kept_servers import list_dispensable
from gradsum.scheduler.coordinator.journal.file import JournalFile, JournalFiles, name_journal
from gradsum.scheduler.coordinator.journaled_core import JournaledCore
from gradsum.scheduler.coordinator.members.durable_state import DurableState, Service
from gradsum.scheduler.coordinator.members.events import Action, Event, Log, Received
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import SERVER, WORKER, MemberState

Step = Callable[[Event, float], list[Action]]

ERROR_BACKOFF: Final = 1.0  # seconds until a core that raised gets its next Tick

_LOG = logging.getLogger("gradsum.coordinator")


def _noop() -> None:
    """Do nothing. This is the cleanup callback of a job without a journal."""


@dataclass(slots=True, eq=False)
class HostedJob:
    """A job in a multi-job service.

    ``step`` passes an event to its core, through the journal if there is one. ``close`` releases
    the journal and ``drop`` deletes it.
    """

    job: str
    core: CoordinatorCore
    step: Step
    close: Callable[[], None] = _noop
    drop: Callable[[], None] = _noop
    peers: dict[bytes, str] = field(default_factory=dict)  # roles, by routing ID
    pulses: set[bytes] = field(default_factory=set)  # routing IDs of pulse connections
    over: bool = False  # finished: the core only replies to remaining workers
    backoff_until: float = (
        0.0  # no Tick before this time, so that a faulty core cannot starve others
    )
    run: str = ""  # the job's run ID
    short_since: float | None = None  # since when it has lacked a server that it could use
    # The bytes of its servers and relays. An older journal has only a job's fraction of them.
    memory: dict[Place, int] = field(default_factory=dict)

    def take(self, event: Event, now: float) -> list[Action]:
        """Pass an event to the job's state machine and return its actions. Log any exception."""
        try:
            return self.step(event, now)
        except Exception:
            self.backoff_until = now + ERROR_BACKOFF
            what = type(event.message if isinstance(event, Received) else event).__name__
            text = f"job {self.job!r}: {what} was skipped; this is a bug in gradsum, please report"
            return [
                Log("error", f"{text} it:\n{traceback.format_exc()}", f"bug {self.job}"),
                Dump(f"a bug: {what} of job {self.job!r} was skipped"),
            ]

    @property
    def deadline(self) -> float:
        """The time at which the job's timeouts must next be checked, or infinity if none is
        pending.
        """
        due = None if self.over else self.core.next_deadline()
        return math.inf if due is None else max(due, self.backoff_until)

    @property
    def is_open(self) -> bool:
        """Whether the job has begun, and has neither failed nor ended."""
        return not self.over and self.core.phase not in (JobPhase.IDLE, JobPhase.FAILED)

    @property
    def is_starting(self) -> bool:
        """Whether the job has no plan yet."""
        return not self.over and self.core.phase in (JobPhase.IDLE, JobPhase.WAITING)

    @property
    def awaits_workers(self) -> bool:
        """Whether the job comes from a journal, and none of its workers is back (E18b)."""
        return self.core.silence.resumed.awaits_workers

    @property
    def missing_servers(self) -> int:
        """How many servers the job still needs, also to replace those that are draining."""
        if not self.is_open:
            return 0
        return max(0, self.core.config.servers - self.core.members.count_staying_servers())

    @property
    def agents(self) -> set[str]:
        """The IDs of the agents (``gradsum server``) that started this job's servers."""
        hellos = [server.hello for server in self.core.members.servers.values()]
        return {hello.launcher for hello in hellos + self.core.left_out.hellos} - {""}

    def may_use(self, server: Hello) -> bool:
        """Return whether the job may get a server, given who has started that."""
        if server.owner:
            return self.core.members.owns(server)
        if server.is_further_process:
            return server.run in self.core.members.shards
        return server.launcher not in self.agents

    def has_released(self, peer: bytes, hello: Hello) -> bool:
        """Return whether a Hello comes from a server that is no longer the job's."""
        if hello.role != SERVER or self.core.left_out.holds(peer):
            return False
        return self.core.members.find_process(peer, hello) is None

    def server_peers(self) -> Iterator[bytes]:
        """Yield the ZeroMQ routing IDs of the job's servers and relays."""
        yield from [peer for peer, role in self.peers.items() if role != WORKER]


class JobFactory(NamedTuple):
    """Creates and resumes the jobs of a multi-job service.

    Attributes:
        name: The service's ID (E9).
        holder: Describes this process to others that try to lock the same journals.
        configure: Returns the configuration for a world size.
        evicted: Counts lost members over all jobs, including finished ones.
        shares: Bandwidth weights by job name pattern. The first match wins.
        files: Opens the jobs' journals, whose names begin with that of ``journal``.
        takes_all_servers: Whether a job starts on all idle servers, and not only on those it needs.
    """

    name: str
    holder: str
    configure: Callable[[int], Config]
    make_token: Callable[[], bytes]
    journal: Path | None = None
    evicted: dict[str, int] | None = None
    shares: Sequence[tuple[str, float]] = ()
    files: JournalFiles = JournalFiles()
    takes_all_servers: bool = False

    def begin(self, job: str, workers: int, now: float) -> HostedJob:
        """Create a new job.

        Raise ConfigError if it has too many workers or its journal cannot be written.
        """
        config = self._config(job, workers)
        if self.journal is None:
            return self._create(job, config, None, now)
        return self._create(job, config, self.files.create(name_journal(self.journal, job)), now)

    def resume(self, now: float) -> Iterator[HostedJob]:
        """Yield the jobs found in the journals, logging and skipping corrupt files."""
        if self.journal is None:
            return
        for path in _find_job_journals(self.journal):
            try:
                file = self.files.open(path)
            except ConfigError as error:
                _LOG.error("a job cannot be resumed: %s", error)
                continue
            if file is None:
                continue
            job = file.durable.job
            service = file.durable.service
            if not job or service is None:
                file.delete()
                continue
            config = replace(self._config(job, service.workers), servers=service.servers)
            _LOG.info("job %r is resumed", job)
            yield self._create(job, _keep_elastic(config, file.durable), file, now)

    def _config(self, job: str, workers: int) -> Config:
        fitting = (share for pattern, share in self.shares if fnmatchcase(job, pattern))
        return replace(self.configure(workers), one_job=True, share=next(fitting, 1.0))

    def _create(self, job: str, config: Config, file: JournalFile | None, now: float) -> HostedJob:
        core = CoordinatorCore(config, self.name, self.make_token)
        if self.takes_all_servers:
            core.members.takes_all_servers = True
            core.members.list_dispensable = partial(list_dispensable, core)
        if self.evicted is not None:
            core.members.evicted = self.evicted
        if file is None:
            return HostedJob(job, core, core.step)
        step = JournaledCore(core, file, self.holder, now).step
        return HostedJob(job, core, step, file.close, file.delete, run=core.members.run)


def _keep_elastic(config: Config, durable: DurableState) -> Config:
    """Return the configuration of a resumed job whose workers have changed, which is elastic.

    An operator may have dropped ``--min-workers``, which no journal stores. The job then goes on
    with the workers that it has, since it cannot be known whether fewer would do.
    """
    if config.elastic or durable.plan is None:
        return config
    planned = dict(durable.plan.members).keys()
    seats = [seat for seat in durable.seats.values() if seat.role == WORKER]
    has_changed = len(seats) != config.workers or any(
        seat.late
        or seat.state == MemberState.LOST.value
        or (seat.drained and seat.rank not in planned)
        for seat in seats
    )
    if not has_changed:
        return config
    most = max([config.workers, *(seat.rank + 1 for seat in seats)])
    return replace(config, min_workers=min(len(planned), config.workers), max_workers=most)


def claim_journal(file: JournalFile, servers: int, holder: str, fresh: str, now: float) -> str:
    """Claim a journal for a multi-job service and return its ID (``fresh`` if it is new).

    The job of a single-job coordinator moves into a file of its own. It is removed here only
    afterwards, so a crash between the two steps loses nothing.

    Raises:
        ConfigError: If that job cannot be moved.
    """
    durable = file.durable
    name = durable.service.coordinator if durable.service else fresh
    if durable.job:
        path = name_journal(file.path, durable.job)
        with contextlib.closing(JournalFile(path)) as moved:
            _replace_state(moved, durable, now)
    emptied = DurableState(Service(name, 0, servers, holder), durable.highest)
    if durable.job:  # if it stayed, the next start would replace the job's newer state
        _replace_state(file, emptied, now)
    else:
        file.durable = emptied
        file.compact_if_due(now)
    return name


def _replace_state(file: JournalFile, durable: DurableState, now: float) -> None:
    """Replace the contents of a newly opened journal with ``durable``, or raise ConfigError."""
    file.durable = durable
    file.compact_if_due(now)
    if file.failure:
        raise ConfigError(
            f"cannot resume the job of a coordinator with --workers, since journal {file.path} "
            f"cannot be written: {file.failure}",
            hint="make room on that disk, or start the coordinator with its former options",
        )


def require_no_hosted_job(journal: Path) -> None:
    """Raise ConfigError if a service of several jobs has left a running job in this journal."""
    for path in _find_job_journals(journal):
        try:
            file = JournalFile(path)
        except ConfigError:
            continue  # no coordinator can resume that job
        plan = file.durable.plan
        file.close()
        if plan is not None:
            raise ConfigError(
                f"the journal holds job {plan.job!r} of a service of several jobs",
                hint="add --jobs or remove --workers; or, to abandon that job, pass another "
                "--journal",
            )


def _find_job_journals(journal: Path) -> list[Path]:
    paths = journal.parent.glob(f"{glob.escape(journal.name)}.*")
    return sorted(path for path in paths if re.fullmatch("[0-9a-f]{32}", path.suffix[1:]))
