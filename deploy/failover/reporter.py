"""What a launcher with ``--failover`` tells the coordinators, and learns from them. No I/O.

From their replies it takes the other machines' addresses, the job's sizes and the run's identity.
Once its workers have trained, it belongs to that run, and passes over the machines of any other.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from gradsum.deploy.failover.contacts import Contacts
from gradsum.deploy.failover.election import Election, Host
from gradsum.proto.control import JobStage, LauncherReply, LauncherReport, LauncherState, Refusal
from gradsum.proto.limits import MAX_LISTED, MAX_ORIGINS, NO_PLACE
from gradsum.settings.table import Settings


class OwnCoordinator(NamedTuple):
    """The coordinator that stands by on this machine.

    Attributes:
        address: The IP address and port at which other machines reach it.
        entry: Its index in the list, or None if it is not listed.
        sizes: The job's sizes with which it was started.
        inner: Where it listens, if that is another address.
    """

    address: str
    entry: int | None
    sizes: tuple[int, int, int]
    inner: str = ""


class Reporter:
    """One launcher's view of the other machines.

    Attributes:
        report: What is sent. ``FailoverCore`` updates the fields that describe the workers.
        refusals: Why listed machines take no part in this job, by address.
        is_founder: Whether this machine has taken part in the first start of its run.
        has_outlived_list: Whether the job goes on without any listed machine.
    """

    def __init__(
        self,
        report: LauncherReport,
        listed: Sequence[str],
        settings: Settings,
        note: Callable[[str], None],
        now: float,
    ) -> None:
        self.report = report
        self.refusals: dict[str, Refusal] = {}
        self.coordinator: OwnCoordinator | None = None
        self.is_founder = self.has_outlived_list = False
        self.contacts = Contacts(listed, settings.lease)
        self.election = Election(
            report.launcher, len(listed), settings.lease, settings.suspect, now
        )
        self._settings, self._note, self._began = settings, note, now
        self._was_reached = False  # another machine has connected to its coordinator
        self._missed_since = math.inf  # by a machine that this one hears
        self._is_closed = False
        self._two_jobs_since = math.inf
        self._advice, self._advice_due = "", math.inf
        self._said: set[str] = set()

    @property
    def is_host_silent(self) -> bool:
        """Whether the host has missed so many replies that it is probably lost."""
        limit = max(2 * self._settings.heartbeat, self._settings.lease / 3)
        return self.election.measure_silence() > limit

    def name_host(self, host: Host) -> str:
        """Return a machine's address as the list has it, or else its IP address and port."""
        if self.contacts.is_listed(host.number):
            return self.report.machines[host.number]
        return host.reply.owner.address

    def locate_host(self, host: Host) -> str:
        """Return the address at which this machine reaches another."""
        return self.contacts.addresses.get(host.number, host.reply.owner.address)

    def learn_address(self, address: str, now: float) -> None:
        """Report to a further coordinator, and give it time to answer."""
        if (number := self.contacts.learn_address(address, now)) is not None:
            self.election.expect_reply(number, now)

    def receive(self, number: int, message: object, now: float) -> None:
        """Take note of a message from the coordinator with this number among the contacts."""
        if isinstance(message, LauncherReply) and message.owner.job != self.report.job:
            text = f"it belongs to job {message.owner.job!r}, not to {self.report.job!r}"
            message = Refusal(text, "pass the same --job on all machines, or list other ports")
        if isinstance(message, Refusal) and self.contacts.is_listed(number):
            address = self.report.machines[number]
            self.refusals[address] = message
            self.say_once(f"{address} of --failover is passed over: {message.message}")
        elif isinstance(message, LauncherReply):
            self._receive_reply(Host(number, message), now)

    def _receive_reply(self, sender: Host, now: float) -> None:
        reply, address = sender.reply, self.name_host(sender)
        self.refusals.pop(address, None)
        self.contacts.note_alive(sender.number, now)
        if reply.owner.launcher == self.report.launcher:
            self._was_reached |= reply.was_reached
        elif self._is_of_other_run(reply):
            self.election.forget_reply(sender.number)
            if reply.owner.hosts and sender.is_running:
                self.say_once(
                    f"warning: {address} runs another job {self.report.job!r}, which was launched "
                    "separately, so the two do not merge. To keep one, end the launchers of the "
                    "other and start them again"
                )
            return
        self.election.record(sender.number, reply, now)
        self._adopt_sizes(reply)
        heard = {each.owner.launcher for each in self.election.replies}
        for launcher, peer in reply.peers:
            if launcher not in heard and launcher != self.report.launcher:
                self.learn_address(peer, now)
        if reply.owner.machines != self.report.machines and not (reply.run or self.report.run):
            listed = ",".join(reply.owner.machines)
            self.say_once(f"{address} has --failover {listed}; give all machines one list")

    def _is_of_other_run(self, reply: LauncherReply) -> bool:
        return self.report.has_trained and reply.run not in ("", self.report.run)

    def _adopt_sizes(self, reply: LauncherReply) -> None:
        """Take the sizes of a job that has run, so that they do not depend on its host."""
        own = self.report.sizes
        sizes = own if self.report.has_trained else reply.sizes or own or reply.owner.sizes
        if sizes == own:
            return
        if own and sizes:
            self.say_once(
                f"the job keeps its sizes: {sizes[0]} workers at the start, --min-workers "
                f"{sizes[1]} and --max-workers {sizes[2] or sizes[0]}"
            )
        self.report = self.report._replace(sizes=sizes)

    def update(self, now: float) -> None:
        """Decide which machine hosts the job, and bring the report up to date."""
        self._detect_firewall(now)
        election, own, place = self.election, self.coordinator, self._find_place()
        if own is not None and own.entry is None:
            self.learn_address(own.inner or own.address, now)
        is_ready = own is not None and own.sizes == self.report.sizes and place != NO_PLACE
        election.decide(now, is_able=is_ready and self.report.state == LauncherState.ACTIVE)
        self._adopt_run()
        host = election.host
        self.report = self.report._replace(
            address="" if own is None else own.address,
            place=place,
            hosts=election.hosts,
            follows="" if host is None else host.reply.owner.launcher,
            coordinator="" if host is None or self.is_host_silent else self.name_host(host),
            lead=election.lead,
            has_rival=election.has_rival,
        )
        self._warn_of_two_jobs(now)
        self._advise_list(now)

    def _detect_firewall(self, now: float) -> None:
        """Note whether this machine admits no connection, so that another must host (E13d)."""
        host = self._find_unheard_machine()
        self._missed_since = min(self._missed_since, now) if host else math.inf
        was_closed = self._is_closed
        self._is_closed = now - self._missed_since > self._settings.lease / 2
        if self._is_closed and not was_closed and self.coordinator is not None:
            self.say_once(
                f"{self.report.host} does not host the job while {host} cannot connect to it at "
                f"{self.coordinator.address}; to let it, open that port in firewalls"
            )

    def _find_unheard_machine(self) -> str:
        """Return a machine that answers, could host and lists this one, but sends it no report."""
        report, machines = self.report, self.election.list_machines()
        entry = None if self.coordinator is None else self.coordinator.entry
        own = next((m for m in machines if m.reply.owner.launcher == report.launcher), None)
        if entry is None or own is None or own.is_running or len(own.reply.peers) >= MAX_LISTED:
            return ""
        heard = {report.launcher, *dict(own.reply.peers)}
        for other in (machine.reply.owner for machine in machines):
            could_host = other.state == LauncherState.ACTIVE and other.place != NO_PLACE
            should_report = other.job == report.job and report.machines[entry] in other.machines
            if could_host and should_report and other.launcher not in heard:
                return other.host
        return ""

    def _find_place(self) -> int:
        """Return this machine's place in the election.

        One that is not listed comes last, and only continues a run. It has no place before another
        machine has reached it, since each machine behind a firewall would host a job of its own.
        """
        own = self.coordinator
        if own is None or self._is_closed:
            return NO_PLACE
        if own.entry is None:
            return MAX_LISTED if self._was_reached and self.report.run else NO_PLACE
        name = self.report.machines[own.entry]
        is_known = all(name in reply.owner.machines for reply in self.election.replies)
        return own.entry if is_known or self.report.run else MAX_LISTED

    def _adopt_run(self) -> None:
        """Take the host's run, unless the workers have trained, and learn where it has begun."""
        host, replies = self.election.host, self.election.replies
        if not self.report.has_trained:
            if any(reply.end for reply in replies):
                self.set_run("", is_founder=False)
            elif host is not None:
                self.set_run(host.reply.run, is_founder=host.reply.is_founder)
        for reply in replies:
            if reply.run == self.report.run:
                self.add_origins(reply.origins)

    def set_run(self, run: str, *, is_founder: bool) -> None:
        """Let this machine belong to a run, or to none."""
        if run != self.report.run:
            self.report, self.is_founder = self.report._replace(run=run, origins=()), is_founder

    def add_origins(self, origins: Sequence[str]) -> None:
        """Pass on the keys of the checkpoints from which the run has begun."""
        if self.report.run and not set(origins).issubset(self.report.origins):
            merged = tuple(dict.fromkeys((*self.report.origins, *origins)))
            self.report = self.report._replace(origins=merged[:MAX_ORIGINS])

    def _warn_of_two_jobs(self, now: float) -> None:
        hosts = [h for h in self.election.list_hosts() if h.reply.stage == JobStage.RUNNING]
        self._two_jobs_since = min(now, self._two_jobs_since) if len(hosts) > 1 else math.inf
        if now - self._two_jobs_since > 2 * self._settings.lease:
            hosts.sort(key=lambda host: host.reply.progress, reverse=True)
            first, second = map(self.name_host, hosts[:2])
            self.say_once(
                f"warning: a partition has left two jobs that cannot merge. The one at {first} is "
                f"ahead: to keep it, end the launchers of the one at {second} and start them again"
            )

    def _advise_list(self, now: float) -> None:
        """Say how to find the job once its list runs out, and again when that changes."""
        alive, advice = self.election.list_machines(), ""
        listed = [each for each in alive if self.contacts.is_listed(each.number)]
        has_ended = self.report.state != LauncherState.ACTIVE or any(e.reply.end for e in alive)
        is_known = self.report.run and alive and now - self._began > self._settings.lease
        self.has_outlived_list = bool(is_known and not has_ended and not listed)
        if is_known and not has_ended and len(listed) < min(2, len(self.report.machines)):
            reachable = [each for each in alive if each in listed or each.reply.was_reached]
            names = ",".join(sorted(map(self.name_host, reachable or alive))[:MAX_LISTED])
            left = "only one machine" if listed else "no address"
            advice = (
                f"{left} of the list is left. Start replacements with --failover {names}, and "
                "give gradsum status that as --coordinator"
            )
        if advice != self._advice:
            self._advice, self._advice_due = advice, now + self._settings.heartbeat
        elif advice and now >= self._advice_due:
            self._advice_due = math.inf
            self._note(advice)

    def say_once(self, text: str) -> None:
        """Print a line unless it has been printed before."""
        if text not in self._said:
            self._said.add(text)
            self._note(text)
