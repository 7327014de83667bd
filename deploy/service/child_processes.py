"""The launcher's child processes: starting, signaling and reaping them, so that none is left over.

Rules:

- The launcher is the subreaper of all its descendants. A process that loses its parent becomes a
  child of the launcher.
- A direct child is killed when the launcher dies, for any reason. The kernel ties this
  (PR_SET_PDEATHSIG) to the thread that forks, so the launcher forks in its only thread.
- A signal is sent to the first process of each process tree, which may need its own children to
  exit cleanly. The trees are determined again each time, since a process that has lost its parent
  is now the first of its own tree.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import errno
import fcntl
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import IO, Protocol

import psutil

from gradsum.deploy.service.output import TORCH_PREFIX, Lines
from gradsum.settings.exit_record import JOB_LOSSES, NODE_ERROR, ExitRecord, Reason, read_record
from gradsum.system.held_signal import has_signal, hold_sigterm
from gradsum.system.parent_death import end_with_parent

_PR_SET_CHILD_SUBREAPER = 36
_TAIL = 50  # lines of a child's stderr to keep, in which to look for the cause of a failure
_SHELLS = frozenset(
    ("ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "mksh", "sh", "tcsh", "zsh")
)
_CODES = {"ConfigError": 2, "Unreachable": 3, "PeerLost": 4, "Evicted": 4}  # as gradsum's commands
_PRINTED_REASONS = {  # for a worker without a record
    Reason.PEER_LOST: re.compile(r"\bPeerLost: "),  # also inside a RuntimeError raised by torch
    Reason.UNREACHABLE: re.compile(r"\bUnreachable: "),
    Reason.STOPPED: re.compile(r"GradsumError: job .* was stopped by the command gradsum stop"),
    Reason.MISSED_START: re.compile(r"StallTimeout: the job did not start"),
    Reason.NODE: NODE_ERROR,
    Reason.PRELOAD: re.compile(r"ConfigError: --preload failed"),
}
_READY = re.compile(rb"coordinator ready on (\S+) ")
_ERROR = re.compile(r"((?!DEBUG|INFO|WARNING)[A-Za-z_][\w.]*: .*)|\[\w+\] \S+ ERROR \S+: (.*)")


class Process(Protocol):
    """The part of ``subprocess.Popen`` that the launcher uses."""

    pid: int
    stdout: IO[bytes] | None
    stderr: IO[bytes] | None
    returncode: int | None

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its code."""


@dataclass(slots=True)
class Child:
    """A worker or daemon process that the launcher has started.

    Attributes:
        label: the prefix of its output.
        name: for use in messages.
    """

    label: str
    name: str
    daemon: bool
    process: Process
    command: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    has_stdin: bool = False
    """Whether the child inherits the launcher's stdin."""
    terminal: bool = False
    """Whether the child's stdin is a terminal, so that prompts must appear immediately."""
    lines: dict[int, Lines] = field(default_factory=lambda: {1: Lines(), 2: Lines()})
    tail: collections.deque[str] = field(default_factory=lambda: collections.deque(maxlen=_TAIL))
    """The last lines of the child's stderr."""
    address: str | None = None
    """Where the child listens, if it is a coordinator that has said that it is ready."""
    is_killed_by_launcher: bool = False
    _has_printed_leaving: bool = False
    _last_record: ExitRecord | None = None  # once the worker has exited

    def record_output(self, line: bytes) -> None:
        """Take note of a line of a daemon's stdout."""
        if ready := _READY.match(line):
            self.address = ready[1].decode()

    def record_line(self, line: bytes) -> None:
        """Keep a line of stderr without torch's prefix, which may be a rank within the node."""
        self.tail.append(TORCH_PREFIX.sub(b"", line, count=1).decode(errors="replace"))
        self._has_printed_leaving |= b"leaving the job as asked" in line

    @property
    def running(self) -> bool:
        return self.process.returncode is None

    @property
    def code(self) -> int:
        """Exit code as a shell gives it: 128 + n for signal n."""
        code = self.process.returncode or 0
        return 128 - code if code < 0 else code

    @property
    def record(self) -> ExitRecord:
        """Why the worker has ended. Its stderr counts only if it has left no record."""
        if self.daemon:
            return ExitRecord()
        record = self._last_record or read_record(self.env)
        if not self.running:
            self._last_record = record
        return record or self._infer_record()

    def _find_verdict(self) -> ExitRecord:
        """Return the record, or what the script has printed if it has caught an error.

        The exit code of such a script has always depended on whether it reports the error.
        """
        record = self.record
        is_caught_from_torch = Reason.NODE in record.reasons and not record.kind
        return self._infer_record() if record.is_caught or is_caught_from_torch else record

    def _infer_record(self) -> ExitRecord:
        text = "\n".join(self.tail)
        reasons = [reason for reason, pattern in _PRINTED_REASONS.items() if pattern.search(text)]
        if self._has_printed_leaving:
            reasons.append(Reason.LEAVING)
        kind = self._find_error(self.tail).partition(":")[0].rpartition(".")[2]
        return ExitRecord(tuple(reasons), kind)

    def _find_error(self, lines: Iterable[str]) -> str:
        """Return the last line that looks like an error, or "".

        Python prints the text of ``sys.exit("text")`` alone, with exit code 1.
        """
        said = [line for line in lines if line.strip() and not line[0].isspace()]
        errors = [match[1] or match[2] for line in said if (match := _ERROR.match(line))]
        alone = said if self.code == 1 and not self.daemon else []
        return (errors or alone or [""])[-1]

    @property
    def cause(self) -> str:
        """The child's error in one line, for messages; "" if it is unknown."""
        return self._find_error(self.record.error.splitlines() or self.tail)

    @property
    def is_leaving(self) -> bool:
        """Whether the worker leaves an elastic job on request."""
        return Reason.LEAVING in self.record.reasons

    @property
    def victim(self) -> bool:
        """Whether the child failed only as a consequence of another process's failure."""
        if self.daemon:  # 1: the job has failed, 4: a peer was lost
            return self.code == 4 or (self.code == 1 and not self.crashed)
        return self.code == 4 or Reason.PEER_LOST in self._find_verdict().reasons

    @property
    def has_lost_job(self) -> bool:
        """Whether the worker failed because it lost the coordinator, or peers that it needs."""
        has_chosen_code = (self.process.returncode or 0) > 1  # then the script may mean to end
        reasons = set(self._find_verdict().reasons)
        if not has_chosen_code:
            reasons.update(self.record.reasons)
        return not self.daemon and (self.victim or not JOB_LOSSES.isdisjoint(reasons))

    @property
    def has_missed_start(self) -> bool:
        """Whether the worker failed because the job did not start within ``start_timeout``."""
        return Reason.MISSED_START in self.record.reasons

    @property
    def has_failed_in_node(self) -> bool:
        """Whether the worker failed in a collective of its node, as when another one has exited."""
        return Reason.NODE in self.record.reasons

    @property
    def has_ended_with_job(self) -> bool:
        """Whether it has failed because its job is over, and so is not restarted."""
        return self.victim or self.stopped

    @property
    def stopped(self) -> bool:
        """Whether the worker failed because ``gradsum stop`` ended its job."""
        return Reason.STOPPED in self.record.reasons

    @property
    def failed_to_preload(self) -> bool:
        """Whether the worker could not import a module of ``--preload``, as no restart would."""
        return self.code == 2 and Reason.PRELOAD in self.record.reasons

    @property
    def crashed(self) -> bool:
        """Whether the child printed a traceback; exit code 1 alone does not imply an exception."""
        return any(line.startswith("Traceback (most recent call last)") for line in self.tail)

    @property
    def launcher_code(self) -> int:
        """The exit code for the launcher if this child caused the failure.

        This is the child's own code, except that a worker's code 1 after a gradsum error is
        replaced by the code that gradsum's commands use for that error.
        """
        kind = "PeerLost" if self.victim else self._find_verdict().kind
        return _CODES.get(kind, 1) if self.code == 1 and not self.daemon else self.code or 1

    @property
    def left(self) -> bool:
        """Whether it has left on request and without an error, so that the job continues."""
        return self.code == 0 and self.is_leaving

    def describe_failure(self) -> str:
        """Describe in one sentence how the child failed."""
        code = self.process.returncode or 0
        if code < 0:
            is_unexplained = code == -signal.SIGKILL and not self.is_killed_by_launcher
            hint = " (out of memory?)" if is_unexplained else ""
            how = f"was killed by {signal.Signals(-code).name}{hint}, exit code {self.code}"
        else:
            how = f"failed with exit code {self.code}"
        who = f"{self.name} (pid {self.process.pid})" if self.daemon else self.name
        return f"{who} {how}" + (f": {self.cause}" if self.cause else "")


def become_reaper() -> None:
    """Make this process a subreaper, so that it adopts orphaned descendants."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def start_process(
    command: Sequence[str],
    env: Mapping[str, str],
    stdin: bool,
    pass_fds: Sequence[int] = (),
    *,
    holds_sigterm: bool = False,
) -> Process:
    """Start a process in a session of its own, with its output in pipes. Raises OSError.

    It ignores SIGHUP. It has no terminal that could close, and systemd sends that signal to all
    processes of a login session right after SIGTERM, while they drain.
    """
    parent = os.getpid()

    def prepare() -> None:
        end_with_parent(parent)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        if holds_sigterm:
            hold_sigterm()

    return subprocess.Popen(
        list(command),
        env=dict(env),
        stdin=None if stdin else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        pass_fds=pass_fds,
        start_new_session=True,
        preexec_fn=prepare,
    )


def spawn(
    command: Sequence[str],
    env: Mapping[str, str],
    *,
    label: str,
    name: str,
    daemon: bool,
    has_stdin: bool = False,
    start: Callable[[Sequence[str], Mapping[str, str], bool], Process] = start_process,
) -> Child:
    """Start a child. Raises OSError.

    Args:
        has_stdin: whether the child inherits the launcher's standard input, if that can be read.
    """
    has_stdin = has_stdin and _readable()
    process, terminal = start(command, env, has_stdin), has_stdin and os.isatty(0)
    return Child(label, name, daemon, process, tuple(command), env, has_stdin, terminal)


def _readable() -> bool:
    """Return whether the launcher can read its standard input. As a background job of a shell it
    must not: the terminal belongs to the process in the foreground."""
    try:
        written_only = fcntl.fcntl(0, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY  # under nohup
        return not written_only and (not os.isatty(0) or os.tcgetpgrp(0) == os.getpgrp())
    except OSError as error:
        return error.errno == errno.ENOTTY  # a terminal that controls no session: not shared


def reap(children: Iterable[Child]) -> list[Child]:
    """Reap every child process that has exited, and return those of ``children`` among them."""
    known = {child.process.pid: child for child in children if child.running}
    ended = []
    with contextlib.suppress(ChildProcessError):
        while found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            child = known.get(found.si_pid)
            if child is None:
                os.waitpid(found.si_pid, os.WNOHANG)  # a descendant that had lost its parent
            else:
                child.process.wait()
                ended.append(child)
    return ended


def descendants(excluded: Iterable[Child] = ()) -> list[psutil.Process]:
    """Return all live descendants of this process, except the ``excluded`` children and theirs."""
    safe = set()
    for child in excluded:
        with contextlib.suppress(psutil.NoSuchProcess):
            root = psutil.Process(child.process.pid)
            safe |= {root, *root.children(recursive=True)}
    own = psutil.Process().children(recursive=True)
    return [process for process in own if process not in safe and _is_alive(process)]


def _is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def tree_roots(processes: Iterable[psutil.Process]) -> list[psutil.Process]:
    """Return the root of each process tree, plus the children of shells, which do not forward
    signals."""
    among = {process.pid: process for process in processes}

    def leads(process: psutil.Process) -> bool:
        parent = among.get(process.ppid())
        return parent is None or (_is_shell(parent) and leads(parent))

    found = []
    for process in among.values():
        with contextlib.suppress(psutil.NoSuchProcess):
            if leads(process):
                found.append(process)
    return found


def _is_shell(process: psutil.Process) -> bool:
    try:
        return os.path.basename(process.exe()) in _SHELLS
    except psutil.AccessDenied:
        return False


def listeners(processes: Iterable[psutil.Process], number: int) -> list[psutil.Process]:
    """Return the topmost process on each branch that handles signal ``number``.

    The signal would kill the wrappers above it, and its children, such as data loaders, have only
    inherited the handler.
    """
    among = {process.pid: process for process in processes}
    handling = {pid for pid in among if has_signal(pid, "SigCgt", number)}

    def first(process: psutil.Process) -> bool:
        parent = among.get(process.ppid())
        return parent is None or (parent.pid not in handling and first(parent))

    found = []
    for pid in handling:
        with contextlib.suppress(psutil.NoSuchProcess):
            if first(among[pid]):
                found.append(among[pid])
    return found


def send(processes: Iterable[psutil.Process], number: signal.Signals) -> None:
    """Send a signal to processes; those that have exited are ignored."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            process.send_signal(number)
