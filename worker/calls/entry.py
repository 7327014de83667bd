"""A registered tensor name, and the pending sums started under it."""

from __future__ import annotations

import threading
from collections.abc import Callable

import torch

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Handle, Result, Session
from gradsum.worker.protocol.transfers import Ready, Sink
from gradsum.worker.tensors.coder import Coder, coder_of
from gradsum.worker.tensors.host_buffers import Staging, shared_staging
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.staging import stage_tensor

type Through = Callable[[TensorSink], Sink]
type Prepare = Callable[[Coder, int], None]
"""Sets up the coder of a sum; also gets the index of the first element that it encodes."""


class Sum:
    """The pending sum of one tensor."""

    __slots__ = ("_sink", "handle", "tensor")

    def __init__(self, tensor: torch.Tensor, sink: Result, handle: Handle) -> None:
        """Create a pending sum whose result is written to ``tensor``."""
        self.tensor = tensor
        self.handle = handle
        self._sink = sink

    def finish(self) -> torch.Tensor:
        """Return the tensor, which holds the sum. Call it after the handle is done."""
        return self._sink.finish()


class Entry:
    """A registered tensor name with its key, round counter, encoder and pinned memory pool."""

    __slots__ = ("_count", "_lock", "coder", "is_check", "key", "spec", "staging")

    def __init__(self, key: int, spec: TensorSpec, begun: int = 0) -> None:
        """Set up the state that this rank keeps for one registered tensor name.

        ``begun`` is the number of sums of the tensor completed before this rank joined the job.
        """
        self.key = key
        self.spec = spec
        self.is_check = False  # its sums compare the ranks, and carry none of the script's values
        self.staging: Staging = shared_staging()
        self.coder = coder_of(spec)
        self._count = max(spec.first - 1, begun)
        self._lock = threading.Lock()

    @property
    def count(self) -> int:
        """The number of sums or broadcasts of this name that have been started."""
        return self._count

    def catch_up(self, begun: int) -> None:
        """Set the tensor's count of completed sums to ``begun``, after joining a job late."""
        self._count = max(self._count, begun)

    def sum(
        self,
        session: Session,
        tensor: torch.Tensor,
        target: torch.Tensor,
        *,
        average: bool,
        priority: int,
        staging: Staging | None = None,
        through: Through | None = None,
        is_atomic: bool = False,
    ) -> Sum:
        """Start the next sum of this tensor name.

        Args:
            target: Receives the sum or mean.
            staging: The pool of pinned memory; defaults to that of the entry.
            through: A function that wraps the sink, for example to rescale the sum.
            is_atomic: Leave a target on a device unchanged if the sum fails.
        """
        sink, (source, ready) = stage_tensor(
            tensor,
            self.spec,
            target,
            average,
            staging or self.staging,
            self.coder,
            self._count + 1,
            relayed=self.coder is not None and session.relayed,
            is_atomic=is_atomic,
        )
        wrapped = sink if through is None else through(sink)
        return Sum(target, sink, self.submit(session, source, wrapped, priority, ready))

    def submit(
        self,
        session: Session,
        source: memoryview | None,
        sink: Sink | None,
        priority: int,
        ready: Ready | None = None,
    ) -> Handle:
        """Start the tensor's next sum or broadcast. A lock keeps concurrent calls in order."""
        with self._lock:
            handle = session.submit(self.key, self._count + 1, source, sink, priority, ready)
            self._count += 1
        return handle
