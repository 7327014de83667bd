"""Copies a large device tensor in portions, so that the bus works while the link does.

Its first slices are sent while later portions are on their way to the host, and the start of its
sum is uploaded while later slices are on the link. Portions are private to this process: they
change neither the slices nor any bit.

- All copies to the host are launched at once, with an event after each. The I/O thread polls these,
  and sends the slices that they cover. The sum of a slice therefore never meets its download.
- The completion thread uploads the sum straight to its target, which takes no further device
  memory. A portion overwrites only bytes that have reached the host, since their sum has arrived.
- A round that fails leaves a part of its sum in the target, as it does on a CPU. A caller that must
  avoid that has the sum uploaded when it is complete, like that of a small tensor.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, cast

import torch

from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.host_buffers import DeviceDestination
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.pieces import Piece
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.wire_bytes import WIRE, reals

PORTION_BYTES: Final = 16 << 20
"""The size of a portion on the wire. A bus of 6 to 25 GB/s copies it in 0.7 to 2.8 ms. That is
long beside the launch of a copy, and the I/O thread looks at the device only once per millisecond,
so smaller portions would gain little."""


def is_large(nbytes: int) -> bool:
    """Return whether a tensor with so many bytes on the wire is copied in portions."""
    return nbytes >= 2 * PORTION_BYTES


class _Mark(NamedTuple):
    """An event after which the first ``nbytes`` of a tensor are on the host."""

    nbytes: int
    event: Ready


class PortionedDownload:
    """Starts to copy a tensor to the host in portions; implements ``PartlyReady``.

    Args:
        source: The device tensor, with any strides. It is cast to the dtype of ``host``.
        host: Contiguous pinned memory of the same shape.
        after: Events that the copies wait for.
    """

    def __init__(
        self, lanes: Lanes, source: torch.Tensor, host: torch.Tensor, after: Sequence[Ready]
    ) -> None:
        self._marks: list[_Mark] = []  # never shortened: freeing an event would release the GIL
        self._reached = 0  # the number of marks whose events have completed
        self._end = lanes.run_outbound(lambda: self._launch(lanes, source, host), [source], after)
        self.stream = self._end.stream

    def _launch(self, lanes: Lanes, source: torch.Tensor, host: torch.Tensor) -> None:
        dense = source.resolve_conj().resolve_neg().to(host.dtype).contiguous()
        flat = dense.view(-1)
        out = host.view(-1)
        size = host.element_size()
        step = max(PORTION_BYTES // size, 1)
        for start in range(0, flat.numel(), step):
            if start:
                self._marks.append(_Mark(start * size, lanes.record_event()))
            lanes.copy(out[start : start + step], flat[start : start + step])

    def count_ready(self) -> int:
        """Return how many of the first bytes have arrived. The last portion is left to ``done``."""
        marks = self._marks
        while self._reached < len(marks) and marks[self._reached].event.done():
            self._reached += 1
        return marks[self._reached - 1].nbytes if self._reached else 0

    def done(self) -> bool:
        """Return whether the whole tensor is on the host."""
        return self._end.done()

    def wait(self) -> None:
        """Block until the whole tensor is on the host."""
        self._end.wait()


def can_upload_early(target: object) -> bool:
    """Return whether a target exists, and its bytes have the order and meaning of the sum's."""
    if not isinstance(target, torch.Tensor):
        return False
    return target.is_contiguous() and not (target.is_conj() or target.is_neg())


class PortionedDestination(DeviceDestination):
    """A DeviceDestination that can upload the start of a sum before the rest has arrived.

    Its target must pass ``can_upload_early``.
    """

    _uploaded = 0  # elements

    def upload_start(self, nbytes: int) -> None:
        """Start to upload the first ``nbytes`` of ``dense``, apart from those of earlier calls."""
        target = cast(torch.Tensor, self._target).data
        stop = nbytes // target.element_size()
        self._lanes.run_inbound(partial(self._copy_portion, target, stop), [target], self._after)

    def forget_uploads(self) -> None:
        """Make the next upload begin at the first byte again."""
        self._uploaded = 0

    def _copy_portion(self, target: torch.Tensor, stop: int) -> None:
        portion = slice(self._uploaded, stop)
        self._lanes.copy(target.view(-1)[portion], self.dense.view(-1)[portion])
        self._uploaded = stop

    def _copy_sum(self, target: torch.Tensor, dense: torch.Tensor) -> None:
        self._copy_portion(target, dense.numel())


class _Arrival(NamedTuple):
    """The first ``stop`` bytes of a sum's payload are there, once ``pieces`` are converted."""

    stop: int
    pieces: list[Piece]


class PortionedSink(TensorSink):
    """Writes a sum to pinned memory, and has it uploaded whenever a further portion is complete.

    Slices arrive in nearly ascending order, so only the gapless start of the sum is tracked.
    """

    def __init__(self, destination: PortionedDestination, wire: str, average: bool) -> None:
        super().__init__(destination, wire, average)
        self._portions = destination
        flat = reals(destination.dense)
        self._itemsize = flat.element_size()
        self._payload_bytes = flat.numel() * WIRE[wire].itemsize
        # These four belong to the thread that calls ``write``. They count bytes of the payload.
        self._gapless = 0
        self._beyond_gap: dict[int, int] = {}  # the ends of the other slices, by their starts
        self._announced = 0  # the ``stop`` of the latest arrival
        self._is_rewritten = False
        self._arrivals: deque[_Arrival] = deque()

    def write(
        self, offset: int, payload: memoryview, members: int, exponent: int
    ) -> Callable[[], None] | None:
        """Write a slice of the sum. If it completes a portion, return the call that uploads it."""
        super().write(offset, payload, members, exponent)
        if offset < self._announced:
            self._is_rewritten = True
        self._beyond_gap[offset] = offset + len(payload)
        while self._gapless in self._beyond_gap:
            self._gapless = self._beyond_gap.pop(self._gapless)
        if self._gapless - self._announced < PORTION_BYTES or self._gapless == self._payload_bytes:
            return None
        self._announced = self._gapless
        self._arrivals.append(_Arrival(self._gapless, self._take_pieces()))
        return self._upload_portion

    def _upload_portion(self) -> None:
        """Upload the oldest arrival. The bytes of a newer one may not have been written yet."""
        stop, pieces = self._arrivals.popleft()
        self._write_pieces(pieces)
        self._portions.upload_start(stop // WIRE[self._wire].itemsize * self._itemsize)

    def _write_rest(self) -> None:
        while self._arrivals:  # the caller of ``write`` need not make the calls that it returns
            self._write_pieces(self._arrivals.popleft().pieces)
        super()._write_rest()
        if self._is_rewritten:
            self._portions.forget_uploads()
