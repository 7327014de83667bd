"""``gradsum launch --failover``: runs the processes for the decisions of ``failover_core``."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

from gradsum.deploy.failover.core import Action, FailoverCore, Machine, Phase
from gradsum.deploy.failover.election import Host
from gradsum.deploy.failover.founder_record import FounderRecord
from gradsum.deploy.failover.late_names import ListedLate, NameWatch
from gradsum.deploy.failover.standby import UNKNOWN_SIZES, Standby
from gradsum.deploy.failover.text import describe_options
from gradsum.deploy.launch.launcher import Launcher
from gradsum.deploy.launch.listed_machines import Listing
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.service.child_processes import Child
from gradsum.deploy.service.daemons import COORDINATOR, ServicePlan
from gradsum.deploy.service.output import Console
from gradsum.proto.control import LauncherState
from gradsum.settings.runs import make_id
from gradsum.settings.table import Settings
from gradsum.system.run_notes import RETURNED, Identity


class FailoverLauncher(Launcher):
    """A launcher whose job outlives the coordinator's machine."""

    def __init__(
        self,
        launch: Launch,
        console: Console,
        folder: Path,
        plan: ServicePlan,
        settings: Settings,
        listing: Listing,
    ) -> None:
        super().__init__(launch, console, folder, plan)
        self._settings, self._listing = settings, listing
        self._standby = Standby(
            launch, settings, listing, self._id, self._service, self._monitor, console.note
        )
        self._reporter = self._standby.reporter
        self._names: NameWatch | None = None
        may_be_listed = launch.may_be_listed or (listing.has_unknown_names and not listing.own)
        if launch.watches_names and may_be_listed:
            self._names = NameWatch(launch.failover, settings)
        rounds = launch.max_restarts + 1 if launch.is_short else 1
        self._core: FailoverCore[Child] = FailoverCore(
            self._reporter,
            settings,
            console.note,
            time.monotonic(),
            joins=launch.join,
            rounds=rounds,
            is_unlisted=not listing.own and self._names is None,
        )
        self._is_listed_late = False
        self._state = LauncherState.ACTIVE
        self._retired: list[Child] = []  # killed by this launcher
        self._identity: Identity | None = None  # as last written to the notes
        self._notes_due = 0.0
        command = make_id(launch.job, self._reporter.report.command)
        self._founder_record = FounderRecord([Path(), folder.parent], command)
        self._returned = "", ""  # as last written to the notes

    def run(self) -> int:
        """Run the job to its end, and return the exit code.

        Raises:
            ListedLate: If a name of the list has become this machine's, before any worker has run.
        """
        try:
            code = super().run()
            if self._is_listed_late and not (self._monitor.signals or self._failed):
                raise ListedLate
            return code
        finally:
            self._stop_watching_names()
            self._standby.close()
            self._read_notes()
            self._write_identity()
            if self._state in (LauncherState.FINISHED, LauncherState.STOPPED):
                self._founder_record.remove()

    def _supervise(self) -> None:
        report, is_listed = self._reporter.report, bool(self._listing.own)
        obstacle = self._standby.obstacle
        self._console.note(describe_options(report, is_listed=is_listed, obstacle=obstacle))
        self._poll()
        self._follow_core()
        while self._await_leader():
            self._core.repeat_ending()
            self._follow_core()

    def _follow_core(self) -> None:
        while not (self._failed or self._monitor.signals or self._core.phase is Phase.ENDED):
            if self._ending.is_overtaken():
                return
            if self._names is not None and self._names.is_listed:
                self._console.note("a name of --failover now leads to this machine; starting again")
                self._is_listed_late = True
                return
            self._perform(self._core.decide(self._describe_machine()))

    def _stop_watching_names(self) -> None:
        if self._names is not None:
            self._names.close()
            self._names = None

    def _perform(self, action: Action) -> None:
        match action:
            case Action.WAIT:
                self._tick()
            case Action.START_WORKERS:
                self._start_in_seat()
            case Action.KILL_WORKERS:
                self._retired += self._monitor.running(daemons=False)
                self._kill_workers("their job is gone, and --failover looks for the next one")
                self._node_killed_at = None
            case Action.COUNT_FREE_RESTART:
                self._free_restarts += 1
            case Action.COUNT_RESTART:
                self._restarts += 1
            case Action.EXIT_AS_FINISHED:
                self._done = True
            case Action.FAIL:
                self._failed.append(self._core.find_cause())

    def _describe_machine(self) -> Machine:
        is_closing = self._monitor.signals and self._state != LauncherState.FINISHED
        workers = self._monitor.running(daemons=False)
        is_exiting = self._core.phase is Phase.EXITING
        return Machine(
            state=LauncherState.CLOSING if is_closing else self._state,
            has_workers=bool(workers),
            is_in_ending=self._ending.final_save.is_in_ending,
            is_node=self._node.is_elastic,
            has_joined=self._node.has_joined,
            failures=self._restarts,
            may_restart=self._restarts < self._launch.max_restarts,
            leads=self._ending.final_save.leads,
            is_saving=is_exiting and self._node.is_saving(workers),
        )

    def _poll(self) -> None:
        """Exchange news with the other machines and with the workers. Runs at every tick."""
        now, run = time.monotonic(), self._core.identity.run
        self._standby.receive_replies(now)
        self._core.observe(self._describe_machine(), now)
        self._write_identity()
        if now >= self._notes_due:
            self._notes_due = now + self._settings.heartbeat
            self._read_notes()
        is_waiting = self._core.phase not in (Phase.TRAINING, Phase.SAVING, Phase.ENDED)
        if run == self._core.identity.run:  # else workers with the old name have to go first
            self._standby.send_report(now, is_waiting=is_waiting)
        super()._poll()

    def _locate_coordinator(self) -> str | None:
        host = self._reporter.election.host
        return None if host is None else self._reporter.locate_host(host)

    def _has_leader_finished_elsewhere(self) -> bool:
        return self._core.is_job_finished and self._core.has_other_leader

    def _write_identity(self) -> None:
        identity = self._core.identity
        if not identity.run:
            return
        scope = self._founder_record.update(identity, has_chosen=self._core.has_chosen)
        if (identity.run, scope) != self._returned:
            self._returned = identity.run, scope
            self._node.run_notes.write_value(RETURNED, self._returned)
        if identity != self._identity:
            self._identity = identity
            self._node.run_notes.write_identity(identity)

    def _read_notes(self) -> None:
        notes, reporter = self._node.run_notes, self._reporter
        reporter.report = reporter.report._replace(progress=notes.read_progress())
        identity = notes.read_identity()
        if identity is not None and identity.run == reporter.report.run:
            reporter.add_origins(identity.origins)

    def _name_run(self) -> str:
        return make_id(self._core.identity.run)[:12]

    def _is_host(self) -> bool:
        return self._reporter.election.hosts

    # start

    def _start_in_seat(self) -> None:
        """Start the workers, and new servers and relays if the host is new."""
        seat, host = self._core.find_seat(), self._reporter.election.host
        if seat is None or host is None:
            return
        self._stop_watching_names()
        if self._core.needs_new_daemons(seat):
            self._retired += self._service.kill_members(self._console.note)
            self._wait(lambda: not any(child.running for child in self._retired))
            self._service.start_members(seat.address, self._id)
        self._launch, self._done = self._place_workers(seat.rank, host), False
        restart = self._restarts + self._free_restarts
        self._core.begin_start(seat, host, restart)
        self._write_identity()
        variables = {"GRADSUM_RESTART_COUNT": str(restart)} if restart else {}
        if self._settings.origin("request_timeout") == "default":
            variables["GRADSUM_REQUEST_TIMEOUT"] = str(self._settings.lease)
        self._start_workers(seat.address, **variables)

    def _place_workers(self, rank: int, host: Host) -> Launch:
        """Return the launch whose workers begin at ``rank``.

        Beyond the job's first size, they are started as those of --join, and get it from the host.
        """
        launch, size = self._launch, self._launch.layout.workers
        world, least, _ = self._reporter.report.sizes or host.reply.owner.sizes or UNKNOWN_SIZES
        if rank + size > world or world % size:
            return replace(launch, join=True, min_workers=least)
        layout = replace(launch.layout, launchers=world // size, launcher=rank // size)
        return replace(launch, join=False, min_workers=least, layout=layout)

    # while it runs

    def _handle_exit(self, child: Child) -> None:
        if any(child is each for each in self._retired):
            self._retired = [each for each in self._retired if each is not child]
        elif child.label == COORDINATOR and self._standby.handle_exit(child):
            return
        elif self._core.is_next_run and child.has_missed_start:
            self._failed.append(child)
        elif not self._has_lost_job(child):
            super()._handle_exit(child)

    def _has_lost_job(self, child: Child) -> bool:
        if child.daemon or not child.code or child.stopped or child.failed_to_preload:
            return False
        is_ending = self._is_node_leaving() or self._node.has_wrong_result
        if is_ending or self._node_killed_at is not None:
            return False
        return self._core.accept_exit(child, self._list_latest_workers())

    def _restart_node(self, running: list[Child], waited: float) -> None:
        super()._restart_node(running, waited)
        if self._node_killed_at is None:
            self._core.repeat_start(self._restarts + self._free_restarts)

    def _close_unneeded_starters(self, workers: list[Child]) -> None:
        """Keep all preloaded processes, since there is no last restart."""

    # shutdown

    def _report_outcome(self) -> int:
        if self._is_stopped():
            self._state = LauncherState.STOPPED
        elif self._has_finished() and not (self._failed or self._monitor.signals):
            self._state = LauncherState.FINISHED
        else:
            self._state = LauncherState.LEFT
        return super()._report_outcome()

    def _terminate_all(self) -> None:
        if self._state == LauncherState.ACTIVE:  # an error of the launcher itself
            self._state = LauncherState.LEFT
        super()._terminate_all()
