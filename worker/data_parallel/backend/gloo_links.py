"""The Gloo backend of a process group, which a large group with NCCL connects only on demand.

Such a backend blocks a send or receive until the peer has made its own first call for this rank.
Since ``isend`` and ``irecv`` must return at once, a thread makes the calls for a peer, in order,
until that has happened. Collectives run on Gloo's threads anyway.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple

from gradsum.errors import StallTimeout, UsageError
from gradsum.worker.compat.c10d import Store
from gradsum.worker.compat.overrides import SOURCE_RANK, overrides
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.timeouts import read_timeout
from gradsum.worker.data_parallel.backend.work import PythonWork
from gradsum.worker.exchange.gloo import connect, connect_in_background, connect_lazily
from gradsum.worker.exchange.peers import CHECK_INTERVAL

_ANY_SOURCE: Final = "recv_anysource"


class _Call(NamedTuple):
    """A send or receive that waits for its connection. ``started`` gets the Work of Gloo."""

    name: str
    peer: int
    tag: int
    start: Callable[[], Any]
    started: Future[Any]


class GlooLinks:
    """Connects a group's Gloo ``backend``, and starts its sends and receives."""

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        timeout: timedelta,
        check_job: Callable[[], None],
        *,
        has_nccl: bool,
    ) -> None:
        """Connect to the other ranks. ``check_job`` ends a wait for them by raising."""

        def create() -> tuple[Any, bool]:
            lazy = connect_lazily(store, rank, size, timeout) if has_nccl else None
            return (connect(store, rank, size, timeout), False) if lazy is None else (lazy, True)

        self.backend, self._is_lazy = connect_in_background(create, check_job)
        self._check_job = check_job
        self._queues: dict[int, deque[_Call]] = {}  # by peer; empty once it is connected
        self._lock = threading.Lock()

    def start(self, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a process group's method ``name``, which this backend serves. Return its Work."""
        if self._is_lazy and name == _ANY_SOURCE:
            self._wait_for_receives(kwargs.get("tag", args[-1] if args else None))
        if not self._is_lazy or name not in ("send", "recv"):
            return method(*args, **kwargs)
        peer_name = "dstRank" if name == "send" else "srcRank"
        given = dict(zip(("tensors", peer_name, "tag"), args, strict=False), **kwargs)
        peer, tag = given.get(peer_name, -1), given.get("tag", 0)
        call = _Call(name, peer, tag, lambda: method(*args, **kwargs), Future())
        with self._lock:
            if peer not in self._queues:
                self._queues[peer] = queue = deque([call])
                threading.Thread(
                    target=self._drain, args=(queue,), name="gradsum-connect", daemon=True
                ).start()
                return _QueuedWork(self, call)
            if self._queues[peer]:
                self._queues[peer].append(call)
                return _QueuedWork(self, call)
        return call.start()

    def _drain(self, queue: deque[_Call]) -> None:
        while True:
            call = queue[0]
            try:
                call.started.set_result(call.start())
            except Exception as error:
                call.started.set_exception(error)
            with self._lock:
                queue.popleft()
                if not queue:
                    return

    def _wait_for_receives(self, tag: object) -> None:
        """Wait for queued receives, whose messages a receive from any rank would take."""
        with self._lock:
            queued = [call for queue in self._queues.values() for call in queue]
        for call in queued:
            if (call.name, call.tag) == ("recv", tag):
                self.wait_for_start(call)

    @raises_runtime_errors
    def wait_for_start(self, call: _Call, timeout: timedelta = timedelta(0)) -> Any:
        """Return the Work of a queued call, once its peer has connected."""
        seconds = (timeout or read_timeout(self.backend.options)).total_seconds()
        end = time.monotonic() + seconds
        while not wait([call.started], min(CHECK_INTERVAL, seconds)).done:
            with suppress(UsageError, SystemExit):  # Gloo still serves a rank that has left the job
                self._check_job()
            if time.monotonic() >= end:
                raise StallTimeout(
                    f"{call.name}() of a CPU tensor has waited {seconds:g} s for rank {call.peer} "
                    "of its process group",
                    hint="check that this rank runs and makes the matching call, or raise the "
                    "group's timeout",
                )
        return call.started.result()


class _QueuedWork(PythonWork):
    """The Work of a send or receive that may still wait for its connection."""

    def __init__(self, links: GlooLinks, call: _Call) -> None:
        super().__init__()
        self._links = links
        self._call = call

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        return bool(self._links.wait_for_start(self._call, timeout).wait(timeout))

    def is_completed(self) -> bool:
        started = self._call.started
        return started.done() and bool(started.exception() or started.result().is_completed())

    def exception(self) -> Any:
        started = self._call.started  # a second wait() of Gloo would wait for another message
        return (started.exception() or started.result().exception()) if started.done() else None

    def synchronize(self) -> None:
        """Do nothing, like Gloo, since the tensor is on the CPU."""

    def result(self) -> Any:
        return self._links.wait_for_start(self._call).result()

    def get_future(self) -> Any:
        return self._links.wait_for_start(self._call).get_future()

    @overrides(SOURCE_RANK)
    def _find_sender(self) -> int:
        return self._call.peer
