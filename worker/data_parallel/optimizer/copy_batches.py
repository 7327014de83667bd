"""Batches the copies of small device gradients that are submitted as separate operations.

These are the gradients that packed_gradients.py does not take: all before the plan has packed them,
those of optimizers that share parameters, and those of units with several dtypes or devices.

A batch has no fixed members. It takes gradients as they become ready, and is pushed when the next
one does not fit, or at the end of the backward pass. Autograd computes a gradient on the stream of
its parameter's forward pass, so a batch waits for all of these streams.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch

from gradsum.worker.compat.autograd import call_after_backward, get_backward_id
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.packed import TensorPush, stage_batch
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.staging import PushSource


class SmallGradient(NamedTuple):
    """A gradient waiting to be sent, with its parameter's index and its sum's sequence number."""

    number: int
    version: int
    part: TensorPush
    own: OwnGradient


type Submit = Callable[[int, int, PushSource, TensorSink, OwnGradient], None]
"""Called for each gradient when its batch is pushed."""


class Batch:
    """The gradients that wait for a device's next copy, and the events at which they are valid."""

    def __init__(self, lanes: Lanes) -> None:
        self.lanes = lanes
        self.gradients: list[SmallGradient] = []
        self.computed: list[Ready] = []
        self.nbytes = 0


class CopyBatches:
    """Copies an optimizer's small device gradients to the host, and their sums back, in batches."""

    def __init__(self, average: bool) -> None:
        self._average = average
        self._open: dict[torch.device, Batch] = {}
        self._task = -1
        self._version = 0
        self._pushed: defaultdict[torch.device, int] = defaultdict(int)  # batches in that window
        # The nth batch of every window reuses the same pinned memory.
        self._stagings: defaultdict[tuple[torch.device, int], Staging] = defaultdict(Staging)

    def add_gradient(self, small: SmallGradient, limit: int, submit: Submit) -> bool:
        """Add a device gradient to a batch of at most ``limit`` bytes.

        Return False if it must be pushed separately. If this raises, it has not been added.
        """
        tensor, spec, _ = small.part
        device = tensor.device
        if not 0 < spec.nbytes < limit or tensor.is_complex():
            return False
        lanes = devices.lanes_of(device)
        if lanes is None:
            return False
        if device in self._open and self._open[device].nbytes + spec.nbytes > limit:
            self._push_batch(device, submit)
        computed = lanes.record_event()
        batch = self._open.setdefault(device, Batch(lanes))
        batch.gradients.append(small)
        batch.computed.append(computed)
        batch.nbytes += spec.nbytes
        if (task := get_backward_id()) not in (-1, self._task):
            self._task = task
            call_after_backward(partial(self.flush, submit))
        return True

    def flush(self, submit: Submit) -> None:
        """Push all waiting gradients."""
        for device in list(self._open):
            self._push_batch(device, submit)

    def cancel_pending(self) -> list[int]:
        """Drop the gradients that have not been pushed yet, and return their parameter indices."""
        batches, self._open = self._open, {}
        return [small.number for batch in batches.values() for small in batch.gradients]

    def _push_batch(self, device: torch.device, submit: Submit) -> None:
        batch = self._open[device]
        if self._version != (version := batch.gradients[0].version):
            self._version = version
            self._pushed.clear()
        staging = self._stagings[device, self._pushed[device]]
        parts = [small.part for small in batch.gradients]
        rounds = stage_batch(batch.lanes, parts, self._average, staging, batch.computed)
        del self._open[device]  # only now: packing may run out of device memory
        self._pushed[device] += 1
        for small, (sink, source) in zip(batch.gradients, rounds, strict=True):
            submit(small.number, small.version, source, sink, small.own)
