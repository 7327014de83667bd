"""A launcher's part in the election of ``--failover``: its reports, and its own coordinator."""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from gradsum.deploy.launch.election import Election
from gradsum.deploy.launch.events import ChildMonitor
from gradsum.deploy.launch.listed_machines import Listing
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.launch.service import COORDINATOR, NO_HTTP, Service
from gradsum.proto.control import JobStage, LauncherReply, LauncherReport, LauncherState, Refusal
from gradsum.proto.limits import MAX_LISTED
from gradsum.proto.transport.keys import keys_of
from gradsum.proto.transport.ports import can_listen
from gradsum.proto.transport.standby_links import StandbyLinks
from gradsum.scheduler.coordinator.failover import DISCOVERY
from gradsum.settings.runs import make_id
from gradsum.settings.table import Settings

UNKNOWN_SIZES: Final = (1, 1, 0)
"""For the coordinator of a launcher with --join, until it hears from another one."""

_INTERVAL: Final = 0.05  # shortest time between two polls, in seconds


class Standby:
    """Reports to the listed machines, and keeps a coordinator ready if this one is listed.

    Attributes:
        report: What is sent. Its launcher updates the fields that describe the workers.
        refusals: Why listed machines take no part in this job, by address.
    """

    def __init__(
        self,
        launch: Launch,
        settings: Settings,
        listing: Listing,
        launcher: str,
        service: Service,
        monitor: ChildMonitor,
        note: Callable[[str], None],
    ) -> None:
        layout, lease = launch.layout, settings.lease
        sizes = layout.world, launch.min_workers, launch.max_workers
        self.report = LauncherReport(
            launcher,
            socket.gethostname(),
            launch.job,
            make_id(*(word for word in launch.command if word != sys.executable)),
            tuple(map(str, launch.failover)),
            None if launch.join else sizes,
            layout.workers,
            None if launch.join else layout.rank(0),
        )
        self.refusals: dict[str, Refusal] = {}
        self.election = Election(
            launcher, len(launch.failover), lease, settings.suspect, time.monotonic()
        )
        keys = keys_of(settings, "worker")
        self._links = StandbyLinks(listing.machines, keys, min(lease, DISCOVERY) / 2)
        self._settings, self._listing, self._note = settings, listing, note
        self._service, self._monitor = service, monitor
        self._number: int | None = None  # of the entry at which its coordinator listens
        self._sizes = UNKNOWN_SIZES  # with which it was started
        self._options: tuple[str, ...] = ()
        self._sent: LauncherReport | None = None
        self._poll_due = self._send_due = self._start_due = 0.0
        self._two_jobs_since = float("inf")
        self._said: set[str] = set()

    def poll(self, *, is_waiting: bool) -> None:
        """Exchange reports and replies, and decide. While ``is_waiting``, do so at every tick."""
        if (now := time.monotonic()) < self._poll_due:
            return
        self._poll_due, election = now + _INTERVAL, self.election
        for number, message in self._links.receive(now, explains=not self.report.has_trained):
            self._receive(number, message, now)
        is_active = self.report.state == LauncherState.ACTIVE
        election.decide(now, is_able=is_active and self._sizes == self.report.sizes)
        if is_active:
            self._keep_coordinator(now)
        host = election.host
        self.report = self.report._replace(
            place=self._find_place(),
            hosts=election.hosts,
            coordinator="" if host is None else self.report.machines[host.number],
        )
        if is_waiting or now >= self._send_due or self.report != self._sent:
            self._links.send(self.report, now)
            self._sent, self._send_due = self.report, now + self._settings.heartbeat
        self._warn_of_two_jobs(now)

    def _receive(self, number: int, message: object, now: float) -> None:
        address = self.report.machines[number]
        if isinstance(message, LauncherReply) and message.owner.job != self.report.job:
            text = f"it belongs to job {message.owner.job!r}, not to {self.report.job!r}"
            message = Refusal(text, "pass the same --job on all machines, or list other ports")
        if isinstance(message, Refusal):
            self.refusals[address] = message
            self._say_once(f"{address} of --failover is passed over: {message.message}")
        elif isinstance(message, LauncherReply):
            self.refusals.pop(address, None)
            self.election.record(number, message, now)
            self._adopt_sizes(message)
            if message.owner.machines != self.report.machines:
                listed = ",".join(message.owner.machines)
                self._say_once(f"{address} has --failover {listed}; give all machines one list")

    def _adopt_sizes(self, reply: LauncherReply) -> None:
        """Take the sizes of a job that has run, so that they do not depend on its host."""
        own = self.report.sizes
        sizes = own if self.report.has_trained else reply.sizes or own or reply.owner.sizes
        if own and sizes and sizes != own:
            self._say_once(
                f"the job keeps its sizes: {sizes[0]} workers at the start, --min-workers "
                f"{sizes[1]} and --max-workers {sizes[2] or sizes[0]}"
            )
        self.report = self.report._replace(sizes=sizes)

    def _find_place(self) -> int:
        """Return this machine's place in the election, which is last if others do not list it."""
        if self._number is None:
            return MAX_LISTED
        own = self.report.machines[self._number]
        is_known = all(own in reply.owner.machines for reply in self.election.replies)
        return self._number if is_known else MAX_LISTED

    def _keep_coordinator(self, now: float) -> None:
        """Start this machine's coordinator if none runs, and end one that has the wrong sizes."""
        running = [c for c in self._monitor.running(daemons=True) if c.label == COORDINATOR]
        if not running and self._listing.own and now >= self._start_due:
            self._start_coordinator(now)
        elif running and running[0].address and self._sizes != (self.report.sizes or UNKNOWN_SIZES):
            self._service.release(running[0].process.pid)
            self._start_due = now

    def _start_coordinator(self, now: float) -> None:
        self._start_due, machines = now + self._settings.lease, self._listing.machines
        self._number = next((n for n in self._listing.own if can_listen(*machines[n])), None)
        if self._number is None:
            taken = " and ".join(str(machines[number]) for number in self._listing.own)
            self._say_once(f"this launcher cannot run the coordinator while {taken} is in use")
            return
        self._sizes = self.report.sizes or UNKNOWN_SIZES
        workers, least, most = map(str, self._sizes)
        options = ["--stand-by", "--workers", workers, "--servers", "1", "--min-workers", least]
        options += ["--max-workers", most] if int(most) else []
        self._service.plan = replace(
            self._service.plan,
            coordinator=str(machines[self._number]),
            coordinator_options=(*options, *self._options),
        )
        self._service.start_coordinator(self.report.launcher)

    def handle_bind_error(self) -> None:
        """Start the coordinator again without --http, whose address may be another machine's."""
        if not self._options:
            self._options, self._start_due = NO_HTTP, 0.0

    def _warn_of_two_jobs(self, now: float) -> None:
        hosts = [h for h in self.election.list_hosts() if h.reply.stage == JobStage.RUNNING]
        self._two_jobs_since = min(now, self._two_jobs_since) if len(hosts) > 1 else float("inf")
        if now - self._two_jobs_since > 2 * self._settings.lease:
            first, second = sorted(self.report.machines[host.number] for host in hosts[:2])
            self._say_once(
                f"warning: a partition has left two jobs, at {first} and {second}. To keep one, "
                "end the launchers of the other and start them again"
            )

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._note(text)

    def close(self) -> None:
        """Stop reporting."""
        self._links.close()
