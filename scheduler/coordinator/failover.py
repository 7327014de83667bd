"""The coordinator's part of ``gradsum launch --failover`` (E13). No I/O.

Every machine with the key runs a coordinator, which stands by until its own launcher *hosts* the
job. All launchers report to those that would host first, so each knows which machines are alive:

- It tells them each other's addresses, and the run that they continue. It disregards launchers
  that have trained in another run.
- It gives each launcher a block of ranks, by preference the one that it has or asks for. Before
  the first start, it keeps a free block for the machine that may still ask for it.
- It starts a job again as soon as all launchers that have trained are back, and not before, since
  any of them may have the only newest save.
- It starts no job that was stopped. One that has finished starts only with new launchers for all
  ranks, which are no replacements but the next run.
"""

from __future__ import annotations

import hmac
from typing import Final

from gradsum.proto.control import (
    Hello,
    JobStage,
    LauncherReply,
    LauncherReport,
    LauncherState,
    Waiting,
)
from gradsum.proto.limits import MAX_LISTED
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, WORKER, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.minimum import list_whole_nodes
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.rendezvous import Rendezvous
from gradsum.system.run_notes import NO_PROGRESS

MAX_LAUNCHERS: Final = 4096  # that are alive at once
DISCOVERY: Final = 5.0  # seconds, or the lease, in which launchers find a new coordinator
_ENDS: Final = (LauncherState.FINISHED, LauncherState.STOPPED)


class LauncherDirectory:
    """The living launchers of a job, as the coordinator of the launcher ``owner`` sees them.

    Attributes:
        run: The identity of the run that a job here continues, or "" if it would begin one.
    """

    def __init__(self, config: Config, members: Membership, owner: str) -> None:
        self.owner: LauncherReport | None = None
        self._config, self._members, self._owner = config, members, owner
        self._reports: dict[str, LauncherReport] = {}
        self._heard: dict[str, float] = {}
        self._ranks: dict[str, int] = {}  # the first one of each launcher
        self._given: set[int] = set()  # those that any launcher has had before the first start
        self._arrived: dict[str, float] = {}
        self._joined: dict[str, int] = {}  # the latest restart of each that was in a running job
        self._ends: dict[str, str] = {}  # by command
        self._saved_runs: set[str] = set()  # whose leader has finished
        self._peers: tuple[tuple[str, str], ...] = ()
        self._founders: set[str] = set()  # of a run that has begun here
        self._hosted_run = self.run = ""  # the former of the last job that has started here
        self._planned_run = ""  # it counts only if that start succeeds
        self._was_reached = False
        self._losses = 0
        self._opened: float | None = None
        self._now = self._due = 0.0

    @property
    def is_standby(self) -> bool:
        """Whether the job must not run here."""
        return self.owner is not None and not self.owner.hosts

    @property
    def end(self) -> str:
        """How the command of this machine has come to its end, or ""."""
        return "" if self.owner is None else self._ends.get(self.owner.command, "")

    @property
    def is_resuming(self) -> bool:
        """Whether a launcher is left whose workers have trained."""
        return any(report.has_trained for report in self._list_active())

    @property
    def age(self) -> float:
        """The seconds for which launchers have been able to report."""
        return 0.0 if self._opened is None else self._now - self._opened

    def may_be_ahead(self, report: LauncherReport) -> bool:
        """Return whether a launcher comes from a job that has run elsewhere."""
        owner = self.owner
        is_here = owner is not None and report.follows == owner.follows
        return (
            is_here
            and report.launcher in self._ranks
            and report.trained_under not in ("", self._owner)
        )

    def find_rank(self, launcher: str) -> int | None:
        """Return the first rank of a launcher's block, if it has one."""
        return self._ranks.get(launcher)

    def list_awaited(self, ready: list[Member]) -> list[LauncherReport]:
        """Return the launchers without which the job must not start again."""
        placed = [report for report in self._list_active() if report.launcher in self._ranks]
        trained = [report for report in placed if report.has_trained]
        is_enough = sum(report.workers for report in trained) >= self._config.min_workers
        here = {worker.hello.launcher for worker in ready}
        return [each for each in (trained if is_enough else placed) if each.launcher not in here]

    def is_forged(self, report: LauncherReport) -> bool:
        """Return whether a report has the ID of a known launcher, but not its token."""
        known = self.owner if report.launcher == self._owner else self._reports.get(report.launcher)
        if known is None:
            return False
        return not hmac.compare_digest(known.token.encode(), report.token.encode())

    def describe_failover(self) -> str:
        """Return what a job that does not run waits for, or "" unless it is about to restart."""
        active = self._list_active()
        lost = next((report.failover for report in active if report.failover), "")
        if not lost or self.end or self.owner is None:
            return ""
        text = f"job {self.owner.job!r} has lost its coordinator at {lost}, and restarts by itself"
        if lost in (self.owner.coordinator, self.owner.address):
            text = f"job {self.owner.job!r} restarts by itself"
        silence = max(2 * self._config.heartbeat, self._config.lease / 4)
        active = [each for each in active if self._now - self._heard[each.launcher] < silence]
        names = [each.host + " (saving)" * each.is_behind for each in active[:8]]
        if len(active) > len(names):
            names.append(f"and {len(active) - len(names)} more")
        return f"{text}; machines that are alive: {', '.join(names)}"

    def plan_job(self, starters: list[Member]) -> bool:
        """Note the run of a job that is about to start, unless a launcher has yet to learn it."""
        names = {worker.hello.launcher for worker in starters}
        if any(self._reports[name].run != self.run for name in names & self._reports.keys()):
            return False
        self._planned_run = self.run
        if not self.run and self.owner is not None:
            self._planned_run, self._founders = self.owner.first_run, names
        return True

    def record(self, report: LauncherReport, now: float) -> None:
        """Take note of a launcher's report."""
        self.update(now)
        if report.launcher == self._owner:
            self.owner = report
        before = self._reports.get(report.launcher)
        is_full = before is None and len(self._reports) >= MAX_LAUNCHERS
        if is_full or self.owner is None or report.job != self.owner.job:
            return
        self._opened = now if self._opened is None else self._opened
        self._reports[report.launcher], self._heard[report.launcher] = report, now
        self._arrived.setdefault(report.launcher, now)
        self._was_reached |= report.launcher != self._owner
        if before and report == before._replace(progress=report.progress, lead=report.lead):
            return
        if before and (before.state, before.failures) != (report.state, report.failures):
            self._losses += 1
        if report.leads and report.state == LauncherState.FINISHED:
            self._saved_runs.add(report.run)
        if report.state in _ENDS and report.has_trained and not self._is_of_other_run(report):
            self._ends.setdefault(report.command, report.state)
        elif before and report.has_trained > before.has_trained:  # the next run has begun
            if self._ends.get(report.command) == LauncherState.FINISHED:
                del self._ends[report.command]
        self._review_reports()

    def update(self, now: float) -> None:
        """Forget the launchers that have been silent for the lease."""
        pause, self._now = now - self._now, now
        if pause > self._config.lease / 2:  # this process was paused, and has yet to read reports
            self._heard = {name: heard + pause for name, heard in self._heard.items()}
        if now < self._due:
            return
        self._due = now + self._config.tick
        for name in [
            name for name, heard in self._heard.items() if now - heard > self._config.lease
        ]:
            del self._reports[name], self._heard[name], self._arrived[name]
            self._losses += 1
        self.record_job()
        self._review_reports()

    def record_job(self) -> None:
        """Note who takes part in the running job, and whether it was stopped."""
        members = self._members
        if members.sealed and self._planned_run:
            self._hosted_run = self.run = self._planned_run
        for worker in members.workers.values() if members.sealed else ():
            if worker.state in PARTICIPATING:
                name, restart = worker.hello.launcher, worker.hello.restart
                self._joined[name] = max(restart, self._joined.get(name, 0))
        if members.stopped and self.owner is not None:
            self._ends[self.owner.command] = LauncherState.STOPPED

    def answer(self, report: LauncherReport, stage: JobStage) -> LauncherReply | None:
        """Return the reply to a report, or None until this machine's launcher has reported."""
        if self.owner is None:
            return None
        is_running = stage in (JobStage.RUNNING, JobStage.SHORT)
        if is_running and report.launcher not in self._joined:
            self.record_job()
        active = self._list_active()
        trained = [each for each in active if each.has_trained]
        followers = [each for each in trained if each.follows == self._owner]
        if is_running:  # those that have yet to join may come from another job
            followers = [each for each in followers if each.trained_under == self._owner]
        origins = (each.origins for each in active if each.run == self.run)
        is_led = not report.leads and any(e.leads and e.run == report.run for e in active)
        return LauncherReply(
            self.owner._replace(token=""),
            stage.value,
            self._ranks.get(report.launcher),
            self._joined.get(report.launcher),
            self._losses,
            not is_running and any(each.is_behind for each in active),
            bool(trained),
            next(
                (e.sizes for e in trained if e.command == report.command or not report.sizes), None
            ),
            "" if is_running else str(self._ends.get(report.command, "")),
            self._peers,
            self.run,
            max(origins, key=len, default=()),
            self.run == self.owner.first_run and report.launcher in self._founders,
            max((each.progress for each in followers), default=NO_PROGRESS),
            self._was_reached,
            is_led or report.run in self._saved_runs,
        )

    def _list_active(self) -> list[LauncherReport]:
        active = (each for each in self._reports.values() if each.state == LauncherState.ACTIVE)
        return [each for each in active if not self._is_of_other_run(each)]

    def _is_of_other_run(self, report: LauncherReport) -> bool:
        return report.has_trained and bool(self.run) and report.run not in ("", self.run)

    def _review_reports(self) -> None:
        if self.is_standby:
            self._hosted_run, self._planned_run, self._founders = "", "", set()
        self.run = self._choose_run()
        able = [each for each in self._reports.values() if each.address]
        able.sort(key=lambda each: (not each.hosts, each.place, each.launcher))
        self._peers = tuple((each.launcher, each.address) for each in able[:MAX_LISTED])
        self._assign_ranks()

    def _choose_run(self) -> str:
        """Return the run of this machine if that is decided, or else the one that is furthest."""
        owner = self.owner
        if owner is None or self._hosted_run:
            return self._hosted_run
        if owner.has_trained or (owner.follows and not owner.hosts):
            return owner.run
        reports = [each for each in self._reports.values() if self._continues_run(each)]
        best = max(reports, key=lambda e: (e.has_trained, e.progress, e.run), default=None)
        return "" if best is None else best.run

    def _continues_run(self, report: LauncherReport) -> bool:
        """Return whether a launcher has trained in its run, or has come to replace one that has."""
        if report.state != LauncherState.ACTIVE or not report.run:
            return False
        is_same_command = report.run.partition("-")[0] == report.first_run.partition("-")[0]
        return report.has_trained or (is_same_command and report.command not in self._ends)

    def _assign_ranks(self) -> None:
        """Give out blocks of ranks: first to their holders, then to launchers that have trained."""
        members, config = self._members, self._config
        present = {rank: w.hello.launcher for rank, w in members.workers.items() if w.present}
        holders, ranks = dict(present), dict[str, int]()
        has_begun = members.sealed or self.is_resuming
        places = config.places if has_begun else config.workers

        def take(report: LauncherReport, first: int | None) -> bool:
            if first is None or not 0 <= first <= places - report.workers:
                return False
            block = range(first, first + report.workers)
            if any(holders.get(rank, report.launcher) != report.launcher for rank in block):
                return False
            holders.update(dict.fromkeys(block, report.launcher))
            ranks[report.launcher] = first
            return True

        active = self._list_active()
        for has_trained in True, False:
            reports = [report for report in active if report.has_trained == has_trained]
            reports = [each for each in reports if not take(each, self._ranks.get(each.launcher))]
            reports = [each for each in reports if not take(each, each.rank)]
            for report in reports:
                wanted = {each.rank for each in active}
                firsts = sorted(range(0, places, report.workers), key=wanted.__contains__)
                if not (has_begun or self._may_take_any_block(report, active)):
                    firsts = [first for first in firsts if first in self._given]  # of a lost one
                any(take(report, first) for first in firsts)
        self._ranks = ranks
        self._given = set() if has_begun else self._given.union(ranks.values())

    def _may_take_any_block(self, report: LauncherReport, active: list[LauncherReport]) -> bool:
        """Return whether a launcher need not leave a free block to a machine that has yet to come.

        If the lists differ in order, two machines may ask for one block, and none for another.
        """
        if self._now - self._arrived[report.launcher] > self._config.start_timeout:
            return True
        lists = {each.machines for each in active if set(each.machines) == set(report.machines)}
        return report.rank is not None and len(lists) > 1


class FailoverRendezvous(Rendezvous):
    """A rendezvous that waits for the living launchers of a job, instead of all of its ranks."""

    def __init__(
        self, config: Config, coordinator: str, members: Membership, outbox: Outbox, owner: str
    ) -> None:
        super().__init__(config, coordinator, members, outbox)
        self.launchers = LauncherDirectory(config, members, owner)

    @property
    def text(self) -> str:
        """A message that names the machines that are missing."""
        if not self.launchers.is_resuming:
            return super().text
        ready, least = list_whole_nodes(self._members), self._config.min_workers
        if awaited := self.launchers.list_awaited(ready):
            names = [each.host + " (still saving)" * each.is_behind for each in awaited[:8]]
            return f"waiting for the workers on {', '.join(names)}, to start the job again"
        if len(ready) < least:
            return f"waiting for new machines; workers here: {len(ready)}, needed: {least}"
        return "waiting for servers, and for any further machine that has survived"

    def choose_starters(self, now: float) -> list[Member]:
        """Return the workers with which the job starts now, in rank order, or none."""
        starters = self._list_starters(now)
        return starters if starters and self.launchers.plan_job(starters) else []

    def _list_starters(self, now: float) -> list[Member]:
        launchers, members, config = self.launchers, self._members, self._config
        launchers.update(now)
        if launchers.is_standby or launchers.age < min(DISCOVERY, config.lease):
            return []
        is_next_run = members.complete and not launchers.is_resuming
        if launchers.end and not (launchers.end == LauncherState.FINISHED and is_next_run):
            return []
        if not launchers.is_resuming:
            return super().choose_starters(now)
        ready = list_whole_nodes(members)
        if len(ready) < config.min_workers or members.count_servers() < members.server_count:
            return []
        may_lack_one = len(ready) < config.places and launchers.age < config.lease
        return [] if may_lack_one or launchers.list_awaited(ready) else ready

    def receive(self, peer: bytes, hello: Hello, now: float) -> Member | None:
        """Register the sender of a Hello at the ranks of its launcher, unless this is a standby."""
        if (owner := self.launchers.owner) is not None and not owner.hosts:
            where = f" for the one at {owner.coordinator}" if owner.coordinator else ""
            self._outbox.peer(peer, Waiting(f"this coordinator stands by{where} (--failover)"))
            return None
        first = self.launchers.find_rank(hello.launcher)
        if hello.role == WORKER and hello.rank is None and first is not None:
            hello = hello._replace(rank=first + hello.node_rank)
            if not self._members.sealed:  # it has joined beyond the ranks of the first start
                self._members.size = max(self._members.size, first + hello.node_size)
        if hello.role == WORKER and hello.world == self._config.workers:
            hello = hello._replace(world=self._members.size)
        return super().receive(peer, hello, now)
