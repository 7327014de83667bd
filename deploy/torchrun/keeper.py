"""The process that keeps a machine's daemons running beside torchrun.

It has its own session, so it survives any signal to ``gradsum run``. When that process asks it to
stop or dies, it kills what is left of the workers, and then stops the daemons.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

import psutil

from gradsum.deploy.commands.local_jobs import ADDRESS
from gradsum.deploy.launch.child_processes import send
from gradsum.deploy.launch.events import ChildMonitor
from gradsum.deploy.launch.output import Console
from gradsum.deploy.launch.service import Service, ServicePlan
from gradsum.errors import ConfigError, GradsumError
from gradsum.proto.address import AddressUnavailable

STOP_TIMEOUT: Final = 5.0  # seconds for the daemons to exit
_STOP: Final = "stop"  # files in the launcher's directory
_FAILURE: Final = "failure"
_ERRORS: Final = {2: ConfigError, 5: AddressUnavailable}  # by a daemon's exit code


class Keeper:
    """The launcher's handle on a keeper process, which runs ``plan`` with files in ``folder``."""

    def __init__(self, plan: ServicePlan, env: Mapping[str, str], folder: Path) -> None:
        self.plan, self._folder = plan, folder
        for name in ADDRESS, _STOP, _FAILURE, "journal":
            (folder / name).unlink(missing_ok=True)
        order = json.dumps([os.getpid(), str(folder), asdict(plan)])
        command = [sys.executable, "-P", "-m", __name__, order]
        self._process = subprocess.Popen(
            command, env=env, stdin=subprocess.DEVNULL, start_new_session=True
        )

    @property
    def is_running(self) -> bool:
        """Whether the process has not exited."""
        return self._process.poll() is None

    def check(self) -> None:
        """Raise the error of a daemon that could not be started or replaced."""
        if (file := self._folder / _FAILURE).exists():
            code, message, hint = json.loads(file.read_text())
            raise _ERRORS.get(code, GradsumError)(message, hint=hint)

    def wait_for_address(self, timeout: float) -> str:
        """Return the address of this machine's coordinator once it listens."""
        deadline, file = time.monotonic() + timeout, self._folder / ADDRESS
        while not file.exists():
            if not self.is_running or time.monotonic() > deadline:
                self.close()
                self.check()
                text = f"the coordinator at {self.plan.coordinator} is not ready"
                raise GradsumError(text, hint="add --verbose, or raise connect_timeout")
            time.sleep(0.01)
        return file.read_text().strip()

    def close(self) -> None:
        """Stop the daemons, and wait until they have exited."""
        (self._folder / _STOP).touch()
        self._process.send_signal(signal.SIGCHLD)  # only wakes its loop
        try:
            self._process.wait(3 * STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()


def _kill_workers(folder: Path) -> None:
    """Kill the processes that have inherited the workers' variables, and their descendants."""
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if Path(process.environ().get("GRADSUM_NODE", "")).parent == folder:
                send([process, *process.children(recursive=True)], signal.SIGKILL)


def _serve(
    parent: int, folder: Path, service: Service, monitor: ChildMonitor, console: Console
) -> None:
    launcher, has_members = uuid.uuid4().hex, False
    monitor.ending = True  # the launcher reports a coordinator that cannot start
    service.start_coordinator(launcher)
    while os.getppid() == parent and not (folder / _STOP).exists():
        if not has_members and (address := service.read_address()):
            service.start_members(address, launcher)
            has_members, monitor.ending = True, False
        for child in monitor.tick() if has_members else monitor.tick(0.01):
            if child.code and not service.replace(child, console.note):
                hint = "\n".join(child.tail).partition("hint: ")[2] or "add --verbose"
                failure = child.code, child.describe_failure(), hint
                (folder / _FAILURE).write_text(json.dumps(failure))
                if has_members:
                    os.kill(parent, signal.SIGTERM)
                return
        service.pass_on_signals()


def main(order: str) -> None:
    """Run the daemons until the launcher ends."""
    parent, name, fields = json.loads(order)
    folder, plan = Path(name), ServicePlan(**fields)
    console = Console(sys.stdout.buffer, sys.stderr.buffer, command="run")
    monitor = ChildMonitor(console, verbose=plan.verbose)
    service = Service(plan, os.environ, folder, monitor)
    with monitor.handle_signals():
        for number in signal.SIGUSR1, signal.SIGUSR2:  # it has no workers to pass them to
            signal.signal(number, lambda *_: None)
        try:
            _serve(parent, folder, service, monitor, console)
        finally:
            monitor.ending = True
            _kill_workers(folder)
        deadline = time.monotonic() + (STOP_TIMEOUT if os.getppid() == parent else 0)
        while monitor.running(daemons=True) and time.monotonic() < deadline:
            service.stop()
            monitor.tick(0.05)


if __name__ == "__main__":
    main(sys.argv[1])  # the kernel kills the remaining daemons with this process
