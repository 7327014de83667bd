"""The command with ``--hosts``: checks all machines, starts them, and ends like one process.

The launchers handle each other's failures as they always do. The controller only ends those that
would wait in vain: in a rendezvous that a failed machine cannot join, or for a lost machine.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from gradsum.deploy.hosts import check, job_keys, outcome
from gradsum.deploy.hosts.connection import Connection, build_command, is_local
from gradsum.deploy.hosts.host_lists import Host
from gradsum.deploy.hosts.job import Job, Node, list_coordinators
from gradsum.deploy.hosts.machine import Machine
from gradsum.deploy.hosts.variables import adapt_for_servers
from gradsum.deploy.service.addresses import LOOPBACK, find_source
from gradsum.deploy.service.host_messages import (
    BEAT_INTERVAL,
    Beat,
    CountGpus,
    Facts,
    Inspect,
    Start,
)
from gradsum.deploy.service.output import Console
from gradsum.deploy.terminal_text import printable
from gradsum.errors import ConfigError
from gradsum.proto.address import is_loopback, parse_addresses
from gradsum.system import open_files

CHECK_TIMEOUT: Final = 12.0
"""Seconds for all machines to answer, unless the user has set ``connect_timeout``."""

_TICK: Final = 0.1  # seconds
_UNREACHABLE: Final = 3  # the exit code of a launcher that has reached no coordinator
_MAX_SIGNALS: Final = 3  # after which the controller no longer waits for the machines


class Controller:
    """Runs one job on its hosts."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._settings = job.settings
        self._console = Console(sys.stdout.buffer, sys.stderr.buffer, command=job.command)
        self._trainers: list[Machine] = []
        self._servers: list[Machine] = []
        self._failures: list[outcome.Failure] = []
        self._keys: dict[str, bytes] = {}
        self._signals: list[int] = []
        self._forwarded = 0  # of those signals
        self._silent: set[Machine] = set()  # whose silence has been mentioned
        self._beat_due = 0.0
        self._polled = 0.0  # when the last turn began to read the connections

    @property
    def _machines(self) -> list[Machine]:
        return self._trainers + self._servers

    @property
    def _has_leader(self) -> bool:
        """Whether any one machine's success is that of the job."""
        if not self._job.is_elastic:
            return False
        finished = [machine for machine in self._trainers if machine.code == 0]
        return not finished or not all(machine.is_leaderless for machine in finished)

    def run(self) -> int:
        """Return the job's exit code. Raise ConfigError if a machine cannot start."""
        open_files.raise_soft_limit()
        for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                signal.signal(number, self._record_signal)
        try:
            nodes = self._check_machines()
            if self._signals:
                return 128 + self._signals[0]
            self._start(nodes)
            self._supervise()
            self._stop_servers()
        finally:
            for machine in self._machines:
                machine.connection.close("was left")
        return self._report_outcome()

    def _record_signal(self, number: int, frame: object) -> None:
        if number != signal.SIGHUP or not self._signals:  # a closing terminal sends it twice
            self._signals.append(number)

    def _note(self, text: str) -> None:
        self._console.note(printable(text))

    # -- before the start ---------------------------------------------------------------------

    def _check_machines(self) -> list[Node]:
        job, settings = self._job, self._settings
        is_given = settings.origin("connect_timeout") != "default"
        timeout = settings.connect_timeout if is_given else CHECK_TIMEOUT
        request = Inspect(os.getcwd(), job.targets, settings.keys or "", settings.stall_timeout)
        for host in job.hosts:
            self._trainers.append(self._connect(host, job.variables, request, timeout))
        variables = adapt_for_servers(job.variables, settings)
        for host in job.server_hosts:
            brief = request._replace(folder="", targets=())
            self._servers.append(self._connect(host, variables, brief, timeout))
        self._wait_for_answers(self._machines, lambda machine: machine.facts, timeout)
        if self._signals:
            return []
        problems = [
            (machine.host.name, problem)
            for machine in self._machines
            for problem in check.list_problems(machine, timeout)
        ]
        check.require_no_problem([*problems, *check.compare_targets(self._trainers, job.targets)])
        self._count_gpus()
        return [self._describe_node(machine) for machine in self._trainers]

    def _connect(
        self, host: Host, variables: Mapping[str, str], request: Inspect, timeout: float
    ) -> Machine:
        command = build_command(host, self._job.python, timeout)
        try:
            connection = Connection(command, request.folder, variables)
        except OSError as error:
            text = f"cannot start {command[0]} for {host.name}: {error.strerror}"
            hint = "check --python" if is_local(host) else "install OpenSSH's client"
            raise ConfigError(text, peer=host.name, hint=hint) from None
        connection.send(request)
        return Machine(host, connection, self._console, self._record_failure)

    def _wait_for_answers(
        self, machines: Sequence[Machine], get_answer: Callable[[Machine], object], timeout: float
    ) -> None:
        deadline = time.monotonic() + timeout
        while not self._signals and time.monotonic() < deadline:
            if all(get_answer(each) is not None or each.connection.problem for each in machines):
                return
            self._take_turn()

    def _count_gpus(self) -> None:
        """Count them for an elastic job. ``gradsum run`` imports torch, and counts its own."""
        if not (self._job.is_elastic and self._job.uses_slots):
            return
        timeout = self._settings.start_timeout
        asked = [machine for machine in self._trainers if not machine.host.slots]
        for machine in asked:
            machine.connection.send(CountGpus(timeout))
        self._wait_for_answers(asked, lambda machine: machine.gpus, timeout + CHECK_TIMEOUT)
        problems = []
        for machine in asked:
            cause = "no answer" if machine.gpus is None else machine.gpus.problem
            if cause and not self._signals:
                problem = f"cannot count its GPUs ({cause}); repair that, or give it slots"
                problems.append((machine.host.name, machine.connection.problem or problem))
        check.require_no_problem(problems)

    def _describe_node(self, machine: Machine) -> Node:
        facts = _get_facts(machine)
        ranks = machine.host.slots if self._job.uses_slots else 0
        if machine.gpus is not None:
            ranks = max(machine.gpus.number, 1)
        address = self._find_address(machine)
        return Node(machine.host.name, address, facts.store_port, facts.coordinator_port, ranks)

    def _find_address(self, machine: Machine) -> str:
        """Return the address at which the other machines reach one."""
        if not is_local(machine.host):
            return _get_facts(machine).address
        if self._settings.origin("bind") != "default":
            return self._settings.bind
        others = (_get_facts(each).address for each in self._machines if not is_local(each.host))
        return find_source(next(others, LOOPBACK)) or LOOPBACK

    def _start(self, nodes: Sequence[Node]) -> None:
        commands = self._job.build_commands(nodes)
        if not (self._settings.keys or self._settings.insecure):
            self._keys = job_keys.create()
            job_keys.require_no_separate_coordinator(self._keys, self._settings)
        self._trainers[0].shows_bars = True
        for machine, words in zip(self._trainers, commands, strict=True):
            machine.start(Start(words, self._keys, is_first=machine is self._trainers[0]))
        if self._job.is_elastic:
            self._note(
                "the job ends with this command; for one that must outlive this machine, run "
                "gradsum launch --failover on each host instead"
            )
            self._start_servers(list_coordinators(nodes))

    def _start_servers(self, coordinator: str) -> None:
        keys = job_keys.select_for_server(self._keys)
        for machine in self._servers:
            if not machine.is_started:
                machine.shown_streams = (1, 2) if self._job.is_verbose else (2,)
                words = self._job.build_server_command(coordinator, self._find_address(machine))
                machine.start(Start(words, keys, is_first=False))

    # -- while the job runs -------------------------------------------------------------------

    def _take_turn(self) -> None:
        pipes = select.poll()
        for machine in self._machines:
            for pipe in machine.connection.pipes:
                pipes.register(pipe, select.POLLIN)
        pipes.poll(1000 * _TICK)
        self._polled = time.monotonic()
        for machine in self._machines:
            machine.poll()
        if time.monotonic() >= self._beat_due:
            self._beat_due = time.monotonic() + BEAT_INTERVAL
            for machine in self._machines:
                if machine.facts is not None:
                    machine.connection.send(Beat())

    def _supervise(self) -> None:
        while any(machine.is_running for machine in self._trainers):
            self._take_turn()
            self._forward_signals()
            self._watch_silence()
            if not self._job.is_elastic:
                self._follow_launchers()

    def _record_failure(self, failure: outcome.Failure) -> None:
        if failure.host in (host.name for host in self._job.hosts):
            self._failures.append(failure)
        if failure.is_cause and not failure.lines:
            self._note(f"{failure.host}: {failure.text}")

    def _forward_signals(self) -> None:
        for number in self._signals[self._forwarded :]:
            self._forwarded += 1
            if self._forwarded == 1:
                name = signal.Signals(number).name
                self._note(f"{name}: ending the job on all machines (repeat it to kill the job)")
            ending = signal.SIGTERM if number == signal.SIGHUP else number
            for machine in self._trainers:
                machine.terminate(ending, is_repeated=self._forwarded > 1)
                if self._forwarded >= _MAX_SIGNALS:
                    machine.connection.close("was left")

    def _watch_silence(self) -> None:
        """Give up a silent machine only after a long outage, or once the job needs it no more."""
        now = self._polled  # since then, this process may have waited for the reader of its output
        settings = self._settings
        running = [machine for machine in self._machines if machine.is_running]
        silent = {machine for machine in running if now - machine.connection.heard > settings.lease}
        for machine in silent - self._silent:
            self._note(f"{machine.host.name} has been silent for {settings.lease:g} s")
        self._silent = silent
        for machine in silent:
            is_needed = self._may_be_needed(machine)
            limit = settings.stall_timeout if is_needed else settings.connect_timeout
            if now - machine.connection.heard > limit:
                machine.connection.close(f"has been silent for {limit:g} s")

    def _may_be_needed(self, silent: Machine) -> bool:
        """Return whether the job may still be working on a silent machine."""
        others = [machine for machine in self._trainers if machine not in self._silent]
        if any(machine.is_running for machine in others):
            return True
        if self._signals:
            return False
        if not self._has_leader:
            return not any(machine.code for machine in others)
        # If the others had ended before the silence, it may be this machine's network that is down.
        # One that was lost, or has reached no coordinator, does not know whether the job goes on.
        informed = [each for each in others if not each.is_lost and each.code != _UNREACHABLE]
        return not any(each.connection.heard > silent.connection.heard for each in informed)

    def _follow_launchers(self) -> None:
        """Start the servers of a fixed job, and end the launchers that would wait in vain."""
        is_lost = any(machine.is_lost for machine in self._trainers)
        has_failed = any(machine.code for machine in self._trainers)
        for machine in self._trainers:
            if is_lost or (has_failed and not machine.coordinator):
                machine.terminate(signal.SIGTERM)
            elif machine.coordinator and _is_reachable(machine.coordinator):
                self._start_servers(machine.coordinator)

    # -- the end ------------------------------------------------------------------------------

    def _stop_servers(self) -> None:
        running = [machine for machine in self._servers if machine.is_running]
        for machine in running:
            machine.shown_streams = ()  # they would only say that the coordinator has gone
            machine.terminate(signal.SIGINT)
        deadline = time.monotonic() + self._settings.shutdown_timeout
        while any(machine.is_running for machine in running) and time.monotonic() < deadline:
            self._take_turn()

    def _report_outcome(self) -> int:
        codes = {machine.host.name: machine.code or 0 for machine in self._trainers}
        number = self._signals[0] if self._signals else 0
        code, failure = outcome.decide(codes, self._failures, number, has_leader=self._has_leader)
        if failure is not None:
            if failure.lines:
                self._note(f"{failure.host} has failed first, after these lines:")
            for line in failure.lines:
                self._console.line(2, failure.host, line)
            self._note(f"the job has failed on {failure.host}: {failure.text}")
        return code


def _get_facts(machine: Machine) -> Facts:
    if machine.facts is None:
        raise AssertionError(f"{machine.host.name} has passed the check without an answer")
    return machine.facts


def _is_reachable(coordinator: str) -> bool:
    return not is_loopback(parse_addresses(coordinator)[0].host)
