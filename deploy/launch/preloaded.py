"""The launcher's side of ``--preload``: restarts workers from preloaded processes.

The module ``preload`` forks those in the workers.
"""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import IO, Final

import psutil

from gradsum.deploy.launch.command import find_script
from gradsum.deploy.service import preload
from gradsum.deploy.service.child_processes import Process, start_process
from gradsum.errors import ConfigError

_PYTHON: Final = re.compile(r"python[\d.]*t?")
_NO_SITE: Final = re.compile(r"-[bBdiOPqRsuvx]*[EIS]")  # Python's options that skip sitecustomize


def validate_command(command: Sequence[str]) -> None:
    """Raise ConfigError if a preloaded process could not replace a new start of ``command``."""
    if not _PYTHON.fullmatch(os.path.basename(command[0])):
        raise ConfigError(
            f"--preload needs a Python command, since a restart would not run {command[0]} again",
            hint="run the wrapper around gradsum launch instead, or remove --preload",
        )
    script = find_script(command[1:])
    for word in command[1:]:
        if word in ("-c", "-m", script):
            break
        if _NO_SITE.match(word):
            raise ConfigError(
                f"--preload cannot be combined with python {word}", hint="remove one of the two"
            )


@dataclass(slots=True)
class _AdoptedProcess:
    """A preloaded process that has become a worker. It stands in for a ``Popen``."""

    pid: int
    stdout: IO[bytes] | None
    stderr: IO[bytes] | None
    returncode: int | None = None

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its code."""
        if self.returncode is None:
            self.returncode = int(psutil.Process(self.pid).wait(timeout) or 0)
        return self.returncode


def _is_running(pid: int) -> bool:
    try:
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    except ChildProcessError:
        return False


class Starter:
    """Starts one worker, from its preloaded process if there is one, and otherwise anew."""

    def __init__(self, modules: Sequence[str]) -> None:
        self._modules = modules
        self._channel: socket.socket | None = None
        self._pid: int | None = None
        self._env: Mapping[str, str] = {}

    def find_pid(self) -> int | None:
        """Return the preloaded process's PID. If it has sent none, close its socket instead."""
        if self._channel is not None and self._pid is None:
            try:
                self._pid = int(self._channel.recv(preload.MAX_MESSAGE, socket.MSG_DONTWAIT))
            except OSError, ValueError:
                self.close()
        return self._pid

    def start_process(self, command: Sequence[str], env: Mapping[str, str], stdin: bool) -> Process:
        """Start the worker, which forks the next preloaded process. Raises OSError."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            process = self._wake(env, theirs)
            if process is None:
                order = json.dumps([os.getpid(), theirs.fileno(), self._modules])
                variables = {**env, preload.VARIABLE: order}
                process = start_process(command, variables, stdin, pass_fds=[theirs.fileno()])
        self.close()
        self._channel, self._env = ours, env
        return process

    def _wake(self, env: Mapping[str, str], channel: socket.socket) -> Process | None:
        """Turn the preloaded process, if there is one, into a worker with these variables."""
        if (pid := self.find_pid()) is None or self._channel is None or not _is_running(pid):
            return None
        if self._env.keys() - env.keys():  # a preloaded process cannot unset variables
            return None
        changed = json.dumps({k: v for k, v in env.items() if self._env.get(k) != v}).encode()
        (out, its_out), (err, its_err) = os.pipe(), os.pipe()
        process = _AdoptedProcess(pid, os.fdopen(out, "rb"), os.fdopen(err, "rb"))
        try:
            socket.send_fds(self._channel, [changed], [its_out, its_err, channel.fileno()])
        except OSError:  # it was killed
            for pipe in filter(None, (process.stdout, process.stderr)):
                pipe.close()
            return None
        finally:
            os.close(its_out)
            os.close(its_err)
        return process

    def close(self) -> None:
        """Let the preloaded process exit."""
        if self._channel is not None:
            self._channel.close()
        self._channel = self._pid = None
