"""Ranks that a launcher starts. They call the driver, and then obey it like the others."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import suppress
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import psutil

from benchmarks.harness.rank import run_rank
from benchmarks.harness.spec import Spec

_SOCKET: Final = "driver"  # in the job's folder
_WITHIN: Final = 20.0  # seconds for a message after the connection
_MASTER_PORTS: Final = count(29500)  # the jobs of a group share their machines


def list_commands(spec: Spec, master: str, folder: Path) -> list[list[str]]:
    """Return the module and arguments of each machine's launcher."""
    words = ["gradsum", "run"] if spec.system == "gradsum" else ["torch.distributed.run"]
    words += [f"--nnodes={spec.machines}", f"--nproc-per-node={spec.per_machine}"]
    words += [f"--master-addr={master}", f"--master-port={next(_MASTER_PORTS)}"]
    script = ["-m", __name__, str(folder)]
    return [[*words, f"--node-rank={number}", *script] for number in range(spec.machines)]


class Callers:
    """The driver's socket, and the connections of the ranks that have called it."""

    def __init__(self, spec: Spec, folder: Path) -> None:
        self._spec = spec
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(folder / _SOCKET))
        self._listener.listen(spec.workers)
        self._listener.setblocking(False)
        self._ranks: dict[int, tuple[int, Connection]] = {}

    def accept_ranks(self) -> list[tuple[int, Connection]]:
        """Return each rank's process ID and connection, or nothing until all have called."""
        with suppress(BlockingIOError):
            connection = Connection(self._listener.accept()[0].detach())
            if connection.poll(_WITHIN):
                rank, pid = connection.recv()
                connection.send(self._spec)
                self._ranks[rank] = pid, connection
        if len(self._ranks) < self._spec.workers:
            return []
        return [self._ranks[rank] for rank in sorted(self._ranks)]

    def close(self) -> None:
        """Close the socket and the connections."""
        self._listener.close()
        for _, connection in self._ranks.values():
            connection.close()


def kill_tree(process: subprocess.Popen[bytes]) -> None:
    """Kill a launcher and all that it has started."""
    if process.poll() is not None:
        return
    parent = psutil.Process(process.pid)
    parent.suspend()  # so that it restarts nothing
    for member in (*parent.children(recursive=True), parent):
        with suppress(psutil.NoSuchProcess):
            member.kill()
    process.wait(_WITHIN)


def _call_driver(folder: Path) -> None:
    with socket.socket(socket.AF_UNIX) as end:
        end.connect(str(folder / _SOCKET))
        driver = Connection(end.detach())
    driver.send((int(os.environ["RANK"]), os.getpid()))
    if not driver.poll(_WITHIN * 10):  # it may be starting other jobs
        raise TimeoutError("the driver has not answered")
    run_rank(driver.recv(), {}, folder, None, driver)


if __name__ == "__main__":
    _call_driver(Path(sys.argv[1]))
