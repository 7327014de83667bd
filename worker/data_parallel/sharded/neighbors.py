"""The part of a call that NCCL or Gloo runs among the ranks of one machine.

The calling thread launches it on its current stream, so NCCL keeps the program's order. The ranks
meet before each launch. A rank that is late or makes another call is therefore named, and no kernel
waits for the network.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gradsum.worker.compat.c10d import get_all_gather, get_reduce_scatter
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.windows import Window, copy_rows


class Neighbors:
    """Gathers and reduces the windows of the call that ``channel`` has begun."""

    def __init__(self, job: ShardedJob, machines: MachineRanks, channel: Channel) -> None:
        self._backends = job.backends
        self._channel = channel
        self._here = machines.here
        self._gpus = tuple(map(str, machines.here))
        self._position = machines.here.index(machines.rank)
        self._size = len(machines.here) * len(machines.rows)

    def gather_window(self, window: Window) -> None:
        """Fill a window's rows with the ``local_column`` of each rank of this machine."""
        if window.scratch is None:
            return
        self._channel.meet_neighbors()
        self._run(_start_gather, window.scratch.padded.view(torch.uint8))
        copy_rows(window.rows, window.scratch.rows)

    def reduce_window(self, window: Window, op: str, factor: float) -> tuple[float, float]:
        """Sum a window into its ``local_column``. Return the factor and the divisor that remain."""
        if window.scratch is None:
            return (1.0, float(self._size)) if op == "AVG" else (factor, 1)
        padded, rows, _ = window.scratch
        copy_rows(rows, window.rows)
        first = self._channel.meet_neighbors(factor)
        before, after, divisor = self._split_scale(op, padded.dtype, factor, first)
        padded[:, rows.shape[-1] :].zero_()  # for TORCH_NCCL_NAN_CHECK
        if before != 1:
            padded.mul_(before)
        self._run(_start_reduction, padded)
        return after, divisor

    def _split_scale(
        self, op: str, dtype: torch.dtype, factor: float, first: float
    ) -> tuple[float, float, float]:
        """Return the factors before and after a machine's sum, and the divisor of the total.

        The first keeps that sum from overflowing. It is a power of two, which fills no low bits,
        unless this rank's ``factor`` differs from that of the machine's ``first`` rank.
        """
        if op == "AVG":
            power = 1 << (len(self._here) - 1).bit_length() if dtype.is_floating_point else 1
            return 1 / power, 1.0, self._size / power
        after = 2 * math.frexp(first)[0] or 1.0
        return factor / after, after, 1

    def _run(self, start: Callable[[Any, Tensor, Tensor], Any], padded: Tensor) -> None:
        """Run a collective in place among this machine's ranks, which have just met."""
        whole = padded.view(-1)
        length = len(whole) // len(self._here)
        own = whole.narrow(0, self._position * length, length)
        self._backends.run(
            self._here,
            () if padded.is_cpu else self._gpus,
            padded.device,
            self._channel.what,
            lambda backend: start(backend, whole, own),
            self._channel.name,
        )


def _start_gather(backend: Any, whole: Tensor, own: Tensor) -> Any:
    return get_all_gather(backend)(whole, own)


def _start_reduction(backend: Any, whole: Tensor, own: Tensor) -> Any:
    if whole.is_cpu:  # Gloo's reduce-scatter is only an all-reduce plus copies
        return backend.allreduce([whole])
    return get_reduce_scatter(backend)(own, whole)
