"""Ends ``gradsum run`` when its workers wait to join a job that another machine has given up.

The service reports a lost machine only once the job has started. Until then torchrun's store does:
a launcher that ends leaves a notice there, and the store itself ends with the machine that has it.

Workers are stopped only while they wait for the other ranks. As under torchrun, a script that
needs no other machine runs to its end.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from _gradsum_autoload import JOINED, WAITING
from gradsum.deploy.run.machines import Machine
from gradsum.deploy.service.child_processes import descendants, send
from gradsum.deploy.terminal_text import printable
from gradsum.errors import GradsumError

POLL: Final = 0.25  # seconds
PATIENCE: Final = 1.5  # seconds of a wait, within which a group of this machine alone is complete
KILL_AFTER: Final = 3.0  # seconds after SIGTERM, whose handler a waiting worker cannot run
STORE_TIMEOUT: Final = 5.0  # seconds to reach the store while this launcher ends

_HINT: Final = "see the output of gradsum run on that machine, then start it again on all machines"


class _Notice(NamedTuple):
    rank: int
    text: str  # which machine has ended, and how


class Will(NamedTuple):
    """The notice that a keeper leaves in torchrun's store if its launcher has been killed."""

    host: str
    port: int
    key: str
    notice: str
    folder: str  # of the workers


def execute_will(will: Will) -> None:
    """Leave the notice, unless the job has started."""
    if os.path.exists(Path(will.folder, JOINED)):
        return
    signal.alarm(60)  # a store that does not answer must not keep this process
    dist = import_module("torch.distributed")
    with suppress(RuntimeError):  # the other machines have ended too
        store = dist.TCPStore(will.host, will.port, timeout=timedelta(seconds=STORE_TIMEOUT))
        store.compare_set(will.key, "", will.notice)


class EndWatch:
    """Watches the other machines during one round of a rendezvous, in a thread.

    Attributes:
        error: Why this watch has terminated the launcher, if it has.
    """

    def __init__(self, store: Any, rank: int, note: Callable[[str], None]) -> None:
        self.error: GradsumError | None = None
        self._note = note
        self._rank = rank
        self._found: GradsumError | None = None  # names the first machine that has ended
        self._machines: Sequence[Machine] = ()
        self._store_host: int | None = None  # its rank; None: unknown, or outside of the job
        self._folder: Path | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="gradsum-watch", daemon=True)
        self._store, self._key = store, "gradsum/ended"
        root = store
        while hasattr(root, "underlying_store"):
            root = root.underlying_store
        if hasattr(root, "port"):  # a keeper can reach it too, but does not know the prefixes
            name = store.compare_set("gradsum/round", "", uuid.uuid4().hex).decode()
            self._store, self._key = root, f"{self._key}/{name}"
        if (notice := self._read_notice()) and notice.rank == rank:  # it has been started again
            with suppress(RuntimeError):  # not every store can delete
                store.delete_key(self._key)

    def has_store(self) -> bool:
        """Return whether this process serves the store."""
        port = getattr(self._store, "port", None)
        try:
            sockets = psutil.Process().net_connections("tcp")
        except OSError, psutil.Error:  # a sandbox may hide them
            return False
        return any(it.status == psutil.CONN_LISTEN and it.laddr.port == port for it in sockets)

    def start(self, machines: Sequence[Machine], have_store: Sequence[bool], folder: Path) -> None:
        """Begin to watch for the workers that have ``folder`` as their ``GRADSUM_NODE``."""
        self._machines, self._folder = machines, folder
        self._store_host = next((rank for rank, has in enumerate(have_store) if has), None)
        self._thread.start()

    def write_will(self) -> Will | None:
        """Return what a keeper needs to report that this launcher has been killed."""
        if not hasattr(self._store, "port") or self._rank == self._store_host:
            return None
        notice = self._write_notice("was killed")
        return Will(self._store.host, self._store.port, self._key, notice, str(self._folder))

    def announce(self, how: str) -> None:
        """Tell the other machines that this one has ended, unless another was first."""

        def leave_notice() -> None:
            with suppress(RuntimeError):
                if not self._store.check([self._key]):  # etcd's store has no compare_set
                    self._store.set(self._key, self._write_notice(how))

        _call_briefly(leave_notice)

    def require_others(self) -> None:
        """Raise GradsumError if another machine has ended."""
        if error := self._check():
            raise error

    def find_earlier_end(self) -> GradsumError | None:
        """Return an error that names a machine that has ended, if no worker here has joined."""
        if self._folder is None or os.path.exists(self._folder / JOINED):
            return None
        _call_briefly(self._check)
        return self._found

    def describe_lost_store(self) -> GradsumError:
        """Return the error for a store that is gone."""
        if self._store_host is not None:
            who = self._name(self._store_host)
        elif hasattr(self._store, "port"):
            who = f"the first machine ({self._store.host}, port {self._store.port})"
        else:
            who = "the machine of --rdzv-endpoint"
        text = f"{who} has ended or is unreachable, and torchrun's store with it"
        return GradsumError(printable(text), hint=_HINT)

    def close(self) -> None:
        """Stop watching."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(STORE_TIMEOUT)

    def _watch(self) -> None:
        since: dict[str, float] = {}
        while not self._closed.wait(POLL):
            now = time.monotonic()
            since = {pid: since.get(pid, now) for pid in self._list_waiting()}
            # Ask at once: the notice is lost when the store's machine has ended.
            error = self._check() if since else None
            if error and now - min(since.values()) >= PATIENCE and not self._closed.is_set():
                self.error = error
                os.kill(os.getpid(), signal.SIGTERM)  # torchrun stops the workers
                if not self._closed.wait(KILL_AFTER):
                    waiting = self._find_processes(self._list_waiting())
                    for process in waiting:
                        self._note(
                            f"killing process {process.pid}: it waits for a job that has ended"
                        )
                    send(waiting, signal.SIGKILL)
                return

    def _list_waiting(self) -> list[str]:
        try:
            names = os.listdir(str(self._folder))
        except OSError:
            return []
        return [name.removeprefix(WAITING) for name in names if name.startswith(WAITING)]

    @staticmethod
    def _find_processes(pids: Sequence[str]) -> list[psutil.Process]:
        return [process for process in descendants() if str(process.pid) in pids]

    def _check(self) -> GradsumError | None:
        if self._found is None:
            try:
                notice = self._read_notice()
            except RuntimeError:
                self._found = self.describe_lost_store()
            else:
                if notice and notice.rank != self._rank:
                    text = printable(f"{notice.text} before all ranks had joined")
                    self._found = GradsumError(text, hint=_HINT)
        return self._found

    def _read_notice(self) -> _Notice | None:
        if not self._store.check([self._key]):
            return None
        return _Notice(*json.loads(self._store.get(self._key)))

    def _write_notice(self, how: str) -> str:
        return json.dumps(_Notice(self._rank, f"{self._name(self._rank)} {how}"))

    def _name(self, rank: int) -> str:
        if not self._machines:  # only this machine is known
            return f"node {rank} ({socket.gethostname()})"
        return f"node {rank} ({self._machines[rank].host}, {self._machines[rank].address})"


def _call_briefly(call: Callable[[], object]) -> None:
    """Make a call of the store without waiting for a network that is down."""
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(STORE_TIMEOUT)
