"""Keeps the connections of all process groups alive, while the service carries the gradients.

This includes the groups that torch creates without gradsum, such as that of a DDP model with
gradsum's hook. Torch announces no new group, so a thread looks for them.

NCCL may connect at any later call, also for gradsum's private communicators. So the thread keeps
looking for connections to the job's other machines, whose addresses the ranks gather at the start.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import torch.distributed as dist

from gradsum.errors import GradsumError, StallTimeout
from gradsum.proto.transport.interfaces import list_all_addresses
from gradsum.system import native_sockets
from gradsum.worker.calls.client import Client
from gradsum.worker.features.components import Resource
from gradsum.worker.interfaces import Session

INTERVAL: Final = 1.0
_STOP_TIMEOUT: Final = 10.0
_MAX_LOAD: Final = 0.002  # of a core; a process with many open files is searched less often
_MAX_PAUSE: Final = 10.0  # seconds between two searches
_MAX_ADDRESSES: Final = 64  # of a machine, so that those of all machines fit into a gather


def keep_groups_alive(client: Client) -> None:
    """Keep present and later groups alive until this worker leaves its job. Idempotent.

    All ranks call it, but it does not wait for them.
    """
    if dist.is_available() and client.session.size > 1 and not client.features.find(IdleGroups):
        client.features.keep(IdleGroups(client.session))


class IdleGroups(Resource):
    """A thread that enables TCP keepalive for the backends and the store of each group."""

    def __init__(self, session: Session) -> None:
        # imported when it is used: torch can be built without torch.distributed
        from gradsum.worker.compat import c10d

        self._c10d = c10d
        self._seen: weakref.WeakSet[Any] = weakref.WeakSet()
        self._answer = _gather_addresses(session)
        self._machines: dict[str, range] = {}  # the ephemeral ports of the other machines
        self._next_search = 0.0
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gradsum-keepalive", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL):
            with suppress(GradsumError, ValueError, KeyError):  # the default group is gone
                if self._record_groups():
                    native_sockets.keep_gloo_alive()
                    native_sockets.keep_store_clients_alive(self._find_store_port())
            self._receive_addresses()
            if self._machines and time.monotonic() >= self._next_search:
                started = time.thread_time()
                native_sockets.keep_nccl_alive(self._machines)
                pause = (time.thread_time() - started) / _MAX_LOAD
                self._next_search = time.monotonic() + min(pause, _MAX_PAUSE)

    def _receive_addresses(self) -> None:
        """Note the other machines' addresses, if they have just arrived."""
        if self._answer is None:
            return
        try:
            offers = self._answer(0.0)
        except StallTimeout:  # a rank is late
            return
        except GradsumError, SystemExit:  # the job is over
            offers = {}
        self._answer = None
        own = set(list_all_addresses())
        for addresses, start, stop in filter(None, offers.values()):
            for address in set(addresses) - own:
                self._machines[address] = range(start, stop)

    def _record_groups(self) -> bool:
        """Return whether any group is new."""
        new = [group for group in self._c10d.list_process_groups() if group not in self._seen]
        self._seen.update(new)
        return bool(new)

    def _find_store_port(self) -> int | None:
        store: Any = self._c10d.get_default_store()
        while hasattr(store, "underlying_store"):
            store = store.underlying_store
        return getattr(store, "port", None)

    def close(self) -> None:
        self._stopped.set()
        self._thread.join(_STOP_TIMEOUT)

    def abort(self) -> None:
        self.close()  # the thread never waits for a peer


def _gather_addresses(session: Session) -> Callable[[float], dict[int, Any]] | None:
    """Start to gather each machine's addresses and ephemeral ports.

    Return None in an elastic job, in which NCCL stays within each machine.
    """
    if session.elastic:
        return None
    offer = None
    if session.local_rank == 0:
        ports = native_sockets.read_ephemeral_ports()
        offer = list_all_addresses()[:_MAX_ADDRESSES], ports.start, ports.stop
    try:
        return session.gather_async("addresses of the machines", offer)
    except GradsumError:  # the job has failed, which the script's next call reports
        return None
