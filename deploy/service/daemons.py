"""The part of a service that runs beside a machine's workers, for ``launch`` and ``run``.

Its daemons outlive the workers. SIGTERM reaches one only if the launcher is not signaled too.

Rules for a daemon that exits, which ``Service.replace`` applies:

- A table server is restarted within the limits of ``table_restarts``, and never ends the job: the
  workers decide whether their tables have survived.
- A relay that exits without an error is started again, for the script's next job.
- A shared coordinator that SIGTERM has stopped on its own is restarted, as after a crash.
- Any other failed daemon is restarted MAX_RESTARTS times. It ends the job after that, or at once if
  it cannot start or has failed with the launcher's only job.
- A daemon that has merely lost its peers does not end a job that may be over: a script may outlive
  its coordinator, and workers that need one fail themselves.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.service.addresses import LOOPBACK
from gradsum.deploy.service.child_processes import Child, spawn, start_process
from gradsum.deploy.service.events import TICK, ChildMonitor
from gradsum.deploy.service.local_jobs import ADDRESS
from gradsum.deploy.service.table_restarts import TableRestarts
from gradsum.errors import Unreachable
from gradsum.proto.shard_limits import SIZED_VARIABLE
from gradsum.proto.shm import memfd
from gradsum.proto.transport import private_key
from gradsum.settings.table import Settings
from gradsum.system import machine_limits
from gradsum.system.held_signal import has_signal, release_sigterm

COORDINATOR: Final = "coordinator"
RELAY: Final = "relay"  # label of the relay's lines; shards add their number
TABLE: Final = "table"  # label of a table server's lines, followed by its number
MAX_RESTARTS: Final = 20  # of one daemon; more failures indicate a persistent cause
RELAY_PAUSE: Final = 1.0  # seconds before a relay that has finished starts again
SIGNAL_SPREAD: Final = 1.0  # seconds within which a scheduler signals all processes of a machine
DAEMON: Final = (sys.executable, "-P", "-m", "gradsum")  # -P: no module of the user's directory
NO_HTTP: Final = ("--http", "off")  # the coordinator owns the ``http`` port


@dataclass(frozen=True, slots=True)
class ServicePlan:
    """The daemons to run on this machine."""

    coordinator: str | None = None  # HOST:PORT; port 0: any free one
    coordinator_options: tuple[str, ...] = ()  # none: it runs elsewhere
    servers: int = 0
    table_servers: int = 0
    relays: int = 0
    bind: str | None = None  # of the servers; None: as in the settings
    spread: tuple[str, ...] = ()  # addresses that the servers take in turn, in place of ``bind``
    is_shared: bool = False  # other machines use them: they get a journal and free restarts
    verbose: bool = False
    daemon: tuple[str, ...] = DAEMON
    site: str | None = None  # if set, the relay shards listen where the servers do
    advertise: str | None = None  # of the servers, if the launcher has found it
    is_mapped: bool = False  # a gateway maps the servers' ports
    variables: dict[str, str] = field(default_factory=dict)  # also for workers
    coordinator_hosts: tuple[str, ...] = ()  # on which the coordinator listens too


def count_processes(workers: int) -> int:
    """Return how many servers, and as many relay shards, fit beside this machine's workers.

    Each needs two cores, and together they take at most half of those that the workers leave.
    """
    return count_servers(machine_limits.cores() - workers)


def count_servers(cores: float, *, has_busy_relay: bool = True) -> int:
    """Return the same for a machine whose workers leave this many cores.

    Unless it ``has_busy_relay``, the servers get the relay's cores too. Beyond eight servers the
    workers are the limit, so further cores serve better as payload threads.
    """
    cores_each = 8 if has_busy_relay else 4
    return max(1, int(min(cores / cores_each, 8)))


def fetch_status(
    settings: Settings, address: str, timeout: float | None = None
) -> dict[str, Any] | None:
    """Return the status of a coordinator of one job, or None if it does not answer."""
    from gradsum.deploy.service.queries import ask
    from gradsum.proto.transport.keys import keys_of

    try:
        return ask(address, timeout or settings.suspect, keys_of(settings, "worker"))
    except Unreachable:
        return None


def is_coordinator_up(settings: Settings, address: str) -> bool:
    """Return whether a coordinator answers. Raise KeysRefused if it has other keys."""
    from gradsum.deploy.service.queries import query_coordinator
    from gradsum.proto.control import ListTableServers, TableServers
    from gradsum.proto.transport.client import KeysRefused
    from gradsum.proto.transport.keys import keys_of

    keys = keys_of(settings, "worker")
    try:  # every coordinator answers this to a worker's key
        query_coordinator(address, ListTableServers(1), TableServers, settings.suspect, keys)
    except KeysRefused:
        raise
    except Unreachable:
        return False
    return True


class Service:
    """Starts, replaces and stops the daemons of a plan, as children of ``monitor``."""

    def __init__(
        self, plan: ServicePlan, env: Mapping[str, str], folder: Path, monitor: ChildMonitor
    ) -> None:
        self.plan = plan
        self._env, self._folder, self._monitor = env, folder, monitor
        self._restarts: Counter[str] = Counter()
        self._table_restarts = TableRestarts()
        self._finished_relays: list[tuple[float, Child]] = []  # with the time of their next start
        self._may_be_over = plan.is_shared  # the job may have ended while the script goes on
        self._address: str | None = None  # of this machine's coordinator
        self._signaled: dict[int, float] = {}  # when a held SIGTERM was noticed, by PID
        self._released: set[int] = set()
        self._stopped_alone: set[int] = set()  # by a SIGTERM that the launcher has not got
        self._due = 0.0

    def read_address(self) -> str | None:
        """Return the coordinator's address, or None while this machine's is not ready."""
        if not self.plan.coordinator_options:
            return self.plan.coordinator
        if self._address is None:
            self._address = next((c.address for c in self._monitor.children if c.address), None)
        if self._address is None:
            with suppress(OSError):
                self._address = (self._folder / ADDRESS).read_text().strip()
        return self._address

    def start_coordinator(self, launcher: str) -> None:
        """Start the coordinator, if it runs on this machine."""
        plan = self.plan
        if plan.coordinator_options:
            where = ("--bind", str(plan.coordinator), "--port-file", str(self._folder / ADDRESS))
            journal = ("--journal", self._create_journal()) if plan.is_shared else ()
            others = [f"--also-bind={host}" for host in plan.coordinator_hosts]
            words = (COORDINATOR, *where, *others, *plan.coordinator_options, *journal)
            self._start(COORDINATOR, "the coordinator", *words, GRADSUM_LAUNCHER=launcher)

    def _create_journal(self) -> str:
        try:
            return memfd.create_path()
        except OSError:
            (self._folder / "journal").unlink(missing_ok=True)  # of an earlier service
            return str(self._folder / "journal")

    def start_members(self, address: str, launcher: str) -> None:
        """Start the servers, table servers and relay shards, for the coordinator at ``address``."""
        plan, where = self.plan, ("--coordinator", address)
        binds = [("--bind", host) if host else () for host in plan.spread or [plan.bind]]
        key = private_key.tie_to(self._env, address)
        outer = ("--advertise", plan.advertise) if plan.advertise else ()
        for i in range(plan.servers):
            options = (*where, *outer, *binds[i % len(binds)])
            words = ["server", *options, "--shards", "1", *NO_HTTP]
            self._start(f"s{i}", f"server {i}", *words, **key, **{SIZED_VARIABLE: "1"})
        for i in range(plan.table_servers):
            options = (*where, *outer, *binds[i % len(binds)])
            self._start(f"{TABLE}{i}", f"table server {i}", "table-server", *options, **key)
        for i in range(plan.relays):
            label, name = RELAY, "the relay of this machine"
            words = ["server", "--relay", *where]
            if plan.site:
                words += binds[i % len(binds)]
            else:
                words += ["--bind", LOOPBACK, "--advertise", LOOPBACK]
            words += NO_HTTP if plan.is_shared else (*NO_HTTP, "--once")
            if plan.relays > 1:
                label, name = f"{label}{i}", f"shard {i} of {name}"
                words += ["--shards", str(plan.relays), "--shard", str(i)]
            self._start(label, name, *words, **key, GRADSUM_LAUNCHER=launcher)  # so it may stand by

    def kill_members(self, note: Callable[[str], None]) -> list[Child]:
        """Kill and return all daemons but the coordinator, since their job is gone."""
        members = [c for c in self._monitor.running(daemons=True) if c.label != COORDINATOR]
        if members:
            names = ", ".join(child.name for child in members)
            note(f"killing {names}: the job has a new coordinator, for which they start again")
        for child in members:
            os.kill(child.process.pid, signal.SIGKILL)
        self._finished_relays.clear()
        self._restarts = Counter({COORDINATOR: self._restarts[COORDINATOR]})
        return members

    def _start(self, label: str, name: str, *words: str, **variables: str) -> None:
        is_quiet = not self.plan.verbose and "GRADSUM_LOG_LEVEL" not in self._env
        command = (*self.plan.daemon, *words, *(("--log-level", "WARNING") if is_quiet else ()))
        self._spawn(command, {**self._env, **self.plan.variables, **variables}, label, name)

    def _spawn(self, words: tuple[str, ...], env: Mapping[str, str], label: str, name: str) -> None:
        start = partial(start_process, holds_sigterm=True)
        self._monitor.add(spawn(words, env, label=label, name=name, daemon=True, start=start))

    def start_again(self, child: Child, **variables: str) -> None:
        """Start a daemon that has exited. A coordinator gets the port that it had."""
        where = ("--bind", str(self.read_address())) if child.label == COORDINATOR else ()
        self._spawn((*child.command, *where), {**child.env, **variables}, child.label, child.name)

    def is_replaceable(self, child: Child) -> bool:
        """Return whether ``replace`` applies. Other daemons count toward ``--max-restarts``."""
        return child.daemon and (self.plan.is_shared or child.label.startswith((RELAY, TABLE)))

    def replace(self, child: Child, note: Callable[[str], None], is_ending: bool = False) -> bool:
        """Handle the exit of a daemon, and return whether the job can go on."""
        if child.label.startswith(TABLE):
            self._replace_table_server(child, note, is_ending)
            return True
        if not child.code:
            if self._is_still_needed(child) and not is_ending:
                note(f"{child.name} was stopped; starting it again")
                self.start_again(child)
            elif child.label.startswith(RELAY):
                self._finished_relays.append((time.monotonic() + RELAY_PAUSE, child))
                self._may_be_over = True
            return True
        if child.code == 2 or not self.read_address():  # 2: ConfigError
            return False
        is_harmless = self._may_be_over and (child.victim or child.code == 3)  # 3: Unreachable
        if not self.plan.is_shared and (child.victim or is_harmless):
            return is_harmless
        self._restarts[child.label] += 1
        if self._restarts[child.label] > MAX_RESTARTS:
            return is_harmless
        note(f"{child.describe_failure()}; starting it again")
        self.start_again(child)
        return True

    def _is_still_needed(self, child: Child) -> bool:
        """Return whether a daemon that a signal has ended must start again.

        A job cannot start without its servers. A coordinator has left its job in its journal only
        if the signal was SIGTERM.
        """
        if not self.plan.is_shared or self._monitor.signals or child.label.startswith(RELAY):
            return False
        return child.label != COORDINATOR or child.process.pid in self._stopped_alone

    def _replace_table_server(
        self, child: Child, note: Callable[[str], None], is_ending: bool
    ) -> None:
        if self._monitor.signals:
            return
        what = child.describe_failure() if child.code else f"{child.name} was stopped"
        if is_ending:
            note(what)
        elif self._table_restarts.allow(child):
            note(f"{what}; starting it again")
            self.start_again(child)
        else:
            note(f"{what}; restarted too often, so the job continues without it")

    def tick(self) -> None:
        """Start the relays that are due, and pass on signals. Call it after the monitor's tick."""
        while self._finished_relays and self._finished_relays[0][0] < time.monotonic():
            self.start_again(self._finished_relays.pop(0)[1])
        self._pass_on_signals()

    def _pass_on_signals(self) -> None:
        """Release each SIGTERM that was meant for one daemon alone."""
        now = time.monotonic()
        if now < self._due or self._monitor.signals:
            return
        self._due = now + TICK
        for child in self._monitor.running(daemons=True):
            pid = child.process.pid
            if pid not in self._released and has_signal(pid, "ShdPnd", signal.SIGTERM):
                if now - self._signaled.setdefault(pid, now) >= SIGNAL_SPREAD:
                    self._stopped_alone.add(pid)
                    self.release(pid)

    def announce_stop(self) -> None:
        """Send a shared coordinator SIGTERM, which it holds while it has its job saved."""
        for child in self._monitor.running(daemons=True):
            if self.plan.is_shared and child.label == COORDINATOR:
                with suppress(ProcessLookupError):
                    os.kill(child.process.pid, signal.SIGTERM)

    def stop(self) -> None:
        """Ask the daemons to exit, a shared coordinator last. Call it until all have."""
        running = self._monitor.running(daemons=True)
        members = [child for child in running if self.plan.is_shared and child.label != COORDINATOR]
        for child in members or running:
            self.release(child.process.pid)

    def release(self, pid: int) -> None:
        """Let SIGTERM reach a daemon."""
        if pid not in self._released:
            self._released.add(pid)
            release_sigterm(pid)
