"""``gradsum launch``: runs a job's workers on this host, with --standalone also its daemons.

Rules for failures:

- If the job can continue without a failed child, it does. The child is restarted, unless that has
  happened ``max_restarts`` times already. Any other failure ends the job, with the child's exit
  code.
- The workers of an elastic node (``init_node_group``) are killed as soon as one of them fails, and
  restarted together, which counts as one restart. This does not apply to a worker that fails in
  the node's collective because another one has left on request.
- A table server that exits is restarted, and never ends the job: the workers decide whether their
  tables have survived.
- Some children fail only because another one has. The launcher waits ROOT_CAUSE_TIMEOUT seconds for
  the root cause, and reports that.

Rules for the end of a job:

- Workers are terminated before daemons, so that they do not report a lost daemon.
- A worker is terminated before its own children: a clean exit may need them, for example to load
  data.
- After ``grace`` seconds all remaining processes are killed, also those that a script has left in
  the background.

The first worker gets the launcher's standard input.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from gradsum.deploy.commands.local_jobs import ADDRESS, PREFIX
from gradsum.deploy.launch import spares, unmodified_scripts, worker_environment
from gradsum.deploy.launch.child_processes import (
    Child,
    become_reaper,
    descendants,
    send,
    spawn,
    start_process,
    tree_roots,
)
from gradsum.deploy.launch.events import ChildMonitor
from gradsum.deploy.launch.node import NodeDirectory
from gradsum.deploy.launch.output import Console
from gradsum.deploy.launch.table_restarts import TableRestarts
from gradsum.deploy.launch.temp_directory import scratch
from gradsum.errors import ConfigError
from gradsum.proto.shard_limits import count_shards, require_ports
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.settings.runs import DEFAULT_JOB, FALLBACK_VARIABLE, RUN_VARIABLE
from gradsum.system.service_notify import VARIABLE

ROOT_CAUSE_TIMEOUT = 3.0  # seconds to wait for the process that has caused the failure of others
RELAY = "relay"  # label of the relay's lines; shards add their number
TABLE = "table"  # label of a table server's lines, followed by its number
MAX_RELAY_RESTARTS = 20  # maximum restarts of a relay; more failures indicate a persistent cause
KILL_TIMEOUT = 5.0  # seconds to wait for killed processes to disappear


DAEMON = (sys.executable, "-P", "-m", "gradsum")  # -P: the user's directory must not shadow modules


@dataclass(frozen=True, slots=True)
class Launch:
    """The options of one ``gradsum launch`` invocation. Times are in seconds."""

    command: tuple[str, ...]  # the full command of a worker, see command.resolve
    layout: worker_environment.Layout
    env: Mapping[str, str]  # the children's environment, including settings of the command line
    servers: int = 0  # > 0: standalone, with this many servers and a coordinator
    coordinator: str | None = None  # HOST:PORT of a running coordinator
    min_workers: int = 0  # > 0: elastic; the job continues while this many workers remain
    max_workers: int = 0  # an elastic job admits new workers up to this number
    max_restarts: int = 0  # restarts of failed children, all together
    join: bool = False  # join a running job: the coordinator assigns free ranks
    job: str = DEFAULT_JOB
    unnamed: bool = False  # the user has not chosen that name
    run: str = ""  # the run ID, if all launchers of the job can agree on one
    master_addr: str | None = None
    master_port: int | None = None
    grace: float = 10.0  # between SIGTERM and SIGKILL
    start_timeout: float = 30.0  # until the coordinator must be ready
    unknown: tuple[str, ...] = ()  # misspelled variables that the launcher has warned about already
    local: str = "auto"  # how the workers of this machine are summed first
    relay_shards: int | None = 1  # processes of the relay; None: by the usable cores
    port_range: str | None = None  # of servers and relay
    verbose: bool = False  # show the daemons' output, at log level INFO
    daemon: tuple[str, ...] = DAEMON
    table_servers: int = 0  # to start in a standalone job
    override_backend: bool = False
    preload: tuple[str, ...] = ()  # modules that a restarted worker need not import again

    @property
    def job_variables(self) -> dict[str, str]:
        """The variables that tell workers and relays which job they belong to."""
        fallback = {FALLBACK_VARIABLE: self.job} if self.unnamed else {}
        return {"GRADSUM_JOB": self.job} | fallback | ({RUN_VARIABLE: self.run} if self.run else {})

    @property
    def relayed(self) -> bool:
        """Whether this machine's workers sum locally through a relay before sending to the servers.

        They do so on request, or if the job spans several machines.
        """
        several = self.layout.workers > 1 and (self.layout.launchers > 1 or self.join)
        wanted = self.relay_shards != 1 or (several and not self.servers)
        return self.local == "relay" or (self.local == "auto" and wanted)


def validate_options(args: argparse.Namespace) -> None:
    """Raise ConfigError for options that contradict each other."""
    if args.standalone and args.coordinator:
        raise ConfigError(
            "--standalone starts a coordinator of its own, so it cannot be combined with "
            "--coordinator",
            hint="remove --coordinator",
        )
    if args.servers and not args.standalone:
        raise ConfigError("--servers needs --standalone", hint="add --standalone")
    if args.http and not args.standalone:
        raise ConfigError(
            "--http needs --standalone: the coordinator serves the monitoring page and metrics",
            hint="pass --http to gradsum coordinator instead",
        )
    if args.join and (args.standalone or args.nnodes):
        raise ConfigError(
            "--join cannot be combined with --standalone or --nnodes",
            hint="use it with --coordinator HOST:PORT only",
        )
    if args.preload and not args.max_restarts:
        raise ConfigError(
            "--preload shortens restarts, so it needs --max-restarts", hint="add --max-restarts N"
        )


def run(launch: Launch) -> int:
    """Run the job to its end. Returns 0, the exit code of the child that has caused the failure, or
    128 + N after signal N."""
    if not launch.servers and not launch.coordinator and launch.layout.world > 1:
        raise ConfigError(
            f"{launch.layout.world} workers need a coordinator",
            hint="--standalone starts one here, --coordinator HOST:PORT joins a running one",
        )
    if launch.servers:
        _require_sizes(launch.layout.workers, launch.min_workers, launch.max_workers)
    if launch.relay_shards != 1 and not launch.relayed:
        raise ConfigError(
            f"--relay-shards cannot be combined with --local {launch.local}, which has no relay",
            hint="remove one of the two options",
        )
    shards = count_shards(launch.relay_shards, relay=True) if launch.relayed else 0
    require_ports(launch.port_range, launch.servers + launch.table_servers + shards)
    console = Console(sys.stdout.buffer, sys.stderr.buffer)
    if launch.preload:
        spares.validate_command(launch.command)
        if warning := spares.describe_late_setup(launch.command):
            console.note(warning)
    become_reaper()
    with scratch(PREFIX) as folder:
        return _Launcher(launch, console, folder, shards).run()


def _require_sizes(workers: int, least: int, most: int) -> None:
    """Validate --min-workers and --max-workers before the coordinator does, so that the error names
    the launcher's options."""
    if least > workers:
        hint = f"use a value from 1 to --nproc-per-node, {workers}"
        raise ConfigError(
            f"--min-workers {least} exceeds the {workers} workers that the job starts with",
            hint=hint,
        )
    if most and not least:
        hint = "add --min-workers, which lets workers join and leave"
        raise ConfigError(f"--max-workers {most} requires --min-workers", hint=hint)
    if most and most < workers:
        hint = f"use at least --nproc-per-node, {workers}"
        raise ConfigError(
            f"--max-workers {most} is less than the {workers} workers that the job starts with",
            hint=hint,
        )


NO_HTTP: Final = ("--http", "off")
"""Flags that disable monitoring on servers and relays: the coordinator owns the ``http`` port."""


def _daemon_environment(launch: Launch) -> dict[str, str]:
    """Return the daemons' environment, without rank variables and those already warned about."""
    env = worker_environment.clean(launch.env) | launch.job_variables
    excluded = {*launch.unknown, VARIABLE}  # the service that systemd awaits is the launcher
    return {name: value for name, value in env.items() if name not in excluded}


def _coordinator_command(launch: Launch, port_file: Path) -> tuple[str, ...]:
    """Return the coordinator's command line. It writes its address to ``port_file`` when it is
    ready."""
    options = ["--workers", str(launch.layout.world), "--servers", str(launch.servers)]
    if launch.min_workers:
        options += ["--min-workers", str(launch.min_workers)]
    if launch.max_workers:
        options += ["--max-workers", str(launch.max_workers)]
    where = ("--bind", "127.0.0.1:0", "--port-file", str(port_file))
    return (
        *launch.daemon,
        "coordinator",
        *where,
        *options,
        *_log_options(launch.env, launch.verbose),
    )


def _server_command(launch: Launch, address: str) -> tuple[str, ...]:
    """Return a server's command line.

    Args:
        address: the coordinator's address.
    """
    options = ("--coordinator", address, "--shards", "1", *NO_HTTP)
    return (*launch.daemon, "server", *options, *_log_options(launch.env, launch.verbose))


def _table_server_command(launch: Launch, address: str) -> tuple[str, ...]:
    """Return the command line of a table server for the coordinator at ``address``."""
    options = ("--coordinator", address, *_log_options(launch.env, launch.verbose))
    return (*launch.daemon, "table-server", *options)


def _relay_command(launch: Launch, address: str, shard: int, shards: int) -> tuple[str, ...]:
    """Return the command line of a shard of this machine's relay; only the workers here connect to
    it."""
    options = ["--relay", "--once", "--coordinator", address, "--bind", "127.0.0.1", *NO_HTTP]
    if shards > 1:
        options += ["--shards", str(shards), "--shard", str(shard)]
    return (*launch.daemon, "server", *options, *_log_options(launch.env, launch.verbose))


def _log_options(env: Mapping[str, str], verbose: bool) -> tuple[str, ...]:
    """Return flags that limit a daemon's log to warnings, unless the user asked for more."""
    return () if verbose or "GRADSUM_LOG_LEVEL" in env else ("--log-level", "WARNING")


class _Launcher:
    def __init__(self, launch: Launch, console: Console, folder: Path, shards: int) -> None:
        self._shards = shards  # of the relay
        self._launch = launch
        self._console = console
        self._folder = folder
        self._monitor = ChildMonitor(console, verbose=launch.verbose)
        self._failed: list[Child] = []  # in the order in which the failures were noticed
        self._restarts = 0
        self._relays = 0  # restarts of the relay, which are not counted as the others
        self._table_restarts = TableRestarts()
        self._node = NodeDirectory(folder)
        self._workers: list[Child] = []  # of the first start
        self._spares: dict[str, spares.Spare] = {}  # by the worker's label
        self._node_killed_at: float | None = None  # while the workers exit for a restart
        self._done = False  # a worker has finished its work
        self._answered = 0  # signals acknowledged so far; any further one kills the job

    def run(self) -> int:
        with self._monitor.handle_signals():
            try:
                if self._start():
                    self._wait(lambda: not self._monitor.running(daemons=False))
                code = self._report_outcome()
            finally:
                self._terminate_all()
        return code

    # start

    def _start(self) -> bool:
        """Start all processes. Return False if one has failed or a signal has arrived meanwhile."""
        address = self._launch.coordinator
        if self._launch.servers:
            address = self._start_daemons()
            if address is None:
                return False
        base = worker_environment.clean(self._launch.env) | self._common(address)
        if address is not None and self._launch.relayed:
            base["GRADSUM_LOCAL"] = "relay"  # the job waits for it
            env = _daemon_environment(self._launch)
            env["GRADSUM_LAUNCHER"] = base["GRADSUM_LAUNCHER"]  # where several launch, it may wait
            for shard in range(self._shards):
                label, name = RELAY, "the relay of this machine"
                if self._shards > 1:
                    label, name = f"{label}{shard}", f"shard {shard} of {name}"
                command = _relay_command(self._launch, address, shard, self._shards)
                self._spawn(command, env, label, name, daemon=True)
        for local in range(self._launch.layout.workers):
            rank = self._launch.layout.rank(local)
            env = base | worker_environment.worker_variables(self._launch.layout, local)
            label, name = f"w{rank}", f"rank {rank}"
            if self._launch.join:
                env = worker_environment.without_global_rank(env)
                label, name = f"new{local}", f"new worker {local}"
            if self._launch.preload:
                self._spares[label] = spares.Spare(self._launch.preload)
            self._spawn(self._launch.command, env, label, name, has_stdin=local == 0)
        self._workers = [child for child in self._monitor.children if not child.daemon]
        return True

    def _common(self, address: str | None) -> dict[str, str]:
        """Return the environment variables to add for every worker."""
        launch, port = self._launch, self._launch.master_port
        if port is None and launch.layout.launchers == 1:
            port = find_lasting_port()
        common = worker_environment.master_address(
            launch.layout, launch.env, launch.master_addr, port
        )
        # TORCHELASTIC_RUN_ID tells frameworks to use torchrun's variables, not those of Slurm.
        common["TORCHELASTIC_RUN_ID"] = launch.job
        common |= launch.job_variables
        common["GRADSUM_LAUNCHER"] = uuid.uuid4().hex
        common["GRADSUM_NODE"] = self._node.renew()
        common["GRADSUM_NODE_SIZE"] = str(launch.layout.workers)
        common |= unmodified_scripts.prepare_workers(
            launch.env, self._folder, launch.override_backend, preload=bool(launch.preload)
        )
        if address:
            common["GRADSUM_COORDINATOR"] = address
        if "PYTHONUNBUFFERED" not in launch.env:
            common["PYTHONUNBUFFERED"] = "1"  # so that lines appear as soon as they are printed
        if launch.layout.workers > 1 and "OMP_NUM_THREADS" not in launch.env:
            common["OMP_NUM_THREADS"] = "1"  # as torchrun does; else each worker uses all cores
        return common

    def _start_daemons(self) -> str | None:
        """Start the coordinator and then the servers. Returns the coordinator's address, or None if
        it is not ready in time."""
        launch, file = self._launch, self._folder / ADDRESS
        env = _daemon_environment(launch)
        command = _coordinator_command(launch, file)
        self._spawn(command, env, "coordinator", "the coordinator", daemon=True)
        if not self._wait(file.exists, launch.start_timeout):
            if not self._failed and not self._monitor.signals:
                self._console.note(f"the coordinator is not ready after {launch.start_timeout:g} s")
                self._failed.append(self._monitor.children[0])
            return None
        address = file.read_text().strip()
        for index in range(launch.servers):
            command = _server_command(launch, address)
            self._spawn(command, env, f"s{index}", f"server {index}", daemon=True)
        for index in range(launch.table_servers):
            command = _table_server_command(launch, address)
            self._spawn(command, env, f"{TABLE}{index}", f"table server {index}", daemon=True)
        return address

    def _spawn(
        self,
        command: tuple[str, ...],
        env: Mapping[str, str],
        label: str,
        name: str,
        *,
        daemon: bool = False,
        has_stdin: bool = False,
    ) -> None:
        start = self._spares[label].start_process if label in self._spares else start_process
        try:
            child = spawn(
                command,
                env,
                label=label,
                name=name,
                daemon=daemon,
                has_stdin=has_stdin,
                start=start,
            )
        except OSError as error:
            raise ConfigError(
                f"cannot start {command[0]}: {error.strerror}", hint="is it an executable file?"
            ) from None
        self._monitor.add(child)

    # while it runs

    def _wait(self, condition: Callable[[], object], limit: float = float("inf")) -> bool:
        """Wait up to ``limit`` seconds for a condition. Return False if the time is up, a child has
        failed or a signal has arrived."""
        deadline = time.monotonic() + limit
        while not (self._failed or self._monitor.signals):
            if condition():
                return True
            if time.monotonic() >= deadline:
                return False
            self._tick()
        return False

    def _tick(self) -> None:
        """Poll the child processes, and restart, tolerate or record each one that has failed."""
        for child in self._monitor.tick():
            if child.label.startswith(TABLE):
                self._replace_table_server(child)
            elif not child.daemon and self._node_killed_at is not None:
                continue
            elif not child.daemon and child.code and self._has_lost_its_node(child):
                self._console.note(f"{child.describe_failure()}; its node had left the job")
            elif not child.daemon and child.code and self._node.is_elastic:
                self._fail_node(child, child.describe_failure())
            elif child.code and self._can_continue_without(child):
                again = self._restart(child)
                how = "starting it again" if again else "the job continues without it"
                self._console.note(f"{child.describe_failure()}; {how}")
            elif child.code:
                self._failed.append(child)
            elif not child.daemon and not child.left:
                self._done = True
        workers = self._monitor.running(daemons=False)
        if self._node_killed_at is not None:
            self._restart_node(workers, time.monotonic() - self._node_killed_at)
        elif workers and not self._failed and self._node.is_stuck():
            self._fail_node(workers[0], "the job has evicted this node, whose workers do not exit")
        else:
            self._close_unneeded_spares(workers)

    def _close_unneeded_spares(self, workers: list[Child]) -> None:
        needed = {worker.label for worker in workers if self._restartable}
        for label in self._spares.keys() - needed:
            self._spares[label].close()

    def _has_lost_its_node(self, worker: Child) -> bool:
        """Return whether another worker has taken the node out of the job without this one."""
        started = [child for child in self._monitor.children if not child.daemon]
        others_leave = any(child.is_leaving for child in started[-len(self._workers) :])
        return self._node.is_elastic and others_leave and not worker.is_leaving

    def _fail_node(self, child: Child, cause: str) -> None:
        """Kill the node's workers, which cannot go on without ``child``, and plan their restart."""
        if child.victim or child.stopped or self._monitor.signals or self._failed:
            self._failed.append(child)  # the whole job is ending
            return
        self._node.announce_failure()
        kept = {spare.find_pid() for spare in self._spares.values()}
        processes = descendants(excluded=self._monitor.running(daemons=True))
        send((process for process in processes if process.pid not in kept), signal.SIGKILL)
        if self._restartable:
            self._node_killed_at = time.monotonic()
            self._console.note(f"{cause}; starting all workers of this node again")
            return
        if child.running:
            self._console.note(cause)
            child.process.wait(KILL_TIMEOUT)
        self._failed.append(child)

    def _restart_node(self, running: list[Child], waited: float) -> None:
        """Start the node's workers again once the old ones have exited and freed their devices."""
        if running and waited < KILL_TIMEOUT + self._launch.grace:
            return
        self._node_killed_at = None
        if running or self._failed or self._monitor.signals:
            self._failed += running
            return
        self._restarts += 1
        node = self._node.renew()
        for child in self._workers:
            self._spawn_again(child, GRADSUM_NODE=node)

    def _replace_table_server(self, child: Child) -> None:
        """Report the exit of a table server, and start another one unless the job is ending."""
        if self._monitor.signals:
            return
        what = child.describe_failure() if child.code else f"{child.name} was stopped"
        if self._failed:
            self._console.note(what)
        elif self._table_restarts.allow(child):
            self._console.note(f"{what}; starting it again")
            self._spawn(child.command, child.env, child.label, child.name, daemon=True)
        else:
            self._console.note(f"{what}; restarted too often, so the job continues without it")

    def _can_continue_without(self, child: Child) -> bool:
        """Return whether the job can continue without a failed child.

        - A server: if another one is running or can be started.
        - A worker of an elastic job: if others run on this host, or it can be restarted. Otherwise
          this command has failed, even if workers on other hosts continue: its own task is not
          done.
        - Never a child that has failed because the job has, or because the job was stopped.
        """
        if self._monitor.signals or child.victim or child.stopped or child.label == "coordinator":
            return False
        if child.label.startswith(RELAY):  # its workers wait for the next one
            return self._relays < MAX_RELAY_RESTARTS * self._shards
        if child.daemon:
            running = self._monitor.running(daemons=True)
            others = any(not c.label.startswith(("coordinator", RELAY, TABLE)) for c in running)
            return others or self._restarts < self._launch.max_restarts
        others = bool(self._monitor.running(daemons=False))
        return self._launch.min_workers > 0 and (others or self._restartable)

    @property
    def _restartable(self) -> bool:
        """Whether a failed child process may be restarted.

        It may if the restart limit is not reached and no worker has finished training yet.
        """
        return self._restarts < self._launch.max_restarts and not self._done

    def _restart(self, child: Child) -> bool:
        """Start a replacement for a failed child if possible."""
        if child.label.startswith(RELAY):
            self._relays += 1
        elif not self._restartable:
            return False
        else:
            self._restarts += 1
        self._spawn_again(child)
        return True

    def _spawn_again(self, child: Child, **variables: str) -> None:
        env = {**child.env, "GRADSUM_RESTART_COUNT": str(self._restarts), **variables}
        self._spawn(
            child.command,
            env,
            child.label,
            child.name,
            daemon=child.daemon,
            has_stdin=child.has_stdin,
        )

    # shutdown

    def _report_outcome(self) -> int:
        """Report why the job has failed or was interrupted. Returns the exit code, 0 for
        success."""
        deadline, signals = time.monotonic() + ROOT_CAUSE_TIMEOUT, self._monitor.signals
        while (
            not signals
            and self._failed
            and all(child.victim for child in self._failed)
            and any(child.running for child in self._monitor.children)
            and time.monotonic() < deadline
        ):
            self._tick()
        if signals:
            name = signal.Signals(signals[0]).name
            self._answered = len(signals)  # set before the note, so that no later signal is missed
            self._console.note(f"{name}: terminating the job (repeat the signal to kill it)")
            return 128 + signals[0]
        if not self._failed:
            envs = [child.env for child in self._monitor.children]
            override = self._launch.override_backend
            if note := unmodified_scripts.describe_unused_service(envs, override):
                self._console.note(note)
            return 0
        root_cause = min(
            self._failed, key=lambda child: (child.victim, child.label != "coordinator")
        )
        if "MASTER_ADDR" in (root_cause.cause or "") and "MASTER_ADDR" not in root_cause.env:
            self._console.note("torch.distributed needs --master-addr, the address of node 0")
        self._console.note(root_cause.describe_failure())
        return root_cause.launcher_code

    def _terminate_all(self) -> None:
        """Terminate all remaining processes, workers first, and wait for them to exit."""
        start, monitor = time.monotonic(), self._monitor
        monitor.ending = True
        for spare in self._spares.values():
            spare.close()
        signaled: set[psutil.Process] = set()
        while (left := descendants()) or any(child.running for child in monitor.children):
            late = time.monotonic() - start - self._launch.grace
            if late > KILL_TIMEOUT:
                pids = ", ".join(str(process.pid) for process in left)
                self._console.note(f"could not kill these processes: {pids}")
                break
            if late > 0 or len(monitor.signals) > self._answered:
                send(left, signal.SIGKILL)
            else:
                turn = set(tree_roots(descendants(excluded=monitor.running(daemons=True)) or left))
                send(turn - signaled, signal.SIGTERM)
                signaled |= turn
            monitor.tick(0.05)
        monitor.close()
