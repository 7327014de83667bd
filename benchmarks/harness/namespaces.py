"""Creates, links, enters and removes the network namespaces of all tests and benchmarks.

A namespace has no name. A holder process keeps it until its owner closes it or dies, and the kernel
removes it with its last process. The host's own network is never changed.
"""

from __future__ import annotations

import ctypes
import os
import select
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from benchmarks.harness.commands import WITHIN, run
from benchmarks.harness.errors import Unavailable

_IS_ROOT: Final = os.geteuid() == 0
_NEW_USER: Final = () if _IS_ROOT else ("--map-root-user",)
_SAME_USER: Final = () if _IS_ROOT else ("--user", "--preserve-credentials")
_KINDS: Final = ("--net", "--uts", "--mount")
_CLONE_NEWUTS: Final = 0x04000000
_EXTEND_PATH: Final = "PATH=$PATH:/usr/sbin:/sbin"

# The holder also watches its parent, because a fork of the owner can keep the pipe open.
_HOLDER: Final = """
import os, select, sys
print("ready", flush=True)
while os.getppid() == int(sys.argv[1]) and not select.select([0], [], [], 1)[0]:
    pass
"""

ISOLATED: Final = ("unshare", "--net", *_NEW_USER)
"""The prefix that runs one command without a network. Its loopback interface is down."""


def require_tools(*tools: str) -> None:
    """Raise Unavailable unless these programs are installed."""
    for tool in tools:
        if shutil.which(tool) is None:
            raise Unavailable(f"the tool {tool!r} is not installed")


def enter_network(pid: int, host: str = "") -> None:
    """Move this thread and its future threads to the network namespace of a process.

    With ``host``, they also get a host name that they can change without affecting other processes.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with Path(f"/proc/{pid}/ns/net").open("rb") as file:
        if libc.setns(file.fileno(), 0) or (host and libc.unshare(_CLONE_NEWUTS)):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {file.name}")
    if host:
        socket.sethostname(host)


class Namespace:
    """A network namespace with its own host name and mounts, whose loopback interface is up.

    Args:
        name: The host name.
        parent: Without root, the namespace whose user namespace this one shares, which allows
            links between them.
        sysfs: Whether to mount a new /sys, as ``ip netns exec`` does. It shows this namespace's
            interfaces instead of the host's, but no cgroups.

    Raises:
        Unavailable: If the namespace cannot be created, or a command in it fails.
    """

    def __init__(self, name: str, parent: Namespace | None = None, *, sysfs: bool = True) -> None:
        require_tools("unshare", "nsenter")
        self.name = name
        lines = [_EXTEND_PATH, 'hostname "$0"', "ip link set dev lo up"]
        if sysfs:
            lines.append("mount --no-mtab --read-only --types sysfs sysfs /sys")
        words = ["unshare", *_NEW_USER]
        if parent is not None and not _IS_ROOT:
            words = parent.command(["unshare"], "/")
        words += [*_KINDS, "--propagation=slave", "sh", "-ec", "\n".join([*lines, 'exec "$@"'])]
        words += [name, sys.executable, "-I", "-S", "-c", _HOLDER, str(os.getpid())]
        pipe = subprocess.PIPE
        # Its own session spares the holder a Ctrl-C, after which the owner still cleans up.
        self._holder = subprocess.Popen(
            words, stdin=pipe, stdout=pipe, stderr=pipe, text=True, start_new_session=True
        )
        self.pid = self._holder.pid
        output = self._holder.stdout
        assert output is not None
        if not select.select([output], [], [], WITHIN)[0] or not output.readline():
            self._holder.kill()
            reason = self._holder.communicate(timeout=WITHIN)[1].strip() or "timed out"
            raise Unavailable(f"cannot create the network namespace of {name}: {reason}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the holder. The namespace and its links disappear with its last process."""
        if self._holder.returncode is None:
            self._holder.kill()
            self._holder.communicate(timeout=WITHIN)

    def command(
        self, words: Sequence[str], folder: Path | str | None = None, host: str = ""
    ) -> list[str]:
        """Return the command line that runs ``words`` here, without an intermediate process.

        It runs in ``folder``, or by default where it is started. ``host`` overrides its host name.
        """
        if host:
            words = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host, *words]
        enter = ["nsenter", f"--target={self.pid}", *_SAME_USER, *_KINDS, "env"]
        if folder is None:  # entering a mount namespace resets the working directory
            return ["sh", "-c", f'exec {shlex.join(enter)} --chdir="$PWD" "$@"', "sh", *words]
        return [*enter, f"--chdir={folder}", *words]

    def run_script(self, *lines: str, stdin: str = "") -> str:
        """Run lines of a shell script here, and return their output."""
        script = "\n".join([_EXTEND_PATH, *lines])
        return run(*self.command(["sh", "-ec", script], "/"), stdin=stdin)

    def run_ip(self, *commands: str) -> None:
        """Run commands of ``ip`` in one batch."""
        self.run_script("ip -batch -", stdin="\n".join([*commands, ""]))

    def run_nft(self, *commands: str) -> None:
        """Run commands of ``nft`` in one transaction."""
        self.run_script("nft -f -", stdin="\n".join([*commands, ""]))

    def run_function[T](self, function: Callable[[], T]) -> T:
        """Call a function in this network, where the sockets that it opens stay. Needs root."""
        pool = ThreadPoolExecutor(1, initializer=enter_network, initargs=(self.pid,))
        try:
            return pool.submit(function).result(WITHIN)
        finally:
            pool.shutdown(wait=False)

    def add_link(
        self,
        device: str,
        address: str,
        peer: Namespace,
        port: str,
        bridge: str = "",
        options: str = "",
    ) -> None:
        """Connect a new interface to another namespace, and bring both ends up.

        Args:
            device: The interface's name.
            address: Its address, in a network of 24 bits for IPv4 and 64 bits for IPv6.
            peer: The namespace of the other end.
            port: The name of the other end.
            bridge: The peer's bridge that the port joins, if any.
            options: Options of ``ip link set`` for the interface.
        """
        master = f"master {bridge}" if bridge else ""
        prefix = "64 nodad" if ":" in address else "24"
        veth = f"type veth peer name {device} netns {self.pid}"
        peer.run_ip(f"link add name {port} up {master} {veth}")
        self.run_ip(
            f"link set dev {device} {options}",
            f"address add {address}/{prefix} dev {device}",
            f"link set dev {device} up",
        )

    def mount_file(self, file: Path, target: str) -> None:
        """Show ``file`` in place of ``target`` to this namespace's processes."""
        self.run_script(shlex.join(["mount", "--no-mtab", "--bind", str(file.absolute()), target]))

    def has_process(self, pid: int) -> bool:
        """Return whether a process runs here. The holder does not count."""
        if pid == self.pid or self._holder.returncode is not None:  # its ID may have been reused
            return False
        try:
            return Path(f"/proc/{pid}/ns/net").samefile(f"/proc/{self.pid}/ns/net")
        except OSError:  # it has exited, or belongs to another user
            return False

    def list_processes(self) -> list[int]:
        """Return the IDs of all processes here but the holder."""
        pids = (int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit())
        return [pid for pid in pids if self.has_process(pid)]

    def signal_processes(self, number: int) -> list[int]:
        """Send a signal to all processes here but the holder, and return their IDs."""
        pids = self.list_processes()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids
