"""The process that keeps a machine's daemons running beside torchrun.

It has its own session, so it survives any signal to ``gradsum run``. The daemons end when that
process asks for it or dies. What is left of the script is killed first, since it may hold devices,
unless the script has succeeded.

The two exchange lines of JSON over the keeper's standard input, a socket, and need no file.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import psutil

from gradsum.deploy.run.early_end import Will, execute_will
from gradsum.deploy.service import leftovers
from gradsum.deploy.service.child_processes import send
from gradsum.deploy.service.daemons import Service, ServicePlan
from gradsum.deploy.service.events import ChildMonitor
from gradsum.deploy.service.local_jobs import ADDRESS
from gradsum.deploy.service.output import Console
from gradsum.errors import ConfigError, GradsumError
from gradsum.proto.address import AddressUnavailable
from gradsum.system.blas_threads import without_blas_threads
from gradsum.system.frozen_imports import freeze_imported

STOP_TIMEOUT: Final = 5.0  # seconds for the daemons to exit
_ERRORS: Final = {2: ConfigError, 5: AddressUnavailable}  # by a daemon's exit code


class _Channel:
    """One end of the socket. It keeps the latest value that has arrived under each name."""

    def __init__(self, end: socket.socket) -> None:
        self._end, self._rest = end, b""
        self._values: dict[str, Any] = {}

    def send(self, name: str, value: object) -> None:
        with suppress(OSError):  # the other process has exited
            self._end.sendall(json.dumps({name: value}).encode() + b"\n")

    def read(self, name: str) -> Any:
        with suppress(OSError):  # nothing more has arrived
            while data := self._end.recv(1 << 16, socket.MSG_DONTWAIT):
                *lines, self._rest = (self._rest + data).split(b"\n")
                for line in lines:
                    self._values |= json.loads(line)
        return self._values.get(name)

    def close(self) -> None:
        self.read("")
        self._end.close()


class Keeper:
    """The launcher's handle on a keeper process, which runs ``plan`` beside the workers."""

    def __init__(self, plan: ServicePlan, env: Mapping[str, str], folder: Path) -> None:
        self.plan = plan
        with suppress(OSError):
            (folder / ADDRESS).unlink()
        leftovers.mark_descendants(str(folder))
        order = json.dumps([os.getpid(), str(folder), asdict(plan)])
        command = [sys.executable, "-P", "-m", __name__, order]
        ours, theirs = socket.socketpair()
        self._channel = _Channel(ours)
        with theirs:
            self._process = subprocess.Popen(
                command, env=env, stdin=theirs.fileno(), start_new_session=True
            )

    @property
    def pid(self) -> int:
        """The ID of the process."""
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process has not exited."""
        return self._process.poll() is None

    @property
    def has_failed(self) -> bool:
        """Whether a daemon could not be replaced, for which the keeper sends SIGTERM."""
        return bool(self._channel.read("failure"))

    def check(self) -> None:
        """Raise the error of a daemon that could not be started or replaced."""
        if failure := self._channel.read("failure"):
            code, message, hint = failure
            raise _ERRORS.get(code, GradsumError)(message, hint=hint)

    def wait_for_address(self, timeout: float) -> str:
        """Return the address of this machine's coordinator once it listens."""
        deadline = time.monotonic() + timeout
        while not (address := self._channel.read("address")):
            if not self.is_running or time.monotonic() > deadline:
                self.close()
                self.check()
                text = f"the coordinator at {self.plan.coordinator} is not ready"
                raise GradsumError(text, hint="add --verbose, or raise connect_timeout")
            time.sleep(0.01)
        return str(address)

    def leave_will(self, will: Will | None) -> None:
        """Say what to tell the other machines if this process is killed."""
        self._channel.send("will", will)

    def report_success(self) -> None:
        """Say that the script has succeeded, so that its background processes are left alone."""
        self._channel.send("success", True)

    def close(self) -> None:
        """Stop the daemons, and wait until they have exited."""
        self._channel.send("stop", True)
        self._process.send_signal(signal.SIGCHLD)  # only wakes its loop
        try:
            self._process.wait(3 * STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
        self._channel.close()


def _kill_workers(folder: Path, note: Callable[[str], None]) -> None:
    """Kill and name the processes that have the workers' variables, and their descendants."""
    doomed: list[psutil.Process] = []  # parents first, or a shell would run its next command
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if Path(process.environ().get("GRADSUM_NODE", "")).parent == folder:
                doomed += [process, *process.children(recursive=True)]
    lines = leftovers.describe("killing", doomed)
    send(doomed, signal.SIGKILL)
    for line in lines:
        note(line)


def _serve(
    parent: int, channel: _Channel, service: Service, monitor: ChildMonitor, console: Console
) -> None:
    launcher = uuid.uuid4().hex
    has_members = False
    has_failed = False
    monitor.ending = True  # the launcher reports a coordinator that cannot start
    service.start_coordinator(launcher)
    while os.getppid() == parent and not channel.read("stop"):
        if not has_members and (address := service.read_address()):
            channel.send("address", address)
            service.start_members(address, launcher)
            has_members, monitor.ending = True, False
        for child in monitor.tick() if has_members else monitor.tick(0.01):
            if has_failed or service.replace(child, console.note):
                continue
            hint = "\n".join(child.tail).partition("hint: ")[2] or "add --verbose"
            channel.send("failure", (child.code, child.describe_failure(), hint))
            if not has_members:
                return
            has_failed = True
            monitor.ending = True
            os.kill(parent, signal.SIGTERM)  # the other daemons stay while the workers save
        service.tick()


def main(order: str) -> None:
    """Run the daemons until the launcher ends."""
    parent, name, fields = json.loads(order)
    folder, plan = Path(name), ServicePlan(**fields)
    console = Console(sys.stdout.buffer, sys.stderr.buffer, command="run")
    monitor = ChildMonitor(console, verbose=plan.verbose)
    service = Service(plan, os.environ, folder, monitor)
    channel = _Channel(socket.socket(fileno=os.dup(0)))
    with monitor.handle_signals():
        for number in signal.SIGUSR1, signal.SIGUSR2:  # it has no workers to pass them to
            signal.signal(number, lambda *_: None)
        try:
            _serve(parent, channel, service, monitor, console)
        finally:
            monitor.ending = True
            if not channel.read("success"):
                _kill_workers(folder, console.note)
        deadline = time.monotonic() + (STOP_TIMEOUT if os.getppid() == parent else 0)
        while monitor.running(daemons=True) and time.monotonic() < deadline:
            service.stop()
            monitor.tick(0.05)
        if os.getppid() == parent:
            for child in monitor.running(daemons=True):
                console.note(f"killing {child.name}: it has not exited within {STOP_TIMEOUT:g} s")
    if os.getppid() != parent and (will := channel.read("will")):
        for child in monitor.running(daemons=True):
            os.kill(child.process.pid, signal.SIGKILL)
        execute_will(Will(*will))


if __name__ == "__main__":
    freeze_imported()
    with without_blas_threads():
        main(sys.argv[1])  # the kernel kills the remaining daemons with this process
