"""Packed tensors: small ones of a device cross the bus together.

They are packed on the device before one copy out, and unpacked there after one copy in, because a
copy of some bytes takes as long as one of 100 KiB. For the service they remain separate tensors. If
the sum of one is needed before the others have theirs, it is copied alone.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import NamedTuple

import torch

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.places import Staging, align_size, typed
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.staging import PushSource, Target, wire_type
from gradsum.worker.tensors.wire_bytes import wire_bytes


class TensorPush(NamedTuple):
    """One tensor to push, and where its sum or mean goes."""

    tensor: torch.Tensor
    spec: TensorSpec
    target: Target


def stage_packed(
    lanes: Lanes,
    parts: Sequence[TensorPush],
    average: bool,
    staging: Staging,
    computed: Sequence[Ready],
) -> list[tuple[TensorSink, PushSource]]:
    """What ``staging.exchange`` returns, for each of some tensors of one device. computed: marks
    behind the kernels that compute them, which may run on several streams."""
    round_ = _Round(lanes, parts, staging, computed)
    ready = round_.leave()
    return [
        (
            TensorSink(_Place(round_, number), part.spec.wire, average),
            PushSource(wire_bytes(round_.pushed[number]), ready),
        )
        for number, part in enumerate(parts)
    ]


class _Round:
    """One round of some tensors that share pinned memory."""

    def __init__(
        self, lanes: Lanes, parts: Sequence[TensorPush], staging: Staging, computed: Sequence[Ready]
    ) -> None:
        self._lanes = lanes
        self._staging = staging
        self._sources = [part.tensor.detach() for part in parts]
        self._targets = [part.target for part in parts]
        casts = [wire_type(part.tensor, part.spec) for part in parts]
        out = _offsets([part.spec.nbytes for part in parts])
        back = _offsets([each.numel() * each.element_size() for each in self._sources])
        self._out = out[-1]
        self._back = out[-1] if any(casts) else 0  # sums overwrite the pushed bytes
        self._pinned = staging.take(lanes, self._back + back[-1])
        self._end = self._back + back[-1]
        self._offsets = back[:-1]
        self._pieces = list(zip(out[:-1], self._sources, casts, strict=True))
        host = self._pinned.host
        self.pushed = [typed(host[at:], like, cast) for at, like, cast in self._pieces]
        self.sums = self._views(host[self._back :], range(len(parts)))
        self._computed = [*computed]
        self._waiting = set(range(len(parts)))
        self._ends: dict[int, Ready] = {}
        self._lock = threading.Lock()  # the I/O thread and one that waits for a single tensor

    def _views(self, memory: torch.Tensor, numbers: Sequence[int]) -> list[torch.Tensor]:
        return [typed(memory[self._offsets[n] :], self._sources[n]) for n in numbers]

    def leave(self) -> Ready:
        """Pack the tensors on the device and start to copy them to the host."""
        device, landed = self._sources[0].device, self._pinned.landed

        def work() -> None:
            flat = torch.empty(self._out, dtype=torch.uint8, device=device)
            views = [typed(flat[at:], like, cast) for at, like, cast in self._pieces]
            torch._foreach_copy_(views, self._sources)
            self._lanes.copy(self._pinned.host[: self._out], flat)

        after = self._computed if landed is None else [*self._computed, landed]
        return self._lanes.run_outbound(work, self._sources, after)

    def arrived(self, number: int) -> None:
        """The sum of a tensor is in. The last one starts the copy to the device."""
        with self._lock:
            self._waiting.discard(number)
            if self._waiting:
                return
            rest = [n for n in range(len(self._sources)) if n not in self._ends]
            if rest:
                self._land(rest)
            self._staging.give(self._pinned)

    def _land(self, numbers: Sequence[int]) -> None:
        """Start to copy the sums of some tensors to the device."""
        targets = [self._target(number).data for number in numbers]
        memory = self._pinned.host[self._back : self._end]
        views = self._views

        def work() -> None:
            if len(numbers) == 1:
                self._lanes.copy(targets[0], self.sums[numbers[0]])
                return
            flat = torch.empty(memory.shape, dtype=torch.uint8, device=targets[0].device)
            self._lanes.copy(flat, memory)
            torch._foreach_copy_(targets, views(flat, numbers))

        end = self._pinned.landed = self._lanes.run_inbound(work, targets, self._computed)
        self._ends.update(dict.fromkeys(numbers, end))

    def _target(self, number: int) -> torch.Tensor:
        target = self._targets[number]
        if not isinstance(target, torch.Tensor):
            with self._lanes.inbound_stream():
                target = self._targets[number] = target()
        return target

    def settle(self, number: int) -> torch.Tensor:
        """A tensor with its sum, ready to use by the calling thread."""
        with self._lock:
            if number not in self._ends:
                self._land([number])
        target = self._target(number)
        self._lanes.wait_event(self._ends[number], target)
        return target


class _Place:
    """The place of one tensor of a round."""

    __slots__ = ("_number", "_round", "dense")

    def __init__(self, round_: _Round, number: int) -> None:
        self._round = round_
        self._number = number
        self.dense = round_.sums[number]

    def whole(self) -> None:
        self._round.arrived(self._number)

    def settle(self) -> torch.Tensor:
        return self._round.settle(self._number)


def _offsets(sizes: Sequence[int]) -> list[int]:
    """Return the aligned offset of each piece, followed by the total size."""
    found = [0]
    for size in sizes:
        found.append(found[-1] + align_size(size))
    return found
