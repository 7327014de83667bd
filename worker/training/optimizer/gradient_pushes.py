"""Pushes the gradients of one optimizer, or declares them ABSENT, and collects the open rounds.

Servers read a gradient's own memory, and its mean is written there. If several optimizers hold the
parameter, the mean gets memory of its own, since only a ``step()`` decides whose sum counts.
Otherwise, gradients that the plan packs into one unit are one operation (packed_gradients.py).
"""

from __future__ import annotations

from collections.abc import Sequence, Sized

import torch

from gradsum.errors import GradsumError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.rounds import Sink
from gradsum.worker.tensors.packed import TensorPush
from gradsum.worker.tensors.profiler import profiled
from gradsum.worker.tensors.sinks import Discard, IdentitySink, TensorSink
from gradsum.worker.tensors.staging import (
    LOCAL_SOURCE,
    NO_SOURCE,
    PushSource,
    create_absent_sink,
    stage_tensor,
)
from gradsum.worker.training.compression_state import CompressionState
from gradsum.worker.training.optimizer.packed_gradients import PackedGradients
from gradsum.worker.training.optimizer.parameter_usage import ForwardOrder
from gradsum.worker.training.optimizer.parameters import GradientRound, Round, Tracked
from gradsum.worker.training.optimizer.small_gradients import SmallGradient, SmallGradients
from gradsum.worker.training.optimizer.window import WindowEnd


class Pushes:
    """The rounds of the open window. Gradients are given by their index in registration order."""

    waits = False
    """Whether the end of a window blocks until all sums are there."""

    def __init__(
        self,
        session: Session,
        tracked: Sequence[Tracked],
        rivals: Sized,
        average: bool,
        compression: CompressionState,
    ) -> None:
        """tracked, rivals: the parameters of the optimizer, and other optimizers that hold some of
        them; both may grow. average: False for sums instead of means."""
        self._session = session
        self._urgency: dict[int, int] = {}
        self._tracked = tracked
        self._rivals = rivals
        self._average = average
        self._open_rounds: list[GradientRound] = []
        self._packed = PackedGradients(session, tracked, self._urgency, self._open_rounds, average)
        self._small = SmallGradients(average)
        self._compression = compression

    def registered(self, parameter: torch.Tensor, spec: TensorSpec) -> TensorSpec:
        """What to register for a new parameter."""
        return spec

    def grow(self, count: int, group: str) -> None:
        """The last ``count`` parameters are new. group: the name of the optimizer."""

    def set_priorities(self, ready: list[int], order: ForwardOrder | None) -> None:
        """Set the urgencies: the forward order if the model is known, else the reverse order in
        which gradients got ready."""
        if order is None:
            self._urgency |= {index: place for place, index in enumerate(reversed(ready))}
            return
        order.end()
        places = [order.position(tracked.parameter) for tracked in self._tracked]
        self._urgency |= {i: len(places) if p is None else p for i, p in enumerate(places)}

    def push(self, index: int, version: int) -> None:
        """Push a gradient that is complete."""
        packed = self._packed
        if packed.version != version:
            self._open_window(version)
        grad = self._tracked[index].dense_grad()
        if index not in packed.positions or not packed.add_gradient(index, grad):
            self._push_alone(index, version, grad)

    def _open_window(self, version: int) -> None:
        self._packed.open_window(version, None if self._rivals else self._session.layout)

    def _submit_buffers(self, version: int, *, wanted: bool) -> None:
        if self._packed.version != version:
            self._open_window(version)
        self._packed.submit_rest(wanted=wanted)

    @profiled("gradsum::push")
    def _push_alone(self, index: int, version: int, grad: torch.Tensor) -> None:
        tracked = self._tracked[index]
        session = self._session
        if (
            session.sharing
            and session.settings.share_gradients
            and (
                tracked.spec.nbytes >= session.pack_bytes  # smaller ones are packed, a copy anyway
            )
        ):
            grad = tracked.shared_grad(session.buffer)
        if session.alone and tracked.spec.wire == tracked.spec.dtype:
            self._submit(
                index,
                version,
                LOCAL_SOURCE,
                IdentitySink(grad.clone() if self._rivals else grad),
                grad,
            )
            return
        target = tracked.empty_grad if self._rivals else grad
        small = SmallGradient(index, version, TensorPush(grad, tracked.spec, target))
        coder = tracked.coder
        if coder is not None:
            self._compression.prepare_push(tracked.segment.name, coder, [tracked.segment])
            self._compression.keep_local(tracked.parameter, coder)
        if coder is not None or not self._small.add_gradient(
            small, session.pack_bytes, self._submit
        ):
            sink, source = stage_tensor(
                grad,
                tracked.spec,
                target,
                self._average,
                tracked.staging,
                coder,
                version,
                relayed=coder is not None and session.relayed,
            )
            self._submit(index, version, source, sink, grad)

    def end(self, end: WindowEnd) -> list[GradientRound]:
        """Push what a window has left to its end, and return all of its rounds.

        If that fails, this rank is ABSENT in the rest of the window, so that the next one may
        succeed."""
        left = end.push[::-1]
        try:
            while left:
                self.push(left[-1], end.version)
                left.pop()
            self._small.flush(self._submit)
            self._submit_buffers(end.version, wanted=True)
        except GradsumError:
            raise
        except Exception:  # such as a lack of memory on the device
            self.drop(end._replace(absent=end.absent + left))
            raise
        self._declare_absent(end, wanted=True)
        return self._take_rounds()

    def drop(self, end: WindowEnd) -> list[GradientRound]:
        """End a window whose sums are not wanted. Its rounds have ended, too, if this rank has
        pushed a gradient for them."""
        absent = end.absent + self._small.cancel_pending()
        self._submit_buffers(end.version, wanted=False)
        self._declare_absent(end._replace(absent=absent), wanted=False)
        rounds = self._take_rounds()
        for round_ in rounds:
            round_.discard()
        self._compression.discard(tracked.parameter for tracked in self._tracked)
        return rounds

    def _declare_absent(self, end: WindowEnd, *, wanted: bool) -> None:
        for index in end.absent:
            if index in self._packed.positions:
                continue
            tracked = self._tracked[index]
            sink = create_absent_sink(
                tracked.parameter, tracked.spec, tracked.empty_grad, self._average, tracked.staging
            )
            self._submit(index, end.version, NO_SOURCE, sink if wanted else None, None)

    def _submit(
        self,
        index: int,
        version: int,
        source: PushSource,
        sink: TensorSink | IdentitySink | None,
        grad: torch.Tensor | None,
    ) -> None:
        tracked = self._tracked[index]
        receiver: Sink = sink or Discard()
        urgency = self._urgency.get(index, index)
        handle = self._session.submit(
            tracked.key, version, source.memory, receiver, urgency, source.ready
        )
        self._open_rounds.append(Round(tracked, handle, sink, grad, urgency))

    def copy_gradients(self) -> None:
        """Replace gradients in flight by copies: their memory belongs to the open rounds."""
        self._packed.dissolve_buffers()
        self._small.flush(self._submit)
        for round_ in self._open_rounds:
            parameter = round_.tracked.parameter
            if parameter.grad is not None and parameter.grad is round_.grad:
                parameter.grad = parameter.grad.clone()

    def _take_rounds(self) -> list[GradientRound]:
        rounds = self._open_rounds[:]
        self._open_rounds.clear()
        return rounds
