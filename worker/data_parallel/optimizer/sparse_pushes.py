"""Pushes the gradients of sparse embeddings as rows, and all others as usual.

The key of a table stands for the header of its sparse sum (calls/row_sums.py), so each window has
exactly one header from each rank, pushed or ABSENT (V5).
"""

from __future__ import annotations

from collections.abc import Sequence, Sized

import torch

from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry
from gradsum.worker.calls.row_sums import RowSum, RowSums, header_spec, stage_rows
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.optimizer.gradient_pushes import Pushes
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient
from gradsum.worker.data_parallel.optimizer.parameters import Tracked
from gradsum.worker.data_parallel.optimizer.window import WindowEnd


class SparsePushes(Pushes):
    """Sends an optimizer's gradients, keeping those of the parameters marked ``sparse`` sparse."""

    def __init__(
        self,
        client: Client,
        tracked: Sequence[Tracked],
        overlapping: Sized,
        average: bool,
        compression: CompressionState,
    ) -> None:
        super().__init__(client.session, tracked, overlapping, average, compression)
        self._client = client
        self._sums: dict[int, RowSums] = {}

    def grow(self, count: int, group: str) -> None:
        for index, tracked in enumerate(self._tracked):
            if tracked.sparse and index not in self._sums:
                self._sums[index] = RowSums(self._client, tracked.spec.name, tracked.parameter)

    def push(self, index: int, version: int) -> None:
        if index not in self._sums:
            super().push(index, version)
            return
        tracked = self._tracked[index]
        grad = tracked.parameter.grad
        if grad is None or not grad.is_sparse or grad.sparse_dim() != 1:
            grad = tracked.dense_grad()
        self._start(index, version, grad)

    def _declare_absent(self, end: WindowEnd, *, wanted: bool) -> None:
        dense = [index for index in end.absent if index not in self._sums]
        super()._declare_absent(end._replace(absent=dense), wanted=wanted)
        for index in end.absent:
            if index in self._sums:
                self._start(index, end.version, None)

    def _start(self, index: int, version: int, grad: torch.Tensor | None) -> None:
        tracked, urgency = self._tracked[index], self._priorities.get(index, index)
        rows = None if grad is None else stage_rows(grad, tracked.spec.name, self._session.rank)
        own = None if grad is None else OwnGradient(grad)
        if own is not None and self._is_exposed:
            if own.grad.is_cpu:  # other threads read its memory through numpy
                own.watch_copy()
            else:
                own.watch(is_fresh=tracked.is_fresh or own.grad.is_sparse)
        header = Entry(tracked.key, header_spec(tracked.spec.name), version - 1)
        started = self._sums[index].start(header, rows, average=self._average, priority=urgency)
        self._open_rounds.append(SparseRound(tracked, started, own, urgency))


class SparseRound:
    """The pending reduction of a table's gradient; implements GradientRound."""

    def __init__(
        self, tracked: Tracked, started: RowSum, own: OwnGradient | None, urgency: int
    ) -> None:
        self.tracked = tracked
        self.grad = None if own is None else own.grad
        self.urgency = urgency
        self._sum = started
        self._own = own

    @property
    def done(self) -> bool:
        return self._sum.future.done()

    def wait(self) -> bool:
        is_present = self._sum.wait()
        if self._own is not None:
            self._own.end_watch()
        return is_present

    def finish(self) -> None:
        parameter = self.tracked.parameter
        if self._own is not None:
            self._own.require_same(parameter.grad, self.tracked.spec.name)
        parameter.grad = self.mean()

    def mean(self) -> torch.Tensor:
        if self._own is not None:
            self._own.require_same(self.grad, self.tracked.spec.name)
        return self._sum.result(self.tracked.parameter.device)

    def discard(self) -> None:
        self.wait()  # also without a gradient: a fence must not fall between two stages
