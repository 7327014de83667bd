"""One rank's view of a hosted table: lookups, prefetches and rounds, on numpy arrays."""

from __future__ import annotations

import contextlib
import math
import threading
import zlib
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradsum.errors import GradsumError, UsageError
from gradsum.proto.tables import SHARDS, Positions, Reduce, Values
from gradsum.worker.embeddings.calls import Call
from gradsum.worker.embeddings.replicas import Read, Replicas
from gradsum.worker.embeddings.resharding import Placement
from gradsum.worker.interfaces import Session

MAX_PREFETCHES: Final = 8
"""The most prefetches that are kept, and the most steps for which one is kept."""
ORIGIN_BITS: Final = 32
"""The low bits of ``Table.history``, which steps do not change."""


class Gradient(NamedTuple):
    """One rank's gradient: distinct row indices and their values."""

    ids: Positions
    values: Values


def extend_history(history: int, change: bytes) -> int:
    """Return ``Table.history`` after a change of the rows. It is a positive int64."""
    steps, origin = divmod(history, 1 << ORIGIN_BITS)
    return (zlib.crc32(change, steps) >> 1 or 1) << ORIGIN_BITS | origin


class Table:
    """A table on its servers. All ranks must call ``step`` and ``start_norm`` in the same order.

    ``step`` does not wait for the servers. A rank has at most one round in flight, and its later
    reads wait for that round on the server.
    """

    def __init__(self, session: Session, placement: Placement) -> None:
        self.session, self.placement = session, placement
        self._replicas = placement.replicas
        self.spec = self._replicas.spec
        self._lock = threading.RLock()
        self._prefetches: OrderedDict[bytes, Read] = OrderedDict()
        self._round: list[Call] = []
        self._is_step = self._must_reshard = False
        self._kept: Gradient | None = None
        self._updates = self._skipped = 0
        self._error: GradsumError | None = None
        self.history = zlib.crc32(repr((*self.spec[:3], self.spec.std, self.spec.seed)).encode())
        """Identifies the rows as of ``updates``, on all ranks alike.

        The low bits are a checksum of the rows that training started from, or of what determines
        them. The others are a checksum of all rows that the updates have written since.
        """
        self._initial_history = self.history
        self.is_closed = False

    @contextlib.contextmanager
    def _exclusive(self) -> Iterator[None]:
        """Serialize calls, and fail all later ones if one is interrupted."""
        with self._lock:
            if self._error is not None:
                raise self._error
            self.session.check()  # also refuses a forked child
            try:
                yield
            except GradsumError as error:
                self._error = error
                self.session.check()  # a lost rank is the cause, not the servers that wait for it
                raise
            except BaseException as error:
                self._error = UsageError(
                    f"a call of table {self.spec.name!r} was interrupted by {type(error).__name__}",
                    tensor=self.spec.name,
                    hint="restart the job from a checkpoint",
                )
                raise

    # -- reads --------------------------------------------------------------------------------

    def look_up(self, ids: Positions) -> Values:
        """Return the current rows of distinct ids."""
        with self._exclusive():
            read = self._prefetches.pop(ids.tobytes(), None) if self._prefetches else None
            return self._replicas.finish(read or self._request(ids))

    def prefetch(self, ids: Positions) -> None:
        """Request rows for a later ``look_up`` of the same ids. Each step refreshes them."""
        with self._exclusive():
            self._prefetches[ids.tobytes()] = self._request(ids)
            if len(self._prefetches) > MAX_PREFETCHES:
                self._prefetches.popitem(last=False)

    def _request(self, ids: Positions) -> Read:
        return self._replicas.request(Read(self.spec.locate(ids), "weight"))

    @contextlib.contextmanager
    def settle(self, updates: int | None = None) -> Iterator[Replicas]:
        """Wait for the last step, and yield the replicas for direct access.

        Args:
            updates: The new number of updates, if the caller overwrites the rows.
        """
        with self._exclusive():
            self._finish_round()
            if updates is not None:
                self._updates = updates
                self._prefetches.clear()
                self._replicas.calls.wait()
        with self._lock:
            yield self._replicas

    @property
    def updates(self) -> int:
        """The number of steps in which any rank had a gradient."""
        with self.settle():
            return self._updates

    @property
    def is_initial(self) -> bool:
        """Whether the table has the rows that it was created with."""
        return self.updates == 0 and self.history == self._initial_history

    def move_to(self, placement: Placement) -> None:
        """Use other copies of the rows from now on, and free the present ones."""
        self._replicas.calls.close()
        self.placement = placement
        self._replicas = placement.replicas
        self.spec = self._replicas.spec

    # -- rounds -------------------------------------------------------------------------------

    def step(self, gradient: Gradient | None, scale: float, lr: float) -> int:
        """Update the table with ``scale`` times the sum of all ranks' gradients.

        Return the number of updates before this one.
        """
        with self._exclusive():
            self._prepare_round()
            if self.spec.optimizer == "sparse_adam":
                first, second = (1 - beta ** (self._updates + 1) for beta in self.spec.betas)
                lr *= math.sqrt(second) / first
            self._start_round(gradient, 0.0, lr, scale)
            for key, read in list(self._prefetches.items()):
                read.refreshes += 1
                if read.refreshes > MAX_PREFETCHES:
                    del self._prefetches[key]
                else:
                    self._replicas.request(read)
            return self._updates

    def skip_step(self) -> int:
        """Take a step without a gradient, which fails unless all ranks have skipped it."""
        self._skipped += 1
        return self.step(None, 1.0, 0.0)

    def start_norm(
        self, gradient: Gradient | None, scale: float, order: float
    ) -> Callable[[], float]:
        """Request the norm of ``scale`` times the sum of all ranks' gradients.

        Return a function that waits for it, so that the rounds of several tables overlap.
        """
        with self._exclusive():
            self._prepare_round()
            calls = self._start_round(gradient, order, 0.0, scale)

        def finish() -> float:
            with self._exclusive():
                self._finish_round()
                parts = self._merge_replies(calls, np.float64)
            return float(parts.max() if order == math.inf else parts.sum() ** (1 / order))

        return finish

    def _merge_replies(self, calls: list[Call], dtype: type[np.generic]) -> NDArray[Any]:
        """Return the value of each shard in the replies to a round, from one of its holders."""
        parts, routes = np.zeros(SHARDS, dtype), self._replicas.route()[0]
        for call in calls:
            if call.body and call.server in routes:
                np.copyto(parts, np.frombuffer(call.body, dtype), where=routes[call.server])
        return parts

    def _prepare_round(self) -> None:
        self._finish_round()
        if self._must_reshard:
            self.reshard()

    def reshard(self) -> None:
        """Revise the placement. All ranks must call this, with no round in flight."""
        with self._exclusive():
            self._must_reshard, self._kept = False, None
            self._prefetches.clear()
            self.placement.reshard()

    def _start_round(
        self, gradient: Gradient | None, order: float, lr: float, scale: float
    ) -> list[Call]:
        replicas, present = self._replicas, gradient is not None
        keep = present and gradient is self._kept
        if gradient is not None and not keep:
            replicas.push(self.spec.locate(gradient.ids), gradient.values)
        fields = order, lr, scale, keep, present, self._skipped, self.placement.wants_reshard()
        self._round = [
            replicas.calls.start(server, Reduce, replicas.version, *fields)
            for server in replicas.route()[1]
        ]
        replicas.version += 1
        self._is_step, self._kept = not order, gradient if order else None
        return self._round

    def _finish_round(self) -> None:
        """Wait until all servers have completed the round in flight. They all reply alike."""
        if self._round:
            self._replicas.calls.wait(self._round)
            self._replicas.route()
            reply = next(call.reply for call in self._round if call.reply)
            if self._is_step and reply.present:
                self._updates += 1
                written = self._merge_replies(self._round, np.uint32)
                self.history = extend_history(self.history, written.tobytes())
            self._round, self._must_reshard = [], reply.reshard

    def close(self, *, wait: bool = True) -> None:
        """Disconnect, by default after the servers have this rank's last gradient."""
        with self._lock:
            try:
                if wait and self._error is None:
                    self._finish_round()
            finally:
                self.is_closed = True
                self._error = UsageError(
                    f"table {self.spec.name!r} is closed",
                    tensor=self.spec.name,
                    hint="use it before its close() and before gradsum.shutdown()",
                )
                self._replicas.calls.close()
