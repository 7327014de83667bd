"""The coordinator's part of ``gradsum launch --failover`` (E13). No I/O.

Every listed machine runs a coordinator, which stands by until its own launcher *hosts* the job. All
launchers report to all of them, so each knows which machines are alive:

- It gives each launcher a block of ranks, by preference the one that it has or asks for.
- It starts a job again as soon as all launchers that have trained are back, and not before, since
  any of them may have the only newest save.
- It starts no job that was stopped. One that has finished starts only with new launchers for all
  ranks, which are no replacements but the next run.
"""

from __future__ import annotations

from typing import Final

from gradsum.proto.control import (
    Hello,
    JobStage,
    LauncherReply,
    LauncherReport,
    LauncherState,
    Waiting,
)
from gradsum.scheduler.members.job_settings import Config
from gradsum.scheduler.members.member import PARTICIPATING, WORKER, Member
from gradsum.scheduler.members.membership import Membership
from gradsum.scheduler.members.minimum import list_whole_nodes
from gradsum.scheduler.members.outbox import Outbox
from gradsum.scheduler.members.rendezvous import Rendezvous

MAX_LAUNCHERS: Final = 4096  # that are alive at once
DISCOVERY: Final = 5.0  # seconds, or the lease, in which launchers find a new coordinator
_ENDS: Final = (LauncherState.FINISHED, LauncherState.STOPPED)


class LauncherDirectory:
    """The living launchers of a job, as the coordinator of the launcher ``owner`` sees them."""

    def __init__(self, config: Config, members: Membership, owner: str) -> None:
        self.owner: LauncherReport | None = None
        self._config, self._members, self._owner = config, members, owner
        self._reports: dict[str, LauncherReport] = {}
        self._heard: dict[str, float] = {}
        self._ranks: dict[str, int] = {}  # the first one of each launcher
        self._joined: dict[str, int] = {}  # the latest restart of each that was in a running job
        self._ends: dict[str, str] = {}  # by command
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
        is_here = owner is not None and report.coordinator == owner.coordinator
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
        if report == before:
            return
        if before and (before.state, before.failures) != (report.state, report.failures):
            self._losses += 1
        if report.state in _ENDS and report.has_trained:
            self._ends.setdefault(report.command, report.state)
        elif before and report.has_trained > before.has_trained:  # the next run has begun
            if self._ends.get(report.command) == LauncherState.FINISHED:
                del self._ends[report.command]
        self._assign_ranks()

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
            del self._reports[name], self._heard[name]
            self._losses += 1
        self.record_job()
        self._assign_ranks()

    def record_job(self) -> None:
        """Note who takes part in the running job, and whether it was stopped."""
        members = self._members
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
        return LauncherReply(
            self.owner,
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
        )

    def _list_active(self) -> list[LauncherReport]:
        return [each for each in self._reports.values() if each.state == LauncherState.ACTIVE]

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
            for report in reports if has_begun else ():
                wanted = {each.rank for each in active}
                firsts = sorted(range(0, places, report.workers), key=wanted.__contains__)
                any(take(report, first) for first in firsts)
        self._ranks = ranks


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
        if len(ready) < config.min_workers or len(members.servers) < members.server_count:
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
