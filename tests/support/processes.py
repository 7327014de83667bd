"""Child processes of a test. Every wait has a limit, and each process is ended by its pid."""

from __future__ import annotations

import contextlib
import inspect
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from tests.support import clean_environment, forks
from tests.support.polling import until

LIMIT = 200.0
"""Seconds for a command to finish on a busy machine."""

_EXECUTE_CHILD = inspect.signature(subprocess.Popen._execute_child)


def interruptible() -> None:
    """Runs in a child before its program."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


class Process(subprocess.Popen):
    """A child in a session of its own. It and the Python processes below it are forks.

    With ``log``, its output goes to files of that name, so that it can be read while it runs.
    Otherwise its output is in pipes.
    """

    def __init__(
        self,
        name: str,
        words: Sequence[str],
        folder: Path,
        env: Mapping[str, str],
        *,
        log: Path | None = None,
        stdin: int | None = subprocess.DEVNULL,
    ) -> None:
        self.name, self._log = name, log
        env = forks.extend_environment(env)
        options = {"stdin": stdin, "cwd": folder, "env": env, "start_new_session": True}
        if log is None:
            if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # in the background of a shell
                options["preexec_fn"] = interruptible
            pipe = subprocess.PIPE
            super().__init__(words, stdout=pipe, stderr=pipe, text=True, **options)
            return
        with open(f"{log}.out", "wb") as out, open(f"{log}.err", "wb") as err:
            super().__init__(words, stdout=out, stderr=err, **options)

    def _execute_child(self, *arguments) -> None:
        """Start a fork where Popen starts its child, so that Popen still manages the pipes."""
        given = _EXECUTE_CHILD.bind(self, *arguments).arguments
        ends = [
            given[f"{pipe}{end}"] for pipe in ("p2c", "c2p", "err") for end in ("read", "write")
        ]
        files = [max(given["p2cread"], 0), given["c2pwrite"], given["errwrite"]]  # -1: inherited
        self.pid = forks.fork_child(given["args"], given["cwd"], given["env"], files)
        if self.pid is None:
            super()._execute_child(*arguments)
        else:
            self._child_created = True
            self._close_pipe_fds(*ends)

    @property
    def out(self) -> str:
        """What it has written to stdout."""
        return Path(f"{self._log}.out").read_text(errors="replace")

    @property
    def err(self) -> str:
        """What it has written to stderr."""
        return Path(f"{self._log}.err").read_text(errors="replace")

    @property
    def tail(self) -> str:
        """The end of its log files, for the message of a failure."""
        return self.out[-2000:] + self.err[-6000:] if self._log else ""

    @property
    def running(self) -> bool:
        return self.poll() is None

    @property
    def rss(self) -> int:
        """Bytes of memory in use."""
        return int(psutil.Process(self.pid).memory_info().rss)

    @property
    def ports(self) -> list[tuple[str, int]]:
        """Addresses at which it listens."""
        sockets = psutil.Process(self.pid).net_connections("tcp")
        return [tuple(socket.laddr) for socket in sockets if socket.status == psutil.CONN_LISTEN]

    def exits_within(self, limit: float) -> bool:
        """Wait for its exit, and return whether it came in time."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            super().wait(limit)
        return self.returncode is not None

    def wait(self, timeout: float | None = None) -> int:
        """Return its exit code. Fails if it keeps running."""
        limit = LIMIT if timeout is None else timeout
        if not self.exits_within(limit):
            raise AssertionError(f"{self.name} still runs after {limit:g} s: {self.tail}")
        return self.returncode

    def wait_for_log(self, text: str, limit: float) -> float:
        """Wait for a text on stderr, and return the seconds that it took."""
        return until(
            lambda: text in self.err, limit, lambda: f"{self.name} logs {text!r}: {self.tail}"
        )

    def finish(self, limit: float = LIMIT) -> tuple[int, str, str]:
        """Read its pipes to the end, and return its exit code, stdout and stderr."""
        try:
            out, err = self.communicate(timeout=limit)
        except subprocess.TimeoutExpired:
            self.stop(15.0)
            self.kill_group()
            out, err = self.communicate(timeout=LIMIT)
            raise AssertionError(f"{self.name} still ran after {limit:g} s\n{out}\n{err}") from None
        return self.returncode, out, err

    def stop(self, limit: float = 5.0) -> int:
        """Ask it to exit, kill it after ``limit`` seconds, and return its exit code."""
        self.terminate()
        self.send_signal(signal.SIGCONT)
        if not self.exits_within(limit):
            self.kill()
        return self.wait()

    def kill_group(self) -> None:
        """Kill it and the process group that it leads."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.kill()
        self.wait()


class Processes:
    """Starts commands in a folder, and checks that neither they nor their descendants are left."""

    logs_to_files = False

    def __init__(self, folder: Path, **env: str) -> None:
        self.folder = folder
        self.marker = {"TEST_MARKER": uuid.uuid4().hex}
        self._env = env
        self._started: list[Process] = []
        forks.extend_environment(clean_environment() | env)  # its servers start outside time limits

    def spawn(
        self,
        words: Sequence[str],
        stdin: int | None = subprocess.DEVNULL,
        name: str = "",
        **env: str,
    ) -> Process:
        """Start a process. By default it is named after its script, module or command."""
        number = len(self._started)
        name = name or f"{_name_command(words)}-{number}"
        log = self.folder / f"{number}-{name}" if self.logs_to_files else None
        env = clean_environment() | self.marker | self._env | env
        self._started.append(Process(name, words, self.folder, env, log=log, stdin=stdin))
        return self._started[-1]

    def gradsum(self, *words: str, **options: str) -> Process:
        """Start a gradsum command."""
        return self.spawn([sys.executable, "-m", "gradsum", *words], **options)

    def find_pids(self, words: str = "") -> list[int]:
        """Return the live processes that carry the marker and have ``words`` in their command."""
        pids = []
        marker = self.marker["TEST_MARKER"].encode()
        for entry in Path("/proc").iterdir():
            try:
                marked = marker in (entry / "environ").read_bytes()
                command = (entry / "cmdline").read_bytes().replace(b"\0", b" ")
            except OSError:
                continue
            if marked and words.encode() in command:
                pids.append(int(entry.name))
        return pids

    def close(self) -> None:
        """Kill what is left, and fail if a descendant was."""
        has_killed = any(process.running for process in self._started)
        for process in self._started:
            process.kill()
            process.communicate(timeout=LIMIT)
        if has_killed:  # its children get their signal only now
            with contextlib.suppress(AssertionError):
                until(lambda: not self.find_pids())
        left = self.find_pids()
        for pid in left:
            os.kill(pid, signal.SIGKILL)
        assert not left, "processes left behind"


def _name_command(words: Sequence[str]) -> str:
    if words[0] != sys.executable or words[1] == "-c":
        return Path(words[0]).name
    names = [word for word in words[1:4] if word not in ("-m", "gradsum")]
    return Path(names[0]).name if names else "gradsum"
