"""Runs on each machine of ``--hosts``: starts one launcher or server, and relays its output.

The end of the controller's connection, or its silence, acts like SIGTERM. The runner stays until
the launcher has exited, and then removes the job's keys and what a failed launcher has left.
"""

from __future__ import annotations

import math
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import psutil

from gradsum import __version__
from gradsum.deploy.hosts import inspection, job_keys
from gradsum.deploy.service import host_reports as reports
from gradsum.deploy.service.child_processes import become_reaper, descendants, send
from gradsum.deploy.service.host_messages import (
    BEAT_INTERVAL,
    GREETING,
    READ_BYTES,
    Beat,
    CountGpus,
    Exited,
    Inspect,
    Output,
    Reader,
    Signaled,
    Start,
    Terminate,
    Writer,
)
from gradsum.deploy.service.kill_rules import DEFAULT_GRACE
from gradsum.system.parent_death import end_with_parent

SIGNAL_DELAY: Final = 0.5
"""Seconds for which a first signal waits for the launcher's report that it has already had one.

A machine that shuts down signals all of its processes, and also closes the ssh connection. The
launcher would take the runner's signal for a second one, and kill the workers while they save.
"""

MAX_PENDING: Final = 64 << 20
"""Bytes of output that may wait for a slow connection, before the job's writes block."""

_TICK: Final = 0.1  # seconds
_PIPE_BYTES: Final = 1 << 20  # more than a pipe holds, so that one read empties it
_FIRST_PATIENCE: Final = 300.0  # seconds, until the controller names its own


class Runner:
    """Serves one controller on the standard input and output."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._input: int | None = sys.stdin.fileno()
        self._commands = Reader()
        self._writer = Writer(sys.stdout.fileno())
        self._launcher: subprocess.Popen[bytes] | None = None
        self._streams: dict[int, int] = {}  # the launcher's stdout (1) and stderr (2), by pipe
        self._report_pipe: int | None = None
        self._reports = Reader()
        self._patience = _FIRST_PATIENCE
        self._heard = time.monotonic()
        self._beat_due = math.inf
        self._signal: tuple[int, float] | None = None  # the first one, and when it is due
        self._is_signaled = False

    def run(self) -> None:
        """Serve until the launcher has exited, or until it is clear that none will start."""
        for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
            signal.signal(number, lambda *_: self._terminate(signal.SIGTERM))
        become_reaper()
        self._writer.write(b"\n%b%b\n" % (GREETING, __version__.encode()))
        while self._launcher is None and self._signal is None:
            self._take_turn()
        if self._launcher is None:
            return
        while self._launcher.poll() is None:
            self._take_turn()
            self._send_signal(self._launcher)
        code = self._launcher.returncode
        if code:  # a script that has succeeded keeps its background processes
            self._end_leftovers()
        self._read_reports()
        self._stack.close()
        self._writer.send(Exited(128 - code if code < 0 else code))
        self._beat_due = math.inf
        self._streams.clear()
        while self._writer.pending:
            self._take_turn()

    def _take_turn(self) -> None:
        pipes = [pipe for pipe in (self._input, self._report_pipe) if pipe is not None]
        if len(self._writer.pending) < MAX_PENDING:
            pipes += self._streams
        unsent = [self._writer.descriptor] if self._writer.pending else []
        for pipe in select.select(pipes, unsent, [], _TICK)[0]:
            if pipe == self._input:
                self._read_commands(pipe)
            elif pipe == self._report_pipe:
                self._read_reports()
            elif pipe in self._streams:
                self._read_output(pipe)
        self._writer.write()
        now = time.monotonic()
        if now > self._heard + self._patience:
            self._lose_controller()
        if now >= self._beat_due:
            self._beat_due = now + BEAT_INTERVAL
            self._writer.send(Beat())

    def _read_commands(self, pipe: int) -> None:
        data = os.read(pipe, READ_BYTES)
        if not data:
            self._lose_controller()
        for command in self._commands.feed(data):
            self._obey(command)
        self._heard = time.monotonic()

    def _obey(self, command: Any) -> None:
        match command:
            case Inspect():
                self._patience = command.patience
                self._beat_due = 0.0
                self._writer.send(inspection.inspect_machine(command))
            case CountGpus(timeout):
                self._writer.send(inspection.count_gpus(timeout))
            case Start() if self._signal is None:
                self._start(command)
            case Terminate(number, is_repeated=True) if self._launcher is not None:
                self._launcher.send_signal(number)
            case Terminate(number):
                self._terminate(number)

    def _lose_controller(self) -> None:
        self._input = None
        self._writer.discard()
        self._terminate(signal.SIGTERM)

    def _terminate(self, number: int) -> None:
        if self._signal is None:
            self._signal = number, time.monotonic() + SIGNAL_DELAY

    def _send_signal(self, launcher: subprocess.Popen[bytes]) -> None:
        if self._signal is None or self._is_signaled:
            return
        number, due = self._signal
        if time.monotonic() >= due:
            self._is_signaled = True
            launcher.send_signal(number)

    def _start(self, command: Start) -> None:
        env = dict(os.environ)
        # A command of ssh gets no activated environment, but scripts call its programs.
        env["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
        if command.keys:
            env["GRADSUM_KEYS"] = str(self._stack.enter_context(job_keys.install(command.keys)))
        self._report_pipe, launchers_end = os.pipe()
        env[reports.VARIABLE] = f"{launchers_end} {int(command.is_first)}"
        runner = os.getpid()
        self._launcher = launcher = subprocess.Popen(
            [sys.executable, "-P", "-m", "gradsum", *command.words],
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=[launchers_end],
            start_new_session=True,
            preexec_fn=lambda: end_with_parent(runner, signal.SIGTERM),
        )
        os.close(launchers_end)
        for stream, pipe in enumerate((launcher.stdout, launcher.stderr), 1):
            if pipe is not None:
                self._streams[pipe.fileno()] = stream
        for descriptor in self._report_pipe, *self._streams:
            os.set_blocking(descriptor, False)

    def _read_output(self, pipe: int) -> None:
        with suppress(BlockingIOError):
            if data := os.read(pipe, _PIPE_BYTES):
                self._writer.send(Output(self._streams[pipe], data))
            else:
                del self._streams[pipe]

    def _read_reports(self) -> None:
        """Pass on the launcher's reports, after the output that has preceded them."""
        for pipe in list(self._streams):
            self._read_output(pipe)
        if self._report_pipe is None:
            return
        with suppress(BlockingIOError):
            data = os.read(self._report_pipe, _PIPE_BYTES)
            if not data:
                self._report_pipe = None
            for report in self._reports.feed(data):
                if isinstance(report, Signaled):
                    self._is_signaled = True
                else:
                    self._writer.send(report)

    def _end_leftovers(self) -> None:
        """End the processes that have outlived a launcher, as when it was killed."""
        send(descendants(), signal.SIGTERM)
        deadline = time.monotonic() + DEFAULT_GRACE
        while descendants() and time.monotonic() < deadline:
            self._take_turn()
        left = descendants()
        send(left, signal.SIGKILL)
        psutil.wait_procs(left, DEFAULT_GRACE)


if __name__ == "__main__":
    with ExitStack() as cleanup:
        Runner(cleanup).run()
