"""``gradsum launch --failover``: starts the workers again when they have lost their job.

- The workers run under the host that ``election`` chooses, with the ranks that this host assigns.
- Workers that have been in a running job may hold its only state, so they exit by themselves, after
  saving. Others are killed and started again when the host or their ranks change.
- A restart is free if the job was lost around the workers. If a worker has failed by itself,
  ``--max-restarts`` applies, as it does if restarts repeat while no machine has any trouble.
- A job that has finished or was stopped is not started again. A launcher that never saw it run
  may belong to the command's next run, so it waits for all other ranks, and fails without them.
"""

from __future__ import annotations

import math
import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from gradsum.deploy.launch.child_processes import Child
from gradsum.deploy.launch.election import Host
from gradsum.deploy.launch.launcher import ROOT_CAUSE_TIMEOUT, Launcher
from gradsum.deploy.launch.listed_machines import Listing
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.launch.output import Console
from gradsum.deploy.launch.service import COORDINATOR, ServicePlan
from gradsum.deploy.launch.standby import UNKNOWN_SIZES, Standby
from gradsum.errors import ConfigError, GradsumError, Refused, Unreachable
from gradsum.proto.control import JobStage, LauncherState
from gradsum.repeated_warning import Reminder
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.settings.table import Settings

MAX_UNEXPLAINED: Final = 3  # free restarts in a row while no machine has failed or left
_ADDRESS_UNAVAILABLE: Final = 5  # an exit code
_NO_START: Final = "the job did not start"  # in the error after ``start_timeout``
_NODE_ERROR: Final = re.compile(r"Connection (closed|reset) by peer|ncclRemoteError|Broken pipe")
"""How a collective within the node fails when another of its workers has exited."""


class Seat(NamedTuple):
    """Where workers run: the coordinator's address, its launcher's ID, and their first rank."""

    address: str
    owner: str
    rank: int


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
        self._state = LauncherState.ACTIVE
        self._seat: Seat | None = None  # of the latest workers
        self._retired: list[Child] = []  # killed by this launcher
        self._lost: list[Child] = []  # workers that have exited after the loss of their job
        self._first_restart = 0  # the restart count with which all of the latest workers began
        self._has_joined = False  # they have been in a running job
        self._is_late = False  # it was running before that
        self._was_running = self._has_lost_host = self._has_changed_host = False
        self._behind_since = self._saving_elsewhere_since = math.inf
        self._end = ""  # how the job has ended, according to other machines
        self._has_seen_job = launch.join  # it belongs to the run that others report on
        self._is_next_run = False  # they have reported the end of one that it has not seen
        self._losses = self._unexplained = 0
        self._started_at = 0.0

    def run(self) -> int:
        """Run the job to its end, and return the exit code."""
        self._monitor.on_tick = self._poll
        try:
            return super().run()
        finally:
            self._standby.close()

    def _supervise(self) -> None:
        self._announce()
        while (found := self._wait_for_seat()) is not None:
            self._start_at(*found)
            if not (self._wait_for_workers() and self._may_restart()):
                return

    def _announce(self) -> None:
        launch, listed = self._launch, ", ".join(self._standby.report.machines)
        text = f"--failover: the coordinator runs on the first of {listed} that is alive"
        text += "" if self._listing.own else "; this machine is not listed"
        text += ". A network partition can leave two jobs unless --min-workers is over half"
        if not launch.join:
            text += (
                f" (it is {launch.min_workers} of {max(launch.layout.world, launch.max_workers)})"
            )
        self._console.note(text)

    # the election

    def _poll(self) -> None:
        """Follow the election, and report this machine's state. Runs at every tick."""
        standby, now = self._standby, time.monotonic()
        has_workers = bool(self._monitor.running(daemons=False))
        is_closing = self._monitor.signals and self._state != LauncherState.FINISHED
        standby.report = standby.report._replace(
            state=(LauncherState.CLOSING if is_closing else self._state).value,
            has_trained=standby.report.has_trained or self._has_joined,
            is_behind=self._behind_since < math.inf,
            failures=self._restarts,
        )
        if self._has_joined and self._seat is not None:
            standby.report = standby.report._replace(trained_under=self._seat.owner)
        standby.poll(is_waiting=not (has_workers and self._has_joined))
        self._read_end()
        host = self._find_own_host()
        if host is None:
            self._has_changed_host = True
            self._has_lost_host |= self._was_running
        else:
            joined, self._was_running = host.reply.joined, host.is_running
            self._has_joined |= joined is not None and joined >= self._first_restart
            self._is_late |= host.is_running and not self._has_joined
            if host.reply.losses != self._losses:
                self._losses, self._unexplained = host.reply.losses, 0
        if not (self._has_joined or self._is_late):  # the host may be lost before it can say so
            self._has_joined = self._node.has_joined
        is_behind = has_workers and self._has_joined and not (host and host.is_running)
        self._behind_since = min(now, self._behind_since) if is_behind else math.inf
        is_saving = host is not None and host.reply.awaits_save
        since = self._saving_elsewhere_since
        self._saving_elsewhere_since = min(now, since) if is_saving else math.inf

    def _read_end(self) -> None:
        election = self._standby.election
        self._has_seen_job |= self._has_joined or bool(election.host and election.host.is_running)
        end = next((reply.end for reply in election.replies if reply.end), "")
        if end != LauncherState.FINISHED or (self._has_seen_job and not self._is_next_run):
            self._end = end or self._end
            self._is_next_run &= bool(end) or not self._has_seen_job
        elif not self._is_next_run:
            self._is_next_run = True
            self._console.note(
                f"job {self._launch.job!r} has finished; it starts again only with all of its nodes"
            )

    def _find_own_host(self) -> Host | None:
        """Return the host of the latest workers, if it still is the one to follow."""
        host = self._standby.election.host
        is_same = host and self._seat and host.reply.owner.launcher == self._seat.owner
        return host if is_same else None

    def _find_seat(self) -> Seat | None:
        host = self._standby.election.host
        if host is None or host.reply.rank is None or self._end:
            return None
        if host.reply.owner.state == LauncherState.CLOSING:  # its job is about to end
            return None
        if self._is_host_silent():
            return None
        address = str(self._listing.machines[host.number])
        return Seat(address, host.reply.owner.launcher, host.reply.rank)

    def _is_host_silent(self) -> bool:
        limit = max(2 * self._settings.heartbeat, self._settings.lease / 3)
        return self._standby.election.measure_silence() > limit

    def _is_host(self) -> bool:
        return self._standby.election.hosts

    # start

    def _wait_for_seat(self) -> tuple[Seat, Host] | None:
        """Wait for a host with room. Return None after a signal, a failure or the job's end."""
        start, reminder, settings = time.monotonic(), Reminder(), self._settings
        self._poll()
        while not (self._failed or self._monitor.signals):
            if self._end:
                self._follow_end()
                return None
            self._require_no_stranger()
            if (seat := self._find_seat()) and (host := self._standby.election.host):
                return seat, host
            waited = time.monotonic() - start
            if waited > settings.start_timeout:
                raise self._describe_wait(f" after {waited:.0f} s (start_timeout)")
            if waited > settings.lease + settings.stall_warning and reminder.due(0, waited):
                error = self._describe_wait("")
                self._console.note(f"waiting: {error.message}; {error.hint}")
            self._tick()
        return None

    def _follow_end(self) -> None:
        job = f"job {self._launch.job!r}"
        if self._end == LauncherState.STOPPED:
            text = f"{job} was stopped, so this machine does not start it again"
            raise GradsumError(text, hint="see the other machines; to resume, start all again")
        self._console.note(f"{job} has finished, so this machine does not start it again")
        self._done = True

    def _require_no_stranger(self) -> None:
        """Refuse to begin a job beside a listed coordinator that may be running it already."""
        standby = self._standby
        is_known = any(reply.is_resuming for reply in standby.election.replies)
        if self._seat is None and not is_known and standby.refusals:
            address, refusal = next(iter(standby.refusals.items()))
            text = f"cannot use the coordinator at {address} for --failover: {refusal.message}"
            raise ConfigError(text, peer=address, hint=refusal.hint)

    def _describe_wait(self, when: str) -> GradsumError:
        host, machines = self._standby.election.host, self._standby.report.machines
        if host is None:
            listed = ",".join(machines)
            return Unreachable(
                f"no machine of --failover {listed} runs the coordinator{when}",
                peer=listed,
                hint="start a launcher on one of them, or run all commands again with a new list",
            )
        if not (host.is_running or host.reply.is_resuming) and self._launch.join:
            return Refused(
                f"no job runs at {machines[host.number]} that this machine could join{when}",
                peer=machines[host.number],
                hint="start the job's machines with --nnodes and --node-rank",
            )
        return Refused(
            f"the job at {machines[host.number]} has no free ranks for this machine{when}",
            peer=machines[host.number],
            hint="give each machine its own --node-rank, or all a larger --max-workers",
        )

    def _start_at(self, seat: Seat, host: Host) -> None:
        """Start the workers, and new servers and relays if the host is new."""
        is_first = self._seat is None
        self._describe_start(seat, host)
        if self._has_changed_host or self._seat is None or self._seat.owner != seat.owner:
            self._retired += self._service.kill_members()
            self._wait(lambda: not any(child.running for child in self._retired))
            self._service.start_members(seat.address, self._id)
        self._launch = self._place_workers(seat.rank, host)
        self._seat, self._lost, self._done = seat, [], False
        self._was_running = self._has_lost_host = self._has_changed_host = False
        self._begin_start()
        variables = {} if is_first else {"GRADSUM_RESTART_COUNT": str(self._first_restart)}
        variables[FAILOVER_VARIABLE] = str(self._node.path.parent)
        if self._settings.origin("request_timeout") == "default":
            variables["GRADSUM_REQUEST_TIMEOUT"] = str(self._settings.lease)
        self._start_workers(seat.address, **variables)

    def _begin_start(self) -> None:
        self._first_restart = self._restarts + self._free_restarts
        self._has_joined = self._is_late = False
        self._started_at = time.monotonic()

    def _describe_start(self, seat: Seat, host: Host) -> None:
        where = f"the coordinator at {seat.address}" + " on this machine" * self._is_host()
        if host.is_running:
            self._console.note(f"joining the job that runs with {where}")
        elif any(reply.is_resuming for reply in self._standby.election.replies):
            self._console.note(f"starting the job again from its newest save, with {where}")
        else:
            self._console.note(
                f"starting a job with {where}. No machine is known to have trained it: it resumes "
                "only from what is on the disks, and otherwise begins at step 0"
            )
        if (asked := self._standby.report.rank) not in (None, seat.rank):
            self._console.note(f"rank {asked} is taken, so ranks here begin at {seat.rank}")
        self._standby.report = self._standby.report._replace(rank=seat.rank)

    def _place_workers(self, rank: int, host: Host) -> Launch:
        """Return the launch whose workers begin at ``rank``.

        Beyond the job's first size, they are started as those of --join, and get it from the host.
        """
        launch, size = self._launch, self._launch.layout.workers
        world, least, _ = self._standby.report.sizes or host.reply.owner.sizes or UNKNOWN_SIZES
        if rank + size > world or world % size:
            return replace(launch, join=True, min_workers=least)
        layout = replace(launch.layout, launchers=world // size, launcher=rank // size)
        return replace(launch, join=False, min_workers=least, layout=layout)

    # while it runs

    def _wait_for_workers(self) -> bool:
        """Wait until the workers have exited, or are in the way. Return False to end instead."""
        monitor = self._monitor
        self._wait(lambda: self._lost or not monitor.running(daemons=False) or self._is_misplaced())
        if self._lost:  # the others of a node have saved too, and may be blocked on this one
            limit = ROOT_CAUSE_TIMEOUT if self._node.is_elastic else self._settings.stall_timeout
            self._wait(lambda: not monitor.running(daemons=False), limit)
        if self._failed or monitor.signals or not (self._lost or monitor.running(daemons=False)):
            return False
        self._retired += monitor.running(daemons=False)
        self._kill_workers()
        self._node_killed_at = None
        return self._wait(lambda: not monitor.running(daemons=False), self._settings.stall_timeout)

    def _is_misplaced(self) -> bool:
        """Return whether the workers wait for a job that will not start, or hold up the next."""
        host = self._standby.election.host
        if self._has_joined or self._node.has_joined:
            is_awaited = self._has_lost_host and host and host.reply.stage == JobStage.WAITING
            is_late = time.monotonic() - self._behind_since > self._settings.stall_timeout
            return bool(is_awaited and is_late)
        seat = self._find_seat()
        return bool(self._end) or (
            seat is not None and (seat != self._seat or self._has_changed_host)
        )

    def _handle_exit(self, child: Child) -> None:
        if any(child is each for each in self._retired):
            self._retired = [each for each in self._retired if each is not child]
        elif child.label == COORDINATOR and child.code == _ADDRESS_UNAVAILABLE:
            self._standby.handle_bind_error()
        elif self._is_next_run and not child.daemon and _NO_START in child.cause:
            self._failed.append(child)
        elif self._has_lost_job(child):
            self._lost.append(child)
        else:
            super()._handle_exit(child)

    def _has_lost_job(self, child: Child) -> bool:
        if child.daemon or not child.code or child.stopped or child.failed_to_preload:
            return False
        if (
            self._node_killed_at is not None
            or self._is_node_leaving()
            or self._node.has_wrong_result
        ):
            return False
        return bool(self._lost) or self._is_excused(child)

    def _is_excused(self, worker: Child) -> bool:
        """Return whether a worker has failed through no fault of its own."""
        if worker.has_lost_job or self._has_lost_host or self._is_host_silent():
            return True
        if any(map(_NODE_ERROR.search, worker.tail)):
            return any(other.has_lost_job for other in self._list_latest_workers())
        return self._has_waited_for_save(worker)

    def _has_waited_for_save(self, worker: Child) -> bool:
        """Return whether ``start_timeout`` has passed for a worker while another machine saved."""
        waited = time.monotonic() - self._saving_elsewhere_since
        return _NO_START in worker.cause and 0 <= waited < self._settings.stall_timeout

    def _restart_node(self, running: list[Child], waited: float) -> None:
        super()._restart_node(running, waited)
        if self._node_killed_at is None:
            self._begin_start()

    def _close_unneeded_starters(self, workers: list[Child]) -> None:
        """Keep all preloaded processes, since there is no last restart."""

    def _may_restart(self) -> bool:
        """Count the restart of workers that have exited, or record their failure."""
        if not self._lost:
            self._free_restarts += 1
            return True
        own = [worker for worker in self._lost if not self._is_excused(worker)]
        worker = (own or self._lost)[0]
        has_lasted = time.monotonic() - self._started_at > self._settings.stall_timeout
        if self._has_changed_host or self._is_host_silent() or has_lasted:
            self._unexplained = 0
        elif not self._has_waited_for_save(worker):
            self._unexplained += 1
        is_free = not own and self._unexplained <= MAX_UNEXPLAINED
        has_ended = self._end and self._has_joined
        if has_ended or not (is_free or self._restarts < self._launch.max_restarts):
            self._failed.append(worker)
            return False
        self._free_restarts += is_free
        self._restarts += not is_free
        self._console.note(f"{worker.describe_failure()}; starting all workers here again")
        return True

    # shutdown

    def _report_outcome(self) -> int:
        if self._node.has_wrong_result or any(child.stopped for child in self._failed):
            self._state = LauncherState.STOPPED
        elif self._done and not (self._failed or self._monitor.signals or self._is_node_leaving()):
            self._state = LauncherState.FINISHED
        else:
            self._state = LauncherState.LEFT
        return super()._report_outcome()

    def _terminate_all(self) -> None:
        if self._state == LauncherState.ACTIVE:  # an error of the launcher itself
            self._state = LauncherState.LEFT
        super()._terminate_all()

    def _serve_other_machines(self, grace_deadline: float) -> None:
        """Serve the job to its end if it runs here, and let the others learn how this one ends."""
        if self._is_host():
            super()._serve_other_machines(grace_deadline)
        deadline = time.monotonic() + min(2 * self._settings.heartbeat + 0.2, self._settings.lease)
        while time.monotonic() < deadline and len(self._monitor.signals) <= max(self._answered, 1):
            self._monitor.tick(0.05)
