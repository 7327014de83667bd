"""Keeps the connections of all process groups alive, while the service carries the gradients.

This includes the groups that torch creates without gradsum, such as that of a DDP model with
gradsum's hook. Torch announces no new group, so a thread looks for them.
"""

from __future__ import annotations

import threading
import weakref
from contextlib import suppress
from typing import Any, Final

import torch.distributed as dist

from gradsum.errors import GradsumError
from gradsum.system import native_sockets
from gradsum.worker.calls.client import Client
from gradsum.worker.features.components import Resource

INTERVAL: Final = 1.0
_STOP_TIMEOUT: Final = 10.0


def keep_groups_alive(client: Client) -> None:
    """Keep present and later groups alive until this worker leaves its job. Idempotent."""
    if dist.is_available() and client.session.size > 1 and not client.features.find(IdleGroups):
        client.features.keep(IdleGroups())


class IdleGroups(Resource):
    """A thread that enables TCP keepalive for the Gloo backend and the store of each new group."""

    def __init__(self) -> None:
        # imported when it is used: torch can be built without torch.distributed
        from gradsum.worker.compat import c10d

        self._c10d = c10d
        self._seen: weakref.WeakSet[Any] = weakref.WeakSet()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gradsum-keepalive", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL):
            with suppress(GradsumError, ValueError, KeyError):  # the default group is gone
                if self._record_groups():
                    native_sockets.keep_gloo_alive()
                    native_sockets.keep_store_clients_alive(self._find_store_port())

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
