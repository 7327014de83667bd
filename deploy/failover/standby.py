"""A launcher's connections for ``--failover``, and the coordinator that it keeps ready."""

from __future__ import annotations

import secrets
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from gradsum.deploy.failover.reporter import OwnCoordinator, Reporter
from gradsum.deploy.launch.listed_machines import Listing
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.service import addresses, outer_address, planning
from gradsum.deploy.service.child_processes import Child
from gradsum.deploy.service.daemons import COORDINATOR, NO_HTTP, Service
from gradsum.deploy.service.events import ChildMonitor
from gradsum.proto.address import Address, parse_address
from gradsum.proto.control import LauncherReport, LauncherState
from gradsum.proto.transport import private_key
from gradsum.proto.transport.announcer import Announcer
from gradsum.proto.transport.keys import PrivateKeys, keys_of
from gradsum.proto.transport.ports import can_listen, free_port
from gradsum.proto.transport.standby_links import StandbyLinks
from gradsum.scheduler.coordinator.failover import DISCOVERY
from gradsum.settings.runs import make_id
from gradsum.settings.table import Settings

UNKNOWN_SIZES: Final = (1, 1, 0)
"""For the coordinator of a launcher with --join, until it hears from another one."""

_INTERVAL: Final = 0.05  # shortest time between two reports, in seconds
_MISCONFIGURED: Final = 2  # exit codes
_ADDRESS_UNAVAILABLE: Final = 5


class Standby:
    """Carries the messages of a ``Reporter``, and runs this machine's coordinator.

    Attributes:
        obstacle: Why this machine, which is not listed, runs no coordinator, or "".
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
        layout = launch.layout
        sizes = layout.world, launch.min_workers, launch.max_workers
        report = LauncherReport(
            launcher,
            socket.gethostname(),
            launch.job,
            make_id(*(word for word in launch.command if word != sys.executable)),
            tuple(map(str, launch.failover)),
            None if launch.join else sizes,
            layout.workers,
            None if launch.join else layout.rank(0),
            token=secrets.token_hex(16),
        )
        listed = list(map(str, listing.machines))
        self.reporter = Reporter(report, listed, settings, note, time.monotonic())
        self.obstacle = addresses.find_key_error(settings)
        keys, private = keys_of(settings, "worker"), None
        if private_key.is_valid(key := launch.env.get(private_key.VARIABLE, "")):
            private = PrivateKeys(key, "worker")  # so that it follows no coordinator without a key
        self._links = StandbyLinks(keys or private, min(settings.lease, DISCOVERY) / 2)
        self._bind = addresses.look_up(listing.bind) or listing.bind
        self._announcer = Announcer(self._bind, launch.job, launch.failover, keys)
        self._port = listing.machines[layout.launcher % len(listed)].port  # if it is not listed
        self._advertised = outer_address.read_advertised(settings)
        if self._advertised.ports:  # no other port is known to be mapped
            listeners = planning.count_listeners(service.plan)
            self._port = outer_address.find_spare_port(settings, listeners) or self._port
        self._settings, self._listing = settings, listing
        self._service, self._monitor = service, monitor
        self._options: tuple[str, ...] = ()
        self._sent: LauncherReport | None = None
        self._sent_at = self._start_due = self._announcement_due = 0.0

    def receive_replies(self, now: float) -> None:
        """Pass the messages that have arrived to the reporter, and keep the coordinator ready."""
        reporter = self.reporter
        for number, message in self._links.receive(now, explains=not reporter.report.has_trained):
            reporter.receive(number, message, now)
        if reporter.report.state == LauncherState.ACTIVE:
            self._keep_coordinator(now)
            self._exchange_announcements(now)

    def send_report(self, now: float, *, is_waiting: bool) -> None:
        """Report to all coordinators if that is due. While ``is_waiting``, it nearly always is."""
        report, silence = self.reporter.report, now - self._sent_at
        if silence < _INTERVAL:
            return
        if is_waiting or silence >= self._settings.heartbeat or report != self._sent:
            self._links.send(report, self.reporter.contacts.list_due(now), now)
            self._sent, self._sent_at = report, now

    def _exchange_announcements(self, now: float) -> None:
        reporter, own = self.reporter, self.reporter.coordinator
        if reporter.report.run or self._listing.own:
            self._announcer.close()
        else:
            for address in self._announcer.receive():
                reporter.learn_address(str(address), now)
        if reporter.has_outlived_list and own is not None and now >= self._announcement_due:
            self._announcement_due = now + self._settings.lease / 2
            self._announcer.announce(parse_address(own.inner).port)

    def _keep_coordinator(self, now: float) -> None:
        """Start this machine's coordinator if none runs, and end one that has the wrong sizes."""
        running = [c for c in self._monitor.running(daemons=True) if c.label == COORDINATOR]
        own, sizes = self.reporter.coordinator, self.reporter.report.sizes
        may_start = self._listing.own or (sizes and not self.obstacle)
        if not running and may_start and now >= self._start_due:
            self._start_due = now + self._settings.lease
            self._start_coordinator(sizes or UNKNOWN_SIZES)
        elif running and running[0].address and own and own.sizes != (sizes or UNKNOWN_SIZES):
            self._service.release(running[0].process.pid)
            self._start_due = now

    def _start_coordinator(self, sizes: tuple[int, int, int]) -> None:
        machines, listed = self._listing.machines, self._listing.own
        entry = next((number for number in listed if can_listen(*machines[number])), None)
        if listed and entry is None:
            taken = " and ".join(str(machines[number]) for number in listed)
            text = f"this launcher cannot run the coordinator while {taken} is in use"
            self.reporter.say_once(text)
            self.reporter.coordinator = None
            return
        address = self._choose_unlisted_address() if entry is None else machines[entry]
        numeric = Address(addresses.look_up(address.host) or address.host, address.port)
        if entry is None:
            outer = self._advertised.translate(numeric)
        else:
            outer = self._listing.outer.get(entry, numeric)
        self.reporter.coordinator = OwnCoordinator(str(outer), entry, sizes, str(numeric))
        workers, least, most = map(str, sizes)
        options = ["--stand-by", "--workers", workers, "--servers", "1", "--min-workers", least]
        options += ["--max-workers", most] if int(most) else []
        self._service.plan = replace(
            self._service.plan,
            coordinator=str(address),
            coordinator_options=(*options, *self._options),
        )
        self._service.start_coordinator(self.reporter.report.launcher)

    def _choose_unlisted_address(self) -> Address:
        """Return the list's port on this machine, unless a launcher or server may need it."""
        listeners = planning.count_listeners(self._service.plan)
        is_needed = planning.needs_port(self._settings.port_range, listeners, self._port)
        listed = [Address(addresses.look_up(h) or h, port) for h, port in self._listing.machines]
        is_needed |= Address(self._bind, self._port) in listed
        if is_needed or not can_listen(self._bind, self._port):
            with suppress(OSError):  # the coordinator then names the fault
                self._port = free_port(self._bind)
        return Address(self._bind, self._port)

    def handle_exit(self, coordinator: Child) -> bool:
        """Return whether the coordinator has failed to start in a way that the job survives."""
        if coordinator.code == _ADDRESS_UNAVAILABLE:
            if not self._options:  # that of --http may be another machine's
                self._options, self._start_due = NO_HTTP, 0.0
            return True
        if coordinator.code == _MISCONFIGURED and not self._listing.own:
            self.obstacle, self.reporter.coordinator = coordinator.describe_failure(), None
            self._service.plan = replace(self._service.plan, coordinator_options=())
            self.reporter.say_once(f"this machine cannot take over the job: {self.obstacle}")
            return True
        return False

    def close(self) -> None:
        """Stop reporting."""
        self._announcer.close()
        self._links.close()
