"""The state machine of a multi-job coordinator: ``step(event, now) -> actions``.

- Each job has its own CoordinatorCore for its lifetime.
- A routing ID belongs to one job, determined by its Hello or, after a reconnect, by its token. No
  message reaches another job's core.
- Idle servers are assigned to jobs as server_choice.py decides. When a job ends or gives one back,
  it is told that it is unknown; if it keeps running, it registers again for the next job.
- A finished job's core keeps replying to its workers until the job's name is reused.
- A silent job makes way for one that needs its place, name or servers; see silent_jobs.py.
- A job gets only the memory that the others have left; see job_memory.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from gradsum.errors import GradsumError, UsageError
from gradsum.proto.control import (
    Heartbeat,
    Hello,
    LauncherReport,
    Leave,
    Pulse,
    Refusal,
    Register,
    Restarting,
    StatusQuery,
    StatusReply,
    StopJob,
    Stopped,
    Waiting,
)
from gradsum.proto.plans import Replan
from gradsum.scheduler.coordinator.changes.registry import Registry, locate
from gradsum.scheduler.coordinator.core import SIGNS_OF_LIFE, identify_sender
from gradsum.scheduler.coordinator.job_phases import JobPhase, is_meant
from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob
from gradsum.scheduler.coordinator.jobs.job_memory import explain_shortage, has_room, list_evictable
from gradsum.scheduler.coordinator.jobs.names import (
    NEEDS_NAME,
    identify_run,
    make_suffix,
    resolve_name,
)
from gradsum.scheduler.coordinator.jobs.server_choice import (
    RECALL_DELAY,
    choose_job,
    count_coming,
    find_lender,
)
from gradsum.scheduler.coordinator.jobs.service_limits import (
    UNIQUE_NAME_HINT,
    ServiceLimits,
    refuse_name,
    refuse_world_size,
    unknown_job_error,
)
from gradsum.scheduler.coordinator.jobs.service_status import overview
from gradsum.scheduler.coordinator.jobs.silent_jobs import (
    RECLAIM_DELAY,
    choose_reclaimed,
    judge_jobs,
    list_server_holders,
)
from gradsum.scheduler.coordinator.jobs.waiting_room import WaitingProcess, WaitingRoom
from gradsum.scheduler.coordinator.members.admission import is_late_restart, refuse_malformed
from gradsum.scheduler.coordinator.members.events import (
    Action,
    ConnectionsRefused,
    Disconnected,
    Event,
    InvalidMessage,
    Log,
    Received,
    Reclaim,
    Send,
    Tick,
)
from gradsum.scheduler.coordinator.members.gather import failed
from gradsum.scheduler.coordinator.members.member import ROLES, SERVER, WORKER
from gradsum.scheduler.coordinator.members.owned_daemons import WAITS_FOR_OWNER
from gradsum.scheduler.coordinator.members.silent_job import ReclaimedWorkers
from gradsum.scheduler.coordinator.resync import refuse_unknown

PULSE_PREFIX: Final = b"pulse"  # routing ID prefix reserved for liveness probe connections
MAX_FINISHED_JOBS: Final = 64  # finished jobs whose outcome can still be queried
REFUSAL_DELAY: Final = 0.9
"""Seconds to delay a refusal in case a job is about to end. Hello is retried every second."""


class ServiceCore:
    """Routes events to the cores of concurrent jobs and assigns servers to them.

    ``name`` is the coordinator's ID (E9), ``begin`` creates a job from its name and
    world size, and ``slots`` are the jobs resumed from journals. ``server_command`` is what to type
    for a further server.
    """

    def __init__(
        self,
        terms: ServiceLimits,
        name: str,
        begin: Callable[[str, int, float], HostedJob],
        slots: Iterable[HostedJob] = (),
        server_command: str = "gradsum server",
    ) -> None:
        self._server_command = server_command
        self.terms = terms
        self.name = name
        self._begin = begin
        self._jobs = {hosted.job: hosted for hosted in slots}
        self._owners: dict[bytes, HostedJob] = {}
        self._room = WaitingRoom()
        self._reclaimed = ReclaimedWorkers()
        self._turned_away = 0

    @property
    def active(self) -> list[HostedJob]:
        """The unfinished jobs, oldest first."""
        return [hosted for hosted in self._jobs.values() if not hosted.over]

    @property
    def phase(self) -> JobPhase:
        """RUNNING if any job is active, else IDLE."""
        return JobPhase.RUNNING if self.active else JobPhase.IDLE

    def who(self, peer: bytes) -> str:
        """Return "job: member" for this ZeroMQ routing ID, or "" for an unknown process."""
        hosted = self._owners.get(peer)
        name = hosted.core.who(peer) if hosted else ""
        return f"{hosted.job}: {name}" if hosted and name else ""

    def next_deadline(self) -> float | None:
        """Return the time at which timeouts must next be checked, or None if none is pending."""
        due = min((hosted.deadline for hosted in self.active), default=math.inf)
        return None if due == math.inf else due

    @property
    def evicted(self) -> dict[str, int]:
        """The members lost from all jobs so far, by role. The jobs share these counters."""
        counters = (hosted.core.members.evicted for hosted in self._jobs.values())
        return dict(next(counters, dict.fromkeys(ROLES, 0)))

    @property
    def idle_servers(self) -> list[WaitingProcess]:
        """The server processes that wait for a job."""
        return list(self._room.servers().values())

    def status(self) -> dict[str, Any]:
        """Return the service-wide data that ``gradsum status`` shows when no job is named."""
        about = {"coordinator": self.name, "turned_away": self._turned_away}
        return {"evicted": self.evicted} | overview(self.active, self._room, self.terms) | about

    def reopen_job(self, name: str, launcher: str) -> None:
        """Let one launcher of a job that has ended start it again."""
        if (hosted := self._jobs.get(name)) is not None:
            hosted.core.reopen_job(name, launcher)

    def step(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the resulting actions in order."""
        match event:
            case Received(peer, message):
                return list(self._received(peer, message, now))
            case Disconnected(peer):
                self._room.leave(peer)
                hosted = self._owners.get(peer)
                if hosted is None:
                    return []
                self._unbind(peer)
                return list(self._step_job(hosted, event, now))
            case ConnectionsRefused(connections):
                self._turned_away = connections
                return []
            case Tick():  # one core at a time, so that a failure in one does not delay the others
                late = min(self.active, key=lambda hosted: hosted.deadline, default=None)
                return [] if late is None else list(self._step_job(late, event, now))
        return [action for hosted in self.active for action in self._step_job(hosted, event, now)]

    def _received(self, peer: bytes, message: Any, now: float) -> Iterator[Action]:
        hosted = self._owners.get(peer)
        if isinstance(message, SIGNS_OF_LIFE):
            member = None if hosted is None else hosted.core.members.by_peer(peer)
            for each in self.active:
                each.core.cut_off.record_contact(now, identify_sender(member, message))
        match message:
            case StatusQuery() | StopJob() | Replan():
                yield from self._on_command(peer, message, now)
                return
            case LauncherReport():
                text = "it is a service of several jobs"
                yield Send(peer, Refusal(text, "remove --failover, or list other addresses"))
                return
            case Restarting():
                hosted = next((s for s in self.active if is_meant(s.core.members, message)), None)
                if hosted is None:
                    yield Send(peer, Stopped(message.req, ""))
                    return
            case Pulse():
                hosted = next((each for each in self.active if peer in each.pulses), None)
            case Hello() if hosted is None or hosted.over or hosted.has_released(peer, message):
                self._unbind(peer)
                yield from self._on_hello(peer, message, now)
                return
            case Hello() if hosted is not None and self._is_wanted_elsewhere(hosted, peer, message):
                hosted.core.left_out.forget_server(peer)
                self._unbind(peer)
                yield from self._on_hello(peer, message, now)
                return
            case Heartbeat() if message.token in self._reclaimed.failures:
                yield Send(peer, self._reclaimed.failures[message.token])
                return
            case Heartbeat() if hosted is None:
                holders = (s for s in self.active if s.core.members.holds(message.token))
                hosted = next(holders, None)
                if hosted is None:
                    yield self._refuse_unknown(peer)
                    return
                role = next(
                    m.hello.role for m in hosted.core.members.everyone() if m.token == message.token
                )
                self._bind(hosted, peer, role)
        if hosted is None and isinstance(message, Leave):
            yield self._refuse_unknown(peer)  # its job is over
            return
        if hosted is None:
            yield InvalidMessage(peer, f"{type(message).__name__} from an unknown process")
            return
        if isinstance(message, Hello):
            message = self._scope_hello(hosted, message)
        if isinstance(message, Register) and hosted.core.job is not None:
            yield from self._register(hosted, hosted.core.job.registry, peer, message, now)
            return
        yield from self._step_job(hosted, Received(peer, message), now)

    def _register(
        self, hosted: HostedJob, registry: Registry, peer: bytes, message: Register, now: float
    ) -> Iterator[Action]:
        """Pass on a job's new tensors, which must fit beside those of the other jobs."""

        def explain(nbytes: int) -> str:
            if list_evictable(hosted, nbytes, self.active):
                return ""
            return explain_shortage(hosted, nbytes, self.active)

        before, registry.explain_shortage = registry.nbytes, explain
        yield from self._step_job(hosted, Received(peer, message), now)
        if registry.nbytes > before and not hosted.core.config.max_job_bytes:
            for silent in list_evictable(hosted, registry.nbytes, self.active):
                yield from self._step_job(silent, Reclaim(), now)

    def _is_wanted_elsewhere(self, hosted: HostedJob, peer: bytes, hello: Hello) -> bool:
        """Return whether another job lacks a server that this one has left out (E9d)."""
        if not hosted.core.left_out.holds(peer) or hosted.core.members.find_process(peer, hello):
            return False
        others = (job for job in self.active if job is not hosted)
        return any(job.missing_servers and job.may_use(hello) for job in others)

    def _on_command(self, peer: bytes, message: Any, now: float) -> Iterator[Action]:
        """Route a status, stop or replan request to its job, or reply on behalf of the service."""
        active = {hosted.job: hosted for hosted in self.active}
        if isinstance(message, Replan):
            hosted = next(iter(active.values())) if len(active) == 1 else None
            error = UsageError(
                f"cannot change the plan while {len(active)} jobs are running",
                hint="a plan can be changed only while exactly one job is running",
            )
        else:
            hosted, error = active.get(message.job), unknown_job_error(message.job)
        if hosted is not None:
            yield from self._step_job(hosted, Received(peer, message), now)
        elif isinstance(message, StatusQuery) and not message.job:
            yield Send(peer, StatusReply(message.req, self.status()))
        else:
            yield Send(peer, failed(message.req, error))

    # -- processes that say hello --------------------------------------------------------------

    def _on_hello(self, peer: bytes, hello: Hello, now: float) -> Iterator[Action]:
        refusal = refuse_malformed(hello) or (None if hello.role == SERVER else refuse_name(hello))
        if refusal is not None:
            yield from self._refuse(peer, hello, refusal)
            return
        for former in self.active:
            if hello.role == SERVER and former.core.members.find_process(peer, hello):
                yield from self._hand_over(former, peer, hello, now)  # it may have dropped that job
                return
            # A job from the journal of a coordinator of one job may have neither name nor run ID.
            if hello.role == WORKER and former.core.members.holds(hello.token):
                yield from self._hand_over(former, peer, hello, now)
                return
        hello = identify_run(hello)
        name = resolve_name(hello, self._jobs)
        if name is None and hello.role == WORKER:
            yield from self._refuse(peer, hello, NEEDS_NAME)
            return
        entry = self._room.enter(peer, hello, now)
        if entry is None:
            yield Send(peer, Refusal("too many processes are waiting for a job", "try later"))
            return
        if hello.role == SERVER:  # the reply tells the server that this is a multi-job service
            yield Send(peer, Waiting("this server waits for a job"))
            jobs = [each for each in self.active if has_room(each, hello, self.active)]
            if (chosen := choose_job(hello, jobs)) is not None:
                yield from self._hand_over(chosen, peer, hello, now)
            return
        if name is None:  # a relay: its launcher ends it once the workers have been refused
            yield Send(peer, Waiting(WAITS_FOR_OWNER if hello.owner else NEEDS_NAME.message))
            return
        hello = hello._replace(job=name)
        hosted = self._find_job(hello)
        if hosted is None and (hello.role != WORKER or self.terms.only_joins(hello)):
            text = f"job {hello.job!r} is not running yet; this {hello.role} waits for it"
            yield Send(peer, Waiting(text))
            return
        conflict = self._check_admission(hosted, hello)
        if conflict is None:
            yield from self._join(hosted, peer, hello, now)
            return
        rivals = self.active if hosted is None else [hosted]
        if self.terms.refusal(hello) is not None:  # the end of no job would help
            rivals = []
        silence = judge_jobs(rivals, entry.since)
        subject = "one of them" if hosted is None else "that job"
        if (silent := choose_reclaimed(rivals)) is not None:
            yield from self._step_job(silent, Reclaim(), now)
            if silent.over:
                yield from self._on_hello(peer, hello, now)
        elif silence is not None and silence.ends_soon:
            yield Send(peer, Waiting(f"{conflict.message}; {silence.describe(subject)}"))
        elif now - entry.since < REFUSAL_DELAY:
            yield Send(peer, Waiting(f"{conflict.message}; waiting to see whether that changes"))
        elif silence is not None:
            yield from self._refuse(peer, hello, silence.extend(conflict, subject))
        else:
            yield from self._refuse(peer, hello, conflict)

    def _find_job(self, hello: Hello) -> HostedJob | None:
        """Return the job that a registering process asks for.

        A finished job is returned only for its own restarted workers.
        """
        hosted = self._jobs.get(hello.job)
        if hosted is not None and hosted.over and not is_late_restart(hosted.core.members, hello):
            return None
        return hosted

    def _check_admission(self, hosted: HostedJob | None, hello: Hello) -> Refusal | None:
        """Return why a worker cannot join or start its job right now, or None if it can."""
        if hosted is None:
            return self.terms.refusal(hello) or self.terms.refuse_further_job(len(self.active))
        if hosted.over or hello.role != WORKER or hosted.core.config.elastic:
            return None
        return refuse_world_size(hello, hosted.core.config.workers)

    def _refuse(self, peer: bytes, hello: Hello, refusal: Refusal) -> Iterator[Action]:
        self._room.leave(peer)
        who = f"{hello.role[:40]} ({hello.host[:200]}:pid {hello.pid})"
        yield Log("warning", f"{who} refused: {refusal.message}", "refused")
        yield Send(peer, refusal)

    def _join(
        self, hosted: HostedJob | None, peer: bytes, hello: Hello, now: float
    ) -> Iterator[Action]:
        """Forward a registration request (Hello) to its job's core, creating the job first if
        ``hosted`` is None.
        """
        if hosted is None:
            try:
                hosted = self._begin(hello.job, self.terms.size(hello), now)
            except GradsumError as error:
                yield from self._refuse(peer, hello, Refusal(error.message, error.hint or ""))
                return
            hosted.run = hello.run
            past = self._jobs.pop(hello.job, None)
            if past is not None and past.run not in (
                "",
                hosted.run,
            ):  # its workers may be restarted
                self._jobs.setdefault(past.job + make_suffix(past.run), past)
            self._jobs[hello.job] = hosted
        yield from self._hand_over_with_servers(hosted, peer, hello, now)
        for other, waiting in self._room.awaiting():
            if not hosted.over and resolve_name(waiting, self._jobs) == hosted.job:
                yield from self._hand_over(hosted, other, waiting, now)

    def _hand_over_with_servers(
        self, hosted: HostedJob, peer: bytes, hello: Hello, now: float
    ) -> Iterator[Action]:
        """Pass a process to a job. If the job admits it, its launcher's servers follow.

        So do the operator's idle servers, if the job has yet to start and takes all that exist.
        """
        members = hosted.core.members
        takes_all = members.takes_all_servers and hosted.is_starting
        idle = self._room.list_live_servers(now) if hello.owner or takes_all else []
        servers = [each for each in idle if hello.owner and each[1].owner == hello.owner]
        if takes_all:  # a server that exits with its job could not be given back
            servers += [each for each in idle if not (each[1].owner or each[1].serves_once)]
        members.is_gathering = bool(servers)  # so that the first plan has all of them
        yield from self._hand_over(hosted, peer, hello, now)
        for other, server in servers:
            if other in self._room.entries and hosted.is_open and hosted.may_use(server):
                yield from self._hand_over(hosted, other, server, now)
        members.is_gathering = False

    def _hand_over(
        self, hosted: HostedJob, peer: bytes, hello: Hello, now: float
    ) -> Iterator[Action]:
        self._room.leave(peer)
        self._bind(hosted, peer, hello.role)
        yield from self._step_job(hosted, Received(peer, self._scope_hello(hosted, hello)), now)

    def _scope_hello(self, hosted: HostedJob, hello: Hello) -> Hello:
        """Adapt a process's registration request for one job of a multi-job service.

        The ID of the liveness probe connection is cleared if it could belong to another job.
        """
        taken = any(hello.pulse in other.pulses for other in self.active if other is not hosted)
        pulse = b"" if taken or not hello.pulse.startswith(PULSE_PREFIX) else hello.pulse
        hosted.pulses.add(pulse)
        if hello.role != WORKER:
            hosted.memory[locate(hello)] = hello.memory
        if hello.role != SERVER:
            hello = identify_run(hello)._replace(job=hosted.job)
        return hello._replace(pulse=pulse)

    # -- the jobs ------------------------------------------------------------------------------

    def _step_job(self, hosted: HostedJob, event: Event, now: float) -> Iterator[Action]:
        """Pass an event to a job's core, then assign missing servers or clean up if it ended."""
        for action in hosted.take(event, now):
            if isinstance(action, Send) and isinstance(action.message, Refusal):
                refusal = action.message
                if not refusal.coordinator:
                    action = Send(
                        action.peer, refusal._replace(hint=f"{refusal.hint}; {UNIQUE_NAME_HINT}")
                    )
            if isinstance(action, Log) and not action.text.startswith("job "):
                action = action._replace(text=f"job {hosted.job!r}: {action.text}")
            if isinstance(action, Log):  # a finished job's name may be that of a running one
                action = action._replace(job="" if hosted.over else hosted.job)
            yield action
        if hosted.over:
            return
        if hosted.core.phase is JobPhase.IDLE:
            yield from self._finish_job(hosted, now)
        else:
            yield from self._assign_servers(hosted, now)

    def _assign_servers(self, hosted: HostedJob, now: float) -> Iterator[Action]:
        """Assign idle servers to a job until it has enough or none is available."""
        idle = self._room.list_live_servers(now) if hosted.missing_servers else []
        usable = [(peer, hello) for peer, hello in idle if hosted.may_use(hello)]
        usable = [(peer, hello) for peer, hello in usable if has_room(hosted, hello, self.active)]
        if usable:
            own = [(peer, hello) for peer, hello in usable if hello.owner]
            yield from self._hand_over(hosted, *(own or usable)[0], now)  # recurses for the next
        self._recall_server(hosted, now)
        yield from self._reclaim_servers(hosted, now)
        members = hosted.core.members
        members.expects_server = not members.staying_servers and (
            self._has_other_agent(hosted) or not self._has_no_prospect(hosted)
        )

    def _recall_server(self, needy: HostedJob, now: float) -> None:
        """Make another job give back a server, if this one has lacked it for a moment."""
        members = needy.core.members
        # Until all workers are there, their launchers may still bring the missing servers.
        awaits_workers = len(members.workers) < members.size and not members.places
        if not needy.missing_servers or awaits_workers:
            needy.short_since = None
        elif needy.short_since is None:
            needy.short_since = now
        elif now - needy.short_since >= RECALL_DELAY:
            found = find_lender(needy, self.active)
            if found is not None and count_coming(needy, self.active) < needy.missing_servers:
                lender, server = found
                lender.core.loans.recall(server, "another job needs it", now)

    def _reclaim_servers(self, needy: HostedJob, now: float) -> Iterator[Action]:
        """End a silent job that holds the only servers for this one, or say why this one waits."""
        since, obstacle = needy.short_since, ""
        holders = [] if since is None else list_server_holders(needy, self.active)
        if holders and not self._has_no_prospect(needy):
            # A job whose workers are not back may never finish giving a server back.
            holders = [job for job in holders if job.awaits_workers]
        if since is not None and (silence := judge_jobs(holders, since)) is not None:
            obstacle = f"the job that holds the servers is silent, and {silence.outlook}"
        elif since is not None and now - since >= RECALL_DELAY and self._has_no_prospect(needy):
            obstacle = f"no server is free; start one with: {self._server_command}"
        needy.core.explain_wait(obstacle)
        if since is None or now - since < RECLAIM_DELAY:
            return
        if (silent := choose_reclaimed(holders)) is not None:
            needy.short_since = now  # its servers need a moment to register again
            yield from self._step_job(silent, Reclaim(), now)

    def _has_no_prospect(self, needy: HostedJob) -> bool:
        """Return whether no other job can give a server back for this one."""
        return not count_coming(needy, self.active) and find_lender(needy, self.active) is None

    def _has_other_agent(self, hosted: HostedJob) -> bool:
        """Return whether an agent that is not draining serves other jobs, but not this one.

        An agent offers one idle process at a time, so several jobs get theirs in turn.
        """
        servers = (server for each in self.active for server in each.core.members.servers.values())
        agents = {server.hello.launcher for server in servers if not server.is_draining}
        return bool(agents - hosted.agents - {""})

    def _finish_job(self, hosted: HostedJob, now: float) -> Iterator[Action]:
        """Release a finished job's servers and journal, and retry the admissions it deferred."""
        hosted.over = True
        hosted.drop()
        self._reclaimed.add(hosted.core.reclaimed.failures)
        for peer in hosted.server_peers():
            self._unbind(peer)
            yield self._refuse_unknown(peer)
        for peer, hello in hosted.core.deferred:
            self._unbind(peer)
            yield from self._on_hello(peer, hello, now)
        past = [job for job, each in self._jobs.items() if each.over]
        for job in past[:-MAX_FINISHED_JOBS]:
            del self._jobs[job]

    def _refuse_unknown(self, peer: bytes) -> Send:
        """Tell an unrecognized process that it must register again."""
        return Send(peer, refuse_unknown(self.name))

    def _bind(self, hosted: HostedJob, peer: bytes, role: str) -> None:
        self._owners[peer] = hosted
        hosted.peers[peer] = role

    def _unbind(self, peer: bytes) -> None:
        hosted = self._owners.pop(peer, None)
        if hosted is not None:
            hosted.peers.pop(peer, None)
