"""Sends the gradients of one optimizer to the servers, and tracks the reductions in flight.

A gradient is *exposed* if the script runs while its sum is in flight: it was pushed during
backward, or the step is delayed. Its mean then arrives in a separate buffer, and writes to it are
found (own_gradient.py). Other gradients are reduced in place, unless several optimizers share the
parameter, since only ``step()`` decides whose result is used.

Small gradients that the plan packs together are sent as one operation (packed_gradients.py). The
remaining small gradients of a device share only their copies (copy_batches.py).
"""

from __future__ import annotations

from collections.abc import Sequence, Sized

import torch

from gradsum.errors import GradsumError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.optimizer.copy_batches import CopyBatches, SmallGradient
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient, lend_memory
from gradsum.worker.data_parallel.optimizer.packed_gradients import PackedGradients
from gradsum.worker.data_parallel.optimizer.parameter_usage import ForwardOrder
from gradsum.worker.data_parallel.optimizer.parameters import (
    UNREGISTERED,
    GradientRound,
    LocalRound,
    TensorRound,
    Tracked,
)
from gradsum.worker.data_parallel.optimizer.window import WindowEnd
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.transfers import Sink
from gradsum.worker.tensors.packed import TensorPush
from gradsum.worker.tensors.sinks import Discard, IdentitySink, TensorSink
from gradsum.worker.tensors.staging import (
    LOCAL_SOURCE,
    NO_SOURCE,
    PushSource,
    Target,
    create_absent_sink,
    stage_tensor,
)
from gradsum.worker.tensors.wire_bytes import is_zero_copy


class Pushes:
    """Sends an optimizer's gradients to the servers. They are indexed in registration order."""

    waits = False
    """Whether closing an accumulation window blocks until all sums have arrived."""
    delays = False
    """Whether ``step()`` may return before the sums have arrived."""

    def __init__(
        self,
        session: Session,
        tracked: Sequence[Tracked],
        overlapping: Sized,
        average: bool,
        compression: CompressionState,
    ) -> None:
        """Prepare to send an optimizer's gradients to the servers.

        ``tracked`` lists the optimizer's parameters and ``overlapping`` the optimizers that share
        some of them; both may grow later. With ``average=False``, gradients are summed.
        """
        self._session = session
        self._priorities: dict[int, int] = {}
        self._tracked = tracked
        self._overlapping = overlapping
        self._average = average
        self._open_rounds: list[GradientRound] = []
        self._packed = PackedGradients(
            session, tracked, self._priorities, self._open_rounds, average
        )
        self._batches = CopyBatches(average)
        self._compression = compression
        self._is_closing = False

    def registered(self, parameter: torch.Tensor, spec: TensorSpec) -> TensorSpec:
        """Return the tensor spec to register for a new parameter. Subclasses may adjust it."""
        return spec

    def grow(self, count: int, group: str) -> None:
        """Prepare for ``count`` parameters newly added to the optimizer named ``group``."""

    def find_barrier(self) -> str | None:
        """Return why closing a window blocks until all sums have arrived, or None."""
        return None

    def confirm_sums(self) -> None:
        """Block until the sums of a delayed step no longer depend on other ranks, or raise."""

    def catch_up(self) -> None:
        """Forget what this rank has learned in windows that other ranks have missed."""

    def mark_frozen(self, indices: set[int]) -> None:
        """Record which parameters are frozen on all ranks."""

    def set_priorities(self, ready: list[int], order: ForwardOrder | None) -> None:
        """Prioritize gradients in forward order if it is known, else in reverse backward order."""
        if order is None:
            self._priorities |= {index: place for place, index in enumerate(reversed(ready))}
            return
        order.end()
        places = [order.position(tracked.parameter) for tracked in self._tracked]
        self._priorities |= {i: len(places) if p is None else p for i, p in enumerate(places)}

    def push(self, index: int, version: int) -> None:
        """Send a fully accumulated gradient to the servers."""
        packed = self._packed
        if packed.version != version:
            self._open_window(version)
        tracked = self._tracked[index]
        grad = tracked.dense_grad()
        if tracked.scale is not None:
            tracked.scale.apply(grad, tracked.spec.name)
        if tracked.key == UNREGISTERED:
            own = self._watch(tracked, grad) if self.delays else OwnGradient(grad)
            self._open_rounds.append(LocalRound(tracked, own, self._priorities.get(index, index)))
        elif index not in packed.positions or not packed.add_gradient(
            index, self._watch(tracked, grad)
        ):
            self._push_alone(index, version, grad)

    @property
    def _is_exposed(self) -> bool:
        return self.delays or not self._is_closing

    def _watch(self, tracked: Tracked, grad: torch.Tensor) -> OwnGradient:
        """Record a gradient that is about to be sent. If it is exposed, watch its values too."""
        own = OwnGradient(grad)
        if self._is_exposed:
            own.watch(is_fresh=tracked.is_fresh)
        return own

    def _open_window(self, version: int) -> None:
        self._packed.open_window(version, None if self._overlapping else self._session.layout)

    def _submit_buffers(self, version: int, *, wanted: bool) -> None:
        if self._packed.version != version:
            self._open_window(version)
        self._packed.submit_rest(wanted=wanted)

    @profiled("gradsum::push")
    def _push_alone(self, index: int, version: int, grad: torch.Tensor) -> None:
        tracked = self._tracked[index]
        session = self._session
        if session.alone and tracked.spec.wire == tracked.spec.dtype:
            own = self._watch(tracked, grad) if self.delays else OwnGradient(grad)
            mean = grad.clone() if self._overlapping else grad
            self._submit(index, version, LOCAL_SOURCE, IdentitySink(mean), own)
            return
        own, values, target = self._choose_memory(tracked, grad)
        small = SmallGradient(index, version, TensorPush(values, tracked.spec, target), own)
        coder = tracked.coder
        if coder is not None:
            self._compression.prepare_push(tracked.segment.name, coder, [tracked.segment])
            self._compression.keep_local(tracked.parameter, coder)
        if coder is not None or not self._batches.add_gradient(
            small, session.pack_bytes, self._submit
        ):
            sink, source = stage_tensor(
                values,
                tracked.spec,
                target,
                self._average,
                tracked.staging,
                coder,
                version,
                relayed=coder is not None and session.relayed,
            )
            self._submit(index, version, source, sink, own)

    def _choose_memory(
        self, tracked: Tracked, grad: torch.Tensor
    ) -> tuple[OwnGradient, torch.Tensor, Target]:
        """Return the record of a gradient, the tensor to send, and where to receive the mean."""
        session = self._session
        is_large = tracked.spec.nbytes >= session.pack_bytes  # others are packed, a copy anyway
        shares = session.sharing and session.settings.share_gradients and is_large
        if not self._is_exposed:
            own = OwnGradient(tracked.shared_grad(session.buffer) if shares else grad)
            values = lend_memory(own.grad)
            if self._overlapping:
                return own, values, tracked.empty_grad
            own.buffer = own.grad
            return own, values, values
        copy = tracked.copy_to_shared(session.buffer) if shares else None
        if tracked.coder is not None and not is_zero_copy(grad):
            copy = grad.data.clone()  # the coding thread would read it later, with many kernels
        own = self._watch(tracked, grad)
        own.buffer = tracked.acquire_buffer(grad) if copy is None else copy
        target = lend_memory(own.buffer)
        return own, own.lend_values() if copy is None else target, target

    def end(self, end: WindowEnd) -> list[GradientRound]:
        """Send a step's remaining gradients, and return all of its pending reductions.

        If one cannot be sent, this rank reports that it has no contribution for the rest, so that
        the next step can still succeed.
        """
        left = end.push[::-1]
        self._is_closing = True
        try:
            while left:
                self.push(left[-1], end.version)
                left.pop()
            self._batches.flush(self._submit)
            self._submit_buffers(end.version, wanted=True)
        except GradsumError:
            raise
        except Exception:  # such as running out of device memory
            self.drop(end._replace(absent=end.absent + left))
            raise
        finally:
            self._is_closing = False
        self._declare_absent(end, wanted=True)
        return self._take_rounds()

    def drop(self, end: WindowEnd) -> list[GradientRound]:
        """Finish an accumulation window, discard its sums, and return its reductions.

        Waits for the reductions to which this rank contributed a gradient.
        """
        absent = end.absent + self._batches.cancel_pending()
        self._submit_buffers(end.version, wanted=False)
        self._declare_absent(end._replace(absent=absent), wanted=False)
        rounds = self._take_rounds()
        for round_ in rounds:
            round_.discard()
        self._compression.discard(tracked.parameter for tracked in self._tracked)
        return rounds

    def abandon(self, end: WindowEnd) -> None:
        """Like ``drop``, if nothing reads the reductions. Other ranks may do this much later."""
        self.drop(end)

    def _declare_absent(self, end: WindowEnd, *, wanted: bool) -> None:
        for index in end.absent:
            tracked = self._tracked[index]
            if index in self._packed.positions or tracked.key == UNREGISTERED:
                continue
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
        own: OwnGradient | None,
    ) -> None:
        tracked = self._tracked[index]
        receiver: Sink = sink or Discard()
        urgency = self._priorities.get(index, index)
        handle = self._session.submit(
            tracked.key, version, source.memory, receiver, urgency, source.ready
        )
        self._open_rounds.append(TensorRound(tracked, handle, sink, own, urgency))

    def copy_gradients(self) -> None:
        """Replace each ``.grad`` in flight by a copy, since the reduction still uses its memory."""
        self._packed.dissolve_buffers()
        self._batches.flush(self._submit)
        for round_ in self._open_rounds:
            parameter = round_.tracked.parameter
            if parameter.grad is not None and parameter.grad is round_.grad:
                parameter.grad = parameter.grad.clone()
                if round_.tracked.scale is not None:
                    round_.tracked.scale.mark_scaled()

    def _take_rounds(self) -> list[GradientRound]:
        rounds = self._open_rounds[:]
        self._open_rounds.clear()
        return rounds
