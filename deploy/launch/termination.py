"""Ends the processes of one ``gradsum launch``, so that a job that can save does.

- Workers are terminated before daemons, which they may need to finish a step and save. With
  --serve or a site, the daemons also stay for the workers of other machines.
- A worker is terminated before its own children: a clean exit may need them, for example to load
  data. Processes that a script has left in the background are terminated too.
- Each of these stages has its own ``kill_rules.Countdown``, and every kill is logged.
"""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

import psutil

from gradsum.deploy.launch.options import Launch
from gradsum.deploy.service import leftovers
from gradsum.deploy.service.child_processes import Child, descendants, send, tree_roots
from gradsum.deploy.service.daemons import COORDINATOR, TABLE, Service
from gradsum.deploy.service.events import ChildMonitor
from gradsum.deploy.service.kill_rules import DEFAULT_GRACE, Cause, Countdown, has_second_signal
from gradsum.deploy.service.node import NodeDirectory
from gradsum.deploy.service.own_job import fetch_own_status
from gradsum.settings import exit_record
from gradsum.settings.save_notes import SaveNote, describe_loss, is_crash
from gradsum.settings.table import Settings

KILL_TIMEOUT: Final = 5.0  # seconds to wait for killed processes to disappear
EXIT_BARRIER: Final = 300.0  # seconds for which servers wait for the end of a job, as torchrun does
_POLL: Final = 0.05


class Role(NamedTuple):
    """What the other machines need of this one.

    Attributes:
        is_host: Tells whether the job's coordinator runs here.
        has_followers: Tells whether launchers have yet to learn the job's outcome from that
            coordinator, given the time now and that of the job's end.
        is_elastic: Whether the job can go on without this machine.
    """

    is_host: Callable[[], bool]
    has_followers: Callable[[float, float], bool]
    is_elastic: bool


def _runs_job(status: Mapping[str, Any] | None, name: str) -> bool:
    """Return whether a coordinator runs the job ``name``, to which it may have added a suffix."""
    jobs = [] if status is None else status.get("jobs", [status])
    return any(job["state"] == "running" and job["job"].startswith(name) for job in jobs)


class Termination:
    """Terminates and kills a launcher's descendants, and tells what that has cost.

    ``find_starters`` returns the PIDs of the preloaded processes, which are not the script's.
    """

    def __init__(
        self,
        launch: Launch,
        monitor: ChildMonitor,
        node: NodeDirectory,
        service: Service,
        note: Callable[[str], None],
        find_starters: Callable[[], Collection[int | None]],
    ) -> None:
        self._launch = launch
        self._settings = launch.settings or Settings()
        self._monitor = monitor
        self._node = node
        self._service = service
        self._note = note
        self._find_starters = find_starters
        self._named: set[psutil.Process] = set()  # leftovers that the output has named
        self._answered = 0  # signals that the output has announced; a further one kills
        self._has_killed_workers = False  # while they drained or saved
        self._outlived: list[Child] = []  # workers that an elastic job has gone on without

    def name_leftovers(self, action: str) -> None:
        """Name the processes of the script that have outlived their worker, each once."""
        starters = self._find_starters()
        found = descendants(excluded=[child for child in self._monitor.children if child.running])
        self._named |= {process for process in found if process.pid in starters}
        for line in leftovers.describe(action, set(found) - self._named):
            self._note(line)
        self._named.update(found)

    def kill_workers(self, reason: str) -> None:
        """Kill the workers and their descendants at once, so that they can start again."""
        self._node.announce_failure()
        starters = self._find_starters()
        processes = [each for each in self._list_script() if each.pid not in starters]
        if names := self._name_children(processes):
            self._note(f"killing {', '.join(names)}: {reason}")
        self.name_leftovers("killing")
        for worker in self._monitor.running(daemons=False):
            worker.is_killed_by_launcher = True
        send(processes, signal.SIGKILL)

    def run(self, role: Role, failed: Sequence[Child], answered: int) -> None:
        """Terminate all remaining processes, workers first, and wait for them to exit.

        Args:
            failed: The children whose failure ends the job.
            answered: How many signals the launcher has announced.
        """
        monitor = self._monitor
        monitor.ending = True
        self._answered = answered
        grace = self._launch.grace
        self._node.announce_termination(DEFAULT_GRACE if grace is None else grace)
        if monitor.signals:
            self._service.announce_stop()
        start = time.monotonic()
        self._outlived = self._list_outlived(failed)
        has_broken = any(not (child.daemon or child.has_ended_with_job) for child in failed)
        self._end_workers(start, may_drain=bool(monitor.signals) or not has_broken)
        if self._is_needed() and not self._is_repeated():
            self._serve_other_machines(role, start)
        self._end_daemons()
        self._end_workers(time.monotonic(), may_drain=False)  # what the daemons have left behind
        monitor.close()

    def report_loss(self, failed: Sequence[Child]) -> bool:
        """Say which step is on disk if work is lost. Return whether an orderly end has lost it.

        A job that has failed keeps the exit code of its cause.
        """
        outlived = {child.env[exit_record.VARIABLE] for child in self._outlived}
        notes = [note for note in self._node.save_notes.read() if note.worker not in outlived]
        workers = self._list_noted_workers(notes)
        is_asked = any(worker.is_leaving or worker.stopped for worker in workers)
        is_asked = is_asked or self._node.is_stopped
        is_ended = bool(self._monitor.signals) or self._has_killed_workers or is_asked
        has_lost_job = any(child.has_lost_job for child in failed)
        has_failed_to_rescue = has_lost_job and any(note.failure for note in notes)
        loss = describe_loss(notes, has_crashed=any(is_crash(worker.code) for worker in workers))
        if not loss or self._node.has_wrong_result:
            return False
        if is_ended or has_failed_to_rescue:
            self._note(loss)
        return is_ended

    def _list_noted_workers(self, notes: Sequence[SaveNote]) -> list[Child]:
        keys = {note.worker for note in notes}
        return [
            each for each in self._monitor.children if each.env.get(exit_record.VARIABLE) in keys
        ]

    def _list_outlived(self, failed: Sequence[Child]) -> list[Child]:
        """Return the workers whose failure the job has survived, so that it has their state."""
        workers = [child for child in self._monitor.children if not child.daemon]
        latest = {worker.env["LOCAL_RANK"]: worker for worker in workers}
        outlived = []
        for worker in workers:
            is_tolerated = worker.code and worker not in failed and not worker.is_leaving
            if is_tolerated or latest[worker.env["LOCAL_RANK"]] is not worker:
                outlived.append(worker)
        return outlived

    def _list_script(self) -> list[psutil.Process]:
        return descendants(excluded=self._monitor.running(daemons=True))

    def _name_children(self, processes: Sequence[psutil.Process]) -> list[str]:
        pids = {process.pid for process in processes}
        return [c.name for c in self._monitor.children if c.running and c.process.pid in pids]

    def _count_from(self, start: float) -> Countdown:
        return Countdown(self._launch.grace, self._settings.stall_timeout, start)

    def _is_repeated(self) -> bool:
        return has_second_signal(self._monitor.signals, self._answered)

    def _tick(self, limit: float = _POLL) -> None:
        """Handle events. A first signal that arrives only now does not shorten anything."""
        self._monitor.tick(limit)
        if self._monitor.signals and not self._answered:
            self._answered = len(self._monitor.signals)
            name = signal.Signals(self._monitor.signals[0]).name
            self._note(f"{name}: the job is ending already (repeat the signal to kill it)")
            self._service.announce_stop()

    def _kill(self, list_processes: Callable[[], list[psutil.Process]], reason: str) -> None:
        """Kill processes and those that they start meanwhile, and wait for them to disappear."""
        processes = list_processes()
        names = self._name_children(processes)
        names = names or [f"process {process.pid}" for process in tree_roots(processes)]
        if names:
            self._note(f"killing {', '.join(names)}: {reason}")
        deadline = time.monotonic() + KILL_TIMEOUT
        while processes and time.monotonic() < deadline:
            send(processes, signal.SIGKILL)
            self._tick()
            processes = list_processes()
        if processes:
            pids = ", ".join(str(process.pid) for process in processes)
            self._note(f"could not kill these processes: {pids}")
        self._monitor.tick(0)

    # the workers

    def _end_workers(self, start: float, *, may_drain: bool) -> None:
        """Wait for the script's processes. Unless they ``may_drain``, only a save protects them."""
        countdown = self._count_from(start)
        signaled: set[psutil.Process] = set()
        has_said = False
        while (processes := self._list_script()) or self._monitor.running(daemons=False):
            now = time.monotonic()
            notes = self._list_live_notes(processes)
            is_protected = any(
                note.is_saving or (may_drain and note.is_protected) for note in notes
            )
            cause = countdown.decide(
                now, is_protected=is_protected, is_repeated=self._is_repeated()
            )
            if cause is not None:
                self._has_killed_workers = is_protected
                self._kill(self._list_script, countdown.explain(cause))
                return
            if is_protected and not has_said and now - start > DEFAULT_GRACE:
                self._note("still waiting for the workers to finish their step and to save")
                has_said = True
            if unsignaled := set(tree_roots(processes)) - signaled:
                self._named |= signaled
                self.name_leftovers("terminating")
                send(unsignaled, signal.SIGTERM)
                signaled |= unsignaled
            self._tick()

    def _list_live_notes(self, processes: Sequence[psutil.Process]) -> list[SaveNote]:
        """Return the notes of the processes that are running.

        Neither test is enough: a shell exits before its script, and a container has other PIDs.
        """
        pids = {process.pid for process in processes}
        keys = {child.env[exit_record.VARIABLE] for child in self._monitor.running(daemons=False)}
        return [
            each for each in self._node.save_notes.read() if each.pid in pids or each.worker in keys
        ]

    # the daemons

    def _is_needed(self) -> bool:
        """Return whether other machines may be using this one's daemons."""
        plan = self._service.plan
        has_workers = any(not child.daemon for child in self._monitor.children)
        return bool((plan.is_shared or plan.site) and (has_workers or self._launch.failover))

    def _serve_other_machines(self, role: Role, start: float) -> None:
        """Serve the job to its end, unless it is elastic and needs nothing of this machine."""
        launch = self._launch
        is_elastic = role.is_elastic or launch.failover
        settings = launch.serve or launch.site_settings
        address = self._service.read_address()
        if settings is not None and address is not None and (role.is_host() or not is_elastic):
            self._await_job(role, settings, address, start)
        if launch.failover:  # the other launchers learn how this one ends
            deadline = time.monotonic() + min(
                2 * self._settings.heartbeat + 0.2, self._settings.lease
            )
            while time.monotonic() < deadline and not self._is_repeated():
                self._tick()

    def _await_job(self, role: Role, settings: Settings, address: str, start: float) -> None:
        is_host = role.is_host()
        began = ended_at = time.monotonic()
        barrier = math.inf if is_host else began + EXIT_BARRIER  # the job has its own deadlines
        countdown = self._count_from(start) if self._monitor.signals else None
        has_autosave = any(note.directory for note in self._node.save_notes.read())
        has_said = False
        while is_host == role.is_host():
            status = fetch_own_status(settings, address, self._service.plan)
            now = time.monotonic()
            is_running = self._is_job_running(status)
            if is_running:
                ended_at = now
            elif not (is_host and role.has_followers(now, ended_at)):
                return
            if countdown is None and self._monitor.signals:
                countdown = self._count_from(now)
            if countdown is None and now >= barrier:
                return
            if countdown is not None:
                # With autosave, the whole job saves and ends when its coordinator is about to.
                is_draining = status is not None and bool(status.get("draining"))
                is_protected = is_running and (has_autosave or is_draining)
                is_repeated = self._is_repeated()
                cause = countdown.decide(now, is_protected=is_protected, is_repeated=is_repeated)
                if cause is not None:
                    if is_running:
                        self._note(self._describe_desertion(countdown, cause))
                    return
            if not has_said and now - began > min(settings.stall_warning, DEFAULT_GRACE):
                self._note("the workers here have exited; serving the rest of the job")
                has_said = True
            self._tick(1.0 if has_said else 0.1)

    def _describe_desertion(self, countdown: Countdown, cause: Cause) -> str:
        reason = countdown.explain(cause)
        if cause is Cause.DEFAULT_GRACE:
            reason = "they neither drain nor have autosave. Use state.autosave() to have them save"
        return f"stopping the daemons, although other machines' workers still use them: {reason}"

    def _is_job_running(self, status: Mapping[str, Any] | None) -> bool:
        daemons = self._monitor.running(daemons=True)
        if self._launch.serve is None:  # only the relay is needed, and only by its own job
            return bool(daemons) and _runs_job(status, self._launch.job)
        if status is None:
            return any(child.label == COORDINATOR for child in daemons)
        return bool(status.get("state") == "running")

    def _end_daemons(self) -> None:
        start = time.monotonic()
        countdown = self._count_from(start)
        while daemons := self._monitor.running(daemons=True):
            now = time.monotonic()
            may_move_rows = any(child.label.startswith(TABLE) for child in daemons)
            may_hand_over = (
                now - start + DEFAULT_GRACE < self._settings.drain_timeout + KILL_TIMEOUT
            )
            is_protected = self._service.plan.is_shared and (may_move_rows or may_hand_over)
            cause = countdown.decide(
                now, is_protected=is_protected, is_repeated=self._is_repeated()
            )
            if cause is not None:
                self._kill(descendants, countdown.explain(cause))
                return
            self._service.stop()
            self._tick()
