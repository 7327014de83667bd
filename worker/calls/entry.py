"""A tensor name of this process, and the sums that are started under it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeAlias

import torch

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Handle, Result, Session
from gradsum.worker.protocol.rounds import Ready, Sink
from gradsum.worker.tensors.coder import coder_of
from gradsum.worker.tensors.host_buffers import Staging, shared_staging
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.staging import stage_tensor

Through: TypeAlias = Callable[[TensorSink], Sink]


class Sum:
    """One tensor of a call in flight."""

    __slots__ = ("_sink", "handle", "tensor")

    def __init__(self, tensor: torch.Tensor, sink: Result, handle: Handle) -> None:
        """tensor: the one that gets the sum."""
        self.tensor = tensor
        self.handle = handle
        self._sink = sink

    def finish(self) -> torch.Tensor:
        """Return the tensor, which holds the sum. Call it after the handle is done."""
        return self._sink.finish()


class Entry:
    """A registered name: its key, the number of rounds started so far, and the pinned memory that a
    device's tensors of this name pass through."""

    __slots__ = ("_count", "_lock", "coder", "key", "spec", "staging")

    def __init__(self, key: int, spec: TensorSpec, begun: int = 0) -> None:
        """begun: versions that had ended when this rank joined a running job."""
        self.key = key
        self.spec = spec
        self.staging: Staging = shared_staging()
        self.coder = coder_of(spec)
        self._count = max(spec.first - 1, begun)
        self._lock = threading.Lock()

    def catch_up(self, begun: int) -> None:
        """This rank has joined a running job, whose other ranks have started ``begun`` rounds."""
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
    ) -> Sum:
        """Push a tensor as the next round of this name. The sum or mean is written to ``target``.

        staging: pinned memory to use; None for that of the name. through: makes a sink that passes
        the sum on to the given one.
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
        )
        taker = sink if through is None else through(sink)
        return Sum(target, sink, self.submit(session, source, taker, priority, ready))

    def submit(
        self,
        session: Session,
        source: memoryview | None,
        sink: Sink | None,
        priority: int,
        ready: Ready | None = None,
    ) -> Handle:
        """Start the next round of this name. The lock passes versions to the session in order."""
        with self._lock:
            handle = session.submit(self.key, self._count + 1, source, sink, priority, ready)
            self._count += 1
        return handle
