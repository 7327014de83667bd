"""The controller's connection to the runner on one machine."""

from __future__ import annotations

import ipaddress
import json
import math
import os
import re
import shlex
import socket
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from gradsum import __version__
from gradsum.deploy.hosts.host_lists import Host
from gradsum.deploy.service.addresses import is_own
from gradsum.deploy.service.host_messages import GREETING, LOADER, READ_BYTES, Reader, Writer
from gradsum.errors import ProtocolError

_SSH_FAILED: Final = 255
_MAX_DIAGNOSTICS: Final = 4096  # bytes that are kept of ssh's stderr
_EXIT_TIMEOUT: Final = 2.0  # seconds for ssh to exit after it has closed its output


def is_local(host: Host) -> bool:
    """Return whether a host is this machine. That asks no name server, which might not answer."""
    name = host.destination
    if host.port:
        return False
    with suppress(ValueError):
        return is_own(str(ipaddress.ip_address(name)))
    own = socket.gethostname()
    return name in ("localhost", own, own.partition(".")[0])


def build_command(host: Host, python: str, timeout: float) -> list[str]:
    """Return the command that starts a host's runner."""
    loader = [python, "-I", "-c", LOADER]
    if is_local(host):
        return loader
    # Many connections cannot share the terminal for their questions.
    options = ["BatchMode=yes", f"ConnectTimeout={math.ceil(timeout)}", "RemoteCommand=none"]
    if host.port:
        options.append(f"Port={host.port}")
    flags = [f"-o{option}" for option in options]
    line = " ".join(map(_quote, loader))
    return ["ssh", "-T", *flags, "--", host.destination, f"exec {line}"]


def _quote(word: str) -> str:
    """Quote a word for any login shell. Within quotes, csh reads "!" and fish a backslash."""
    return re.sub(r"[!\\]", r"'\\\g<0>'", shlex.quote(word))


class Connection:
    """The process of ssh, or that of a local runner.

    Attributes:
        heard: When the runner has last sent anything, by the monotonic clock.
        problem: Why the connection has ended, as a clause after the host's name, or "".
    """

    def __init__(self, command: list[str], folder: str, variables: Mapping[str, str]) -> None:
        """Start ``command``. Raise OSError if that fails."""
        self.heard = time.monotonic()
        self.problem = ""
        self._greeting: bytes | None = b""  # what has arrived so far, until the runner has greeted
        self._queued: list[tuple[Any, ...]] = []
        self._reader = Reader()
        self._diagnostics = b""
        input_end, own_input = os.pipe()
        self._output, output_end = os.pipe()
        self._errors, errors_end = os.pipe()
        try:
            # In its own session, ssh survives Ctrl-C, and so shows how the job ends.
            self._process = subprocess.Popen(
                command,
                stdin=input_end,
                stdout=output_end,
                stderr=errors_end,
                start_new_session=True,
            )
        finally:
            for descriptor in input_end, output_end, errors_end:
                os.close(descriptor)
        self.pipes = {self._output, self._errors}
        for descriptor in self.pipes:
            os.set_blocking(descriptor, False)
        self._writer = Writer(own_input)
        self._writer.write(json.dumps([folder, variables]).encode() + b"\n")

    def send(self, message: tuple[Any, ...]) -> None:
        """Send a message. It waits for the greeting, since the loader would swallow it."""
        if self._greeting is None:
            self._writer.send(message)
        else:
            self._queued.append(message)

    def poll(self) -> list[Any]:
        """Write what is pending, and return the messages that have arrived."""
        self._writer.write()
        self._read_diagnostics()
        try:
            data = os.read(self._output, READ_BYTES)
        except BlockingIOError:
            return []
        if not data:
            self.close(self._explain_end())
            return []
        self.heard = time.monotonic()
        if self._greeting is not None:
            data = self._read_greeting(self._greeting + data)
        try:
            return list(self._reader.feed(data))
        except ValueError, TypeError, ProtocolError:
            self.close("has other output on the connection; keep its login scripts from printing")
            return []

    def _read_diagnostics(self) -> None:
        if self._errors not in self.pipes:
            return
        with suppress(BlockingIOError):
            data = os.read(self._errors, READ_BYTES)
            self._diagnostics = (self._diagnostics + data)[-_MAX_DIAGNOSTICS:]
            if not data:
                self.pipes.remove(self._errors)

    def _read_greeting(self, data: bytes) -> bytes:
        """Skip a login shell's output, and return the bytes after the greeting."""
        line, is_complete, rest = data.partition(GREETING)[2].partition(b"\n")
        if not is_complete:
            self._greeting = data[-READ_BYTES:]
            return b""
        release = line.decode(errors="replace")[:40]
        if release != __version__:
            self.close(f"has gradsum {release} instead of {__version__}; install the same release")
            return b""
        self._greeting = None
        for message in self._queued:
            self._writer.send(message)
        return rest

    def _explain_end(self) -> str:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_TIMEOUT)
        self._read_diagnostics()
        last = self._diagnostics.decode(errors="replace").strip().rpartition("\n")[2].strip()
        cause = f" ({last[:300]})" if last else ""
        if self._greeting is None:
            return f"has lost its connection{cause}"
        if self._process.returncode == _SSH_FAILED:
            return f"cannot be reached{cause}; ssh must connect to it without asking anything"
        return (
            f"cannot run gradsum {__version__}{cause}; install that release for the same "
            "interpreter, or name another with --python"
        )

    def close(self, problem: str) -> None:
        """End the connection, which makes the runner end its launcher."""
        if self.problem:
            return
        self.problem = problem
        self.pipes.clear()
        self._writer.discard()
        for descriptor in self._writer.descriptor, self._output, self._errors:
            os.close(descriptor)
        self._process.terminate()  # a runner takes that like the end of its input
