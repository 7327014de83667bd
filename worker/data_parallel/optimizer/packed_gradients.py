"""Submits the gradients of each packed unit of the plan (E8) as one operation.

A hook only records its gradient. The buffer is filled and submitted with its last gradient, or at
the end of the window with the others ABSENT (V5). Rules:

- Buffers follow the plan that is in force when a window first pushes. If a fence changes it within
  the window, the core splits the operations.
- The gradients of a unit with several dtypes or devices, or complex ones, are submitted one by one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from gradsum.scheduler.plan.slicing import Layout, UnitMember
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient
from gradsum.worker.data_parallel.optimizer.parameters import GradientRound, Tracked
from gradsum.worker.interfaces import PackedHandle, Session
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.packed import DeviceTransfer, HostTransfer, PackedTensors
from gradsum.worker.tensors.sinks import Discard
from gradsum.worker.tensors.wire_bytes import WIRE


class GradientBuffer:
    """Parameters whose gradients share a buffer, and the gradients recorded in this step."""

    def __init__(
        self,
        members: tuple[UnitMember, ...],
        indices: list[int],
        tracked: list[Tracked],
        average: bool,
    ) -> None:
        self.members = members
        self.indices = indices
        self.tracked = tracked
        self.flat = PackedTensors([t.parameter for t in tracked], tracked[0].spec.wire, average)
        self.lanes = devices.lanes_of(self.flat.device)
        self.submitted = 0  # the version of the last submitted window
        self.clear()

    def clear(self) -> None:
        """Forget the recorded gradients."""
        self.grads: dict[int, OwnGradient] = {}  # by position
        self.computed: list[Ready] = []


class PackedGradients:
    """Packs an optimizer's small gradients into buffers and submits each as one operation.

    Args:
        tracked: The parameters, in registration order.
        priority: The priority of each parameter, by index.
        rounds: The list to which the rounds of submitted gradients are appended.
    """

    def __init__(
        self,
        session: Session,
        tracked: Sequence[Tracked],
        priority: Mapping[int, int],
        rounds: list[GradientRound],
        average: bool,
    ) -> None:
        self._session = session
        self._tracked = tracked
        self._priorities = priority
        self._rounds = rounds
        self._average = average
        self._layout: Layout | None = None
        self._buffers: list[GradientBuffer] = []
        self.version = 0
        """The version of the current gradient accumulation window."""
        self.positions: dict[int, tuple[GradientBuffer, int]] = {}
        """The buffer and position of each packed gradient, by parameter index."""

    def open_window(self, version: int, layout: Layout | None) -> None:
        """Start an accumulation window with the buffers of ``layout``; None disables packing."""
        self.version = version
        if layout is not None and layout is self._layout:
            return
        self._layout, self._buffers, self.positions = layout, [], {}
        if layout is None:
            return
        index_of = {tracked.key: index for index, tracked in enumerate(self._tracked)}
        for key in reversed(index_of):
            unit = layout.units.get(key)
            if unit is None or not unit.packed or any(m.key not in index_of for m in unit.members):
                continue
            indices = [index_of[member.key] for member in unit.members]
            tracked = [self._tracked[index] for index in indices]
            if _can_share_buffer(tracked):
                buffer = GradientBuffer(unit.members, indices, tracked, self._average)
                self._buffers.append(buffer)
                self.positions.update((index, (buffer, at)) for at, index in enumerate(indices))

    def add_gradient(self, index: int, own: OwnGradient) -> bool:
        """Record a packed gradient, and submit its buffer if that is now complete.

        Return False if it must be submitted separately because its parameter was cast or moved.
        """
        buffer, position = self.positions[index]
        flat = buffer.flat
        grad = own.grad
        if (grad.dtype, grad.shape, grad.device) != (
            flat.dtype,
            flat.shapes[position],
            flat.device,
        ):
            self.dissolve_buffers()
            return False
        if buffer.lanes is not None:
            buffer.computed.append(buffer.lanes.record_event())
        buffer.grads[position] = own
        if len(buffer.grads) == len(buffer.members):
            try:
                self._submit(buffer, range(len(buffer.members)))
            except BaseException:
                del buffer.grads[position]  # the caller treats only this one as unsent
                raise
        return True

    def submit_rest(self, *, wanted: bool) -> None:
        """Send the gradient buffers that have not been sent in this step, even if incomplete.

        If ``wanted`` is False, drop their gradients and report that this rank contributes nothing.
        """
        for buffer in self._buffers:
            if buffer.submitted != self.version:
                if not wanted:
                    buffer.clear()
                self._submit(buffer, range(len(buffer.members)), wanted)

    def dissolve_buffers(self) -> None:
        """Submit the recorded gradients, and disable packing for the rest of this step."""
        self._layout = None
        while self._buffers:
            buffer = self._buffers[-1]
            if buffer.grads:
                self._submit(buffer, sorted(buffer.grads))
            for index in self._buffers.pop().indices:
                del self.positions[index]

    @profiled("gradsum::push")
    def _submit(
        self, buffer: GradientBuffer, positions: Sequence[int], wanted: bool = True
    ) -> None:
        grads = {position: own.grad for position, own in buffer.grads.items()}
        members = buffer.members
        transfer = (
            HostTransfer(buffer.flat, grads, self._session)
            if buffer.lanes is None
            else DeviceTransfer(buffer.flat, grads, buffer.lanes, buffer.computed)
        )
        if len(positions) < len(members):
            members = tuple(members[position] for position in positions)
        pushed = (1 << len(positions)) - 1
        if len(grads) < len(positions):
            pushed = sum(1 << position for position in grads)
        priorities = list(map(self._priorities.get, buffer.indices, buffer.indices, strict=True))
        handle = self._session.submit_packed(
            members,
            pushed,
            self.version,
            transfer.source,
            transfer.sink if wanted else Discard(),
            min(priorities),
            transfer.ready,
        )
        round_ = BufferRound(buffer, handle, transfer, pushed)
        self._rounds += [PackedRound(round_, buffer, at, priorities[at]) for at in positions]
        buffer.submitted = self.version
        buffer.clear()


def _can_share_buffer(tracked: list[Tracked]) -> bool:
    """Return whether the parameters are as registered, with one real dtype and one device."""
    first = tracked[0].parameter
    return (first.is_cpu or devices.lanes_of(first.device) is not None) and all(
        member.parameter.dtype == first.dtype == WIRE.get(member.spec.dtype)
        and member.parameter.device == first.device
        and member.parameter.shape == member.spec.shape
        for member in tracked
    )


class BufferRound:
    """The pending sum of one buffer of packed gradients.

    Attributes:
        foreign: After ``wait``, a bit mask of the gradients that only other ranks pushed.
        means: After ``unpack``, new tensors with the means of those gradients, by position.
    """

    __slots__ = ("_grads", "_pushed", "_tracked", "foreign", "handle", "means", "transfer")

    def __init__(
        self,
        buffer: GradientBuffer,
        handle: PackedHandle,
        transfer: HostTransfer | DeviceTransfer,
        pushed: int,
    ) -> None:
        self._tracked = buffer.tracked
        self._grads = buffer.grads
        self._pushed = pushed
        self.handle = handle
        self.transfer = transfer
        self.foreign: int | None = None
        self.means: dict[int, torch.Tensor] | None = None

    @profiled("gradsum::wait")
    def wait(self) -> int:
        """Wait for the sums; return a bit mask of the gradients that only other ranks pushed."""
        self.handle.wait()
        for own in self._grads.values():
            own.end_watch()
        self.foreign = self.handle.summed & ~self._pushed
        return self.foreign

    def unpack(self) -> dict[int, torch.Tensor]:
        """Write the means to this rank's gradients; return new tensors for those it lacks."""
        means = {}
        if foreign := self.foreign:
            with torch.inference_mode(False):  # a delayed step may run in inference mode
                means = {
                    position: tracked.empty_grad()
                    for position, tracked in enumerate(self._tracked)
                    if foreign >> position & 1
                }
        self.transfer.unpack({at: own.grad for at, own in self._grads.items()} | means)
        self.means = means
        return means


class PackedRound:
    """The pending sum of one gradient in a packed buffer; implements GradientRound."""

    __slots__ = ("_own", "_position", "_round", "grad", "tracked", "urgency")

    def __init__(
        self, round_: BufferRound, buffer: GradientBuffer, position: int, priority: int
    ) -> None:
        self.tracked = buffer.tracked[position]
        self._own = own = buffer.grads.get(position)
        self.grad = None if own is None else own.grad
        self.urgency = priority
        self._round = round_
        self._position = position

    @property
    def unit(self) -> BufferRound:
        """The sum of the whole buffer, whose means are all stored at once."""
        return self._round

    @property
    def done(self) -> bool:
        return self._round.handle.done()

    def wait(self) -> bool:
        foreign = self._round.foreign
        if foreign is None:
            foreign = self._round.wait()
        return self.grad is not None or bool(foreign >> self._position & 1)

    def finish(self) -> None:
        if self._own is None:
            self.tracked.take(self.mean())
            return
        self._own.require_same(self.tracked.parameter.grad, self.tracked.spec.name)
        self._receive_mean()

    def mean(self) -> torch.Tensor:
        if self._own is not None:
            self._own.require_same(self.grad, self.tracked.spec.name)
        return self._receive_mean()

    def _receive_mean(self) -> torch.Tensor:
        round_ = self._round
        mean = self.grad
        means = round_.unpack() if round_.means is None else round_.means
        if mean is None:
            mean = means[self._position]
        round_.transfer.await_copy(mean)
        return mean

    def discard(self) -> None:
        if self.grad is not None:
            self.wait()
            self._receive_mean()
