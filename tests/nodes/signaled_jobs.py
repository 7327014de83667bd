"""Jobs of signaled_worker.py on two machines, which are held in a phase and then get a signal."""

import json
import os
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from gradsum import config
from gradsum.deploy.service.daemons import fetch_status
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.system.held_signal import has_signal
from tests.support.cluster import Cluster
from tests.support.polling import until

STEPS = 23
EVERY = 12  # the only save at an interval, which leaves no other by which to pass by chance
HELD_STEP = 14
WORKER = str(Path(__file__).with_name("signaled_worker.py"))
LIMIT = 150.0
SETTINGS = {
    "GRADSUM_DRIFT": "off",  # the ranks are meant to have the same data
    "GRADSUM_HEARTBEAT": "0.3",
    "GRADSUM_SUSPECT": "2",
    "GRADSUM_LEASE": "6",
    "GRADSUM_START_TIMEOUT": "15",
    "GRADSUM_CONNECT_TIMEOUT": "15",
    "GRADSUM_REQUEST_TIMEOUT": "15",
}

_LAUNCH = "gradsum launch --coordinator {address}"
_RUN = "gradsum run --coordinator {address} --master-addr 127.0.0.1 --master-port {port}"
_COORDINATOR = "coordinator --bind {address} --workers 2"
_SERVER = "server --shards=1 --coordinator {address}"
_TABLE_SERVER = "table-server --coordinator {address}"


class Setup(NamedTuple):
    """The launcher of each machine, and the commands of a separate service."""

    launcher: str
    daemons: tuple[str, ...] = ()
    workers: int = 1  # on each machine

    @property
    def is_elastic(self):
        return "--min-workers" in self.launcher

    @property
    def has_table(self):
        return _TABLE_SERVER in self.daemons

    @property
    def is_torchrun(self):
        return self.launcher == _RUN


SETUPS = {
    "serve": Setup(f"{_LAUNCH} --serve --min-workers 1"),
    "relays": Setup(f"{_LAUNCH} --serve --min-workers 2 --local relay", workers=2),
    "run": Setup(_RUN),
    "service": Setup(
        f"{_LAUNCH} --min-workers 1",
        (f"{_COORDINATOR} --servers 2 --min-servers 1 --min-workers 1", _SERVER, _SERVER),
    ),
    "tables": Setup(_LAUNCH, (f"{_COORDINATOR} --servers 1", _SERVER, _TABLE_SERVER)),
}


class Target(NamedTuple):
    """The processes with one of ``roles`` on some machines. Machine 0 leads and coordinates."""

    roles: tuple[str, ...]
    machines: tuple[int, ...] = (0,)


_ROLES = ("launcher", "keeper", "worker", "coordinator", "server", "relay", "table-server")
TARGETS = {
    **{role: Target((role,)) for role in _ROLES},
    "other-launcher": Target(("launcher",), (1,)),
    "other-worker": Target(("worker",), (1,)),
    "launchers": Target(("launcher",), (0, 1)),
    "terminals": Target(("launcher",), (0, 1)),  # with their process groups
    "everything": Target(_ROLES, (0, 1)),
}


def _find_role(words):
    if "gradsum.deploy.run.keeper" in words:
        return "keeper"
    if "gradsum" not in words:
        return "worker"
    if "--relay" in words:
        return "relay"
    command = words[words.index("gradsum") + 1]
    return "launcher" if command in ("launch", "run") else command


def _has_exited(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def _signal_all(processes, number, *, with_groups=False):
    for process in processes:
        with suppress(psutil.NoSuchProcess, ProcessLookupError):
            if not with_groups:
                process.send_signal(number)
            elif process.is_running():
                os.killpg(process.pid, number)


class SignaledJob(Cluster):
    """One job of a set-up. Each machine has its own disk, unless the job has a hosted table."""

    def __init__(self, folder, setup, phase):
        self._records = folder / "records"
        variables = {"NODE_RECORDS": str(self._records), "XDG_STATE_HOME": str(folder / "state")}
        super().__init__(folder, variables=SETTINGS | variables | {"SWEEP_MACHINE": "0"})
        self.setup = setup
        self.phase = phase
        self.daemons = []
        self.disks = [folder / "shared"] if setup.has_table else [folder / "0", folder / "1"]
        self._places = {"address": f"127.0.0.1:{find_lasting_port()}", "port": find_lasting_port()}
        self._script = [WORKER, str(STEPS), str(EVERY), str(HELD_STEP)]
        if setup.has_table:
            self._script.append("table")
        self._records.touch()
        for disk in self.disks:
            disk.mkdir()

    def __exit__(self, *error):
        with ExitStack() as stack:
            stack.callback(super().__exit__, *error)
            (self.folder / "go").touch()
            for process in (*self.launchers, *reversed(self.daemons)):
                process.stop(LIMIT / 5)

    @property
    def tail(self):
        return super().tail + "".join(f"\n--- {each.name}\n{each.tail}" for each in self.daemons)

    def read(self, event, machines=(0, 1), file=None):
        """Return the workers' records of an event."""
        records = map(json.loads, (file or self._records).read_text().split("\n")[:-1])
        return [each for each in records if each["event"] == event and each["machine"] in machines]

    def _wait_until(self, condition, what):
        until(condition, LIMIT, lambda: f"{what}{self.tail}")

    def _start_daemon(self, command):
        words = command.format(**self._places).split()
        daemon = self.processes.gradsum(*words, "--keys=keys", name=words[0])
        self.daemons.append(daemon)
        self._wait_until(lambda: " ready on " in daemon.out or not daemon.running, "it is ready")
        assert daemon.running, self.tail

    def _fetch_status(self):
        address = self.read("started")[0]["coordinator"]
        settings = config.load({"keys": str(self.folder / "keys")}, {})
        return fetch_status(settings, address, LIMIT)

    def start(self):
        """Start all processes, and wait until the job is held in its phase."""
        for command in self.setup.daemons:
            self._start_daemon(command)
        words = self.setup.launcher.format(**self._places).split()
        words += ["--keys=keys", "--nnodes=2", f"--nproc-per-node={self.setup.workers}"]
        script = self._script if self.setup.is_torchrun else ["--", sys.executable, *self._script]
        for machine, disk in enumerate((self.disks[0], self.disks[-1])):
            variables = {"SWEEP_MACHINE": str(machine), "SWEEP_DISK": str(disk)}
            command = [*words, f"--node-rank={machine}", *script]
            self.launch(machine, command, SWEEP_PHASE=self.phase, **variables)
        self._wait_until(self._is_held, f"the job is in the phase {self.phase!r}")
        if self.setup.has_table:  # only now, so that the first table server has all rows
            self._start_daemon(_TABLE_SERVER)
            self._wait_until(lambda: len(self._fetch_status()["table_servers"]) == 2, "a spare")

    def _is_held(self):
        assert self.exit_codes[0] is None, self.tail
        held = len(self.read("held"))
        if self.phase == "waiting":
            return held == self.setup.workers and self._has_registered(rank=0)
        if self.phase == "save":
            return held > 0
        if self.phase == "ending":
            return held > 0 and self._has_other_machine_finished()
        return held == 2 * self.setup.workers

    def _has_other_machine_finished(self):
        if self.setup.is_elastic or self.setup.is_torchrun:  # its launcher waits for machine 0
            return all(_has_exited(each["pid"]) for each in self.read("started", [1]))
        # This launcher exits with its workers, and a signal could reach it as Python shuts down.
        return self.exit_codes[1] is not None

    def _has_registered(self, rank):
        return any(member["rank"] == rank for member in self._fetch_status()["members"])

    def _find_processes(self, target):
        found = []
        for pid in self.processes.find_pids():
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                machine = int(process.environ().get("SWEEP_MACHINE", -1))
                if machine in target.machines and _find_role(process.cmdline()) in target.roles:
                    found.append(process)
        return found

    def send(self, name, number):
        """Signal a target, wait until that has taken effect, and let the job go on.

        Returns:
            The separate daemon that has got the signal, if any.
        """
        target = TARGETS[name]
        self._wait_until(lambda: self._find_processes(target), f"there is a {name}")
        found = self._find_processes(target)
        if len(target.machines) == 1:
            del found[1:]
        daemon = next((each for each in self.daemons if each.pid == found[0].pid), None)
        _signal_all(found, number, with_groups=name == "terminals")
        self._wait_until(lambda: self._has_arrived(target, found[0], number), "the signal arrives")
        if name == "terminals" and number == signal.SIGHUP:  # from the shell, then from the kernel
            _signal_all(found, number, with_groups=True)
        if name == "everything" and number == signal.SIGTERM:  # as systemd ends a login session
            _signal_all(found, signal.SIGHUP)
        if daemon is not None and name == "coordinator":
            if number == signal.SIGINT:  # it waits for the job's save
                (self.folder / "go").touch()
            daemon.wait(LIMIT)
            self._start_daemon(self.setup.daemons[0])
        (self.folder / "go").touch()
        return daemon

    def _has_arrived(self, target, process, number):
        """Return whether a daemon has taken its signal, or a worker of each machine has got one."""
        if "launcher" not in target.roles and "worker" not in target.roles:
            return not has_signal(process.pid, "ShdPnd", number)  # a launcher delays SIGTERM

        def has_reached(pid):
            if "launcher" not in target.roles and has_signal(pid, "SigIgn", number):
                return True
            return _has_exited(pid) or (self.folder / f"signals-{pid}").stat().st_size > 0

        workers = [self.read("started", [machine]) for machine in target.machines]
        return all(any(has_reached(each["pid"]) for each in machine) for machine in workers)

    def resume(self, disk):
        """Finish the run from a disk in one process. Return the step that this has loaded."""
        records = disk / "resumed"
        words = ["launch", "--", sys.executable, *self._script]
        if self.setup.has_table:
            words[1:1] = "--standalone", "--table-servers=1"
        process = self.processes.gradsum(*words, SWEEP_DISK=str(disk), NODE_RECORDS=str(records))
        assert process.wait(LIMIT) == 0, process.tail
        return self.read("loaded", file=records)[0]["step"]
