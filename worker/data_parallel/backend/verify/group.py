"""Chooses the calls of one process group that are sampled, and follows them to their results.

Ranks need not agree on steps. The first one that reaches a call decides whether it is sampled, and
the others read that from torch's store.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from torch import Tensor

from gradsum.errors import GradsumError, MismatchError, StallTimeout, StrictError
from gradsum.ranges import format_ranges
from gradsum.worker.compat.c10d import Store
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.same_choices import agree_on
from gradsum.worker.data_parallel.backend.verify.job import Verification
from gradsum.worker.data_parallel.backend.verify.samples import (
    GatherSamples,
    Reduction,
    Samples,
    StartSum,
    Subject,
    SumSamples,
)
from gradsum.worker.data_parallel.backend.verify.values import Rounding, add_edges, choose_positions
from gradsum.worker.data_parallel.backend.work import PythonWork
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum
from gradsum.worker.data_parallel.sharded.calls import Call
from gradsum.worker.exchange.places import identify_place
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.wire_bytes import dtype_name

_USUAL_MACHINE: Final = 16
"""The most ranks that another machine is assumed to have, unless this one has more."""


class SampledCall:
    """The samples of a call's tensors, each with the outputs that will hold its result."""

    def __init__(self) -> None:
        self._samples: list[Samples] = []
        self._outputs: list[Sequence[Tensor]] = []

    def __bool__(self) -> bool:
        return bool(self._samples)

    def add_samples(self, samples: Samples, outputs: Sequence[Tensor]) -> None:
        """Record the samples of a further tensor."""
        self._samples.append(samples)
        self._outputs.append(outputs)

    def follow_work(self, work: Any = None) -> None:
        """Have the results sampled when the caller gets them. Without a Work, that is now."""
        if isinstance(work, PythonWork) and work.call_when_received(self.sample_results):
            return
        if work is not None:
            work.wait()
        self.sample_results()
        # The call has blocked, so its caller may overwrite the result on any stream, without
        # waiting for an event. The samples must have been read by then.
        for samples in self._samples:
            samples.wait_for_result()

    def follow_late_sum(self, late: LateSum) -> None:
        """Take the result of FSDP2's call from the gradients, instead of from its output."""
        (samples,) = self._samples
        self._outputs = []
        if isinstance(samples, SumSamples):
            samples.follow_late_sum(late)

    def sample_results(self) -> None:
        """Sample the outputs on the current stream."""
        outputs = self._outputs
        self._outputs = []
        for samples, tensors in zip(self._samples, outputs, strict=False):
            if not is_capturing(tensors[0].device):
                samples.sample_result(tensors)


class _Series:
    """Decides which of the calls that one backend would run are sampled, equally on all ranks."""

    def __init__(self, session: Session, store: Store, name: str) -> None:
        self.name = name
        self.is_stopped = False
        self._session = session
        self._store = weakref.proxy(store)
        self._count = 0
        self._lock = threading.RLock()

    def propose_stop(self) -> None:
        with self._lock, suppress(RuntimeError, ReferenceError):  # its group may have ended
            if not self.is_stopped:
                self._agree("")

    def count_call(self, call: str, *, wants_samples: bool) -> int:
        """Return the number of a call, from 1 on, or 0 if it is not sampled."""
        with self._lock:
            if self.is_stopped:
                return 0
            rank, theirs = self._agree(call if wants_samples else "")
            if not theirs:
                return 0
            if theirs == call:
                self._count += 1
                return self._count
        error = MismatchError(
            f"--verify: rank {rank} has called {theirs}, but rank {self._session.rank} {call}",
            peer=f"rank {rank}",
            hint="make the same calls in the same order on all ranks, as Gloo and NCCL require",
        )
        self._session.fail(error.renew())
        raise error

    def _agree(self, call: str) -> tuple[int, str]:
        """Return the first rank to reach the next call, and its call, or "" if it has stopped."""
        key = f"{self.name}/{self._count}"
        rank, first = agree_on(self._store, key, (self._session.rank, call))
        self.is_stopped = not first
        return rank, first


class GroupSampler:
    """Samples the calls of a process group of the job's ``ranks``. All of them must create it.

    Args:
        name: The same on all ranks of the group.
        is_default: Whether it is torch's default group.
        is_sealed: Whether its samples take the general path, and so are encrypted.
    """

    def __init__(
        self,
        verification: Verification,
        session: Session,
        store: Store,
        ranks: Sequence[int],
        name: str,
        *,
        has_nccl: bool,
        is_default: bool,
        is_sealed: bool,
    ) -> None:
        self._verification = verification
        self._ends_check = verification.add_group(store, ranks, is_default=is_default)
        self._ranks = ranks
        self._is_sealed = is_sealed
        self._row = ranks.index(session.rank)
        self._additions = min(len(ranks), max(session.local_size, _USUAL_MACHINE)) - 1
        keys = [f"{verification.name}/{name}/place/{rank}" for rank in ranks]
        store.set(keys[self._row], identify_place().hex())
        machines = Counter(store.multi_get(keys))
        self._spans_machines = len(machines) > 1
        self._neighbors = max(machines.values())
        self._series: dict[str, _Series] = {}
        for backend in ("Gloo", "NCCL") if has_nccl else ("Gloo",):
            series = _Series(session, store, f"{verification.name}/{name}/{backend}")
            self._series[backend] = series
            verification.add_series(series)

    @raises_runtime_errors
    def sample_sums(
        self, tensors: list[Tensor], average: bool, start_sum: StartSum, *, divides_last: bool
    ) -> SampledCall:
        """Sample the inputs of an all-reduce, unless the check is over.

        If it ``divides_last``, its inputs have been divided by the next power of two, and its
        result must be their mean over the ranks.
        """
        self._verification.advance()
        op = "AVG" if average else "SUM"
        sampled = SampledCall()
        for tensor in tensors:
            text = f"all_reduce of {tensor.numel()} x {dtype_name(tensor.dtype)} with {op}"
            if subject := self._choose_subject(text, "all-reduce", tensor, 1):
                reduction = self._describe_reduction(tensor, op, 1, 1.0)
                if divides_last:
                    size = len(self._ranks)
                    reduction = reduction._replace(divisor=size / (1 << (size - 1).bit_length()))
                samples = SumSamples(subject, [tensor], reduction, start_sum)
                self._verification.add_samples(samples)
                sampled.add_samples(samples, [tensor])
        return sampled

    @raises_runtime_errors
    def sample_shards(self, call: Call, sampled: SampledCall, start_sum: StartSum) -> None:
        """Add the inputs of an all-gather or reduce-scatter to ``sampled``, likewise."""
        self._verification.advance()
        size = len(self._ranks)
        kind = "reduce-scatter" if call.op else "all-gather"
        choose = partial(self._choose_subject, kind=kind, shards=size)
        for index, (shard, full) in enumerate(call.pairs):
            subject = choose(call.describe_pair(index), shard=shard) if shard.numel() else None
            if subject is None:
                continue
            samples: Samples
            if call.op:
                reduction = self._describe_reduction(shard, call.op, size, call.factor)
                samples = SumSamples(subject, full, reduction, start_sum)
            else:
                samples = GatherSamples(subject, shard, self._ranks, self._row, start_sum)
            self._verification.add_samples(samples)
            sampled.add_samples(samples, [shard] if call.op else full)

    def _choose_subject(self, call: str, kind: str, shard: Tensor, shards: int) -> Subject | None:
        """Count a call, and return where it is sampled, or None if it is not."""
        backend = "NCCL" if shard.is_cuda and "NCCL" in self._series else "Gloo"
        series = self._series[backend]
        number = series.count_call(call, wants_samples=not self._verification.is_over)
        if not number:
            self._verification.stop_sampling()
            return None
        description = (
            f"on rank {self._ranks[self._row]}, the {call} (call {number} of the group of ranks "
            f"{format_ranges(self._ranks)})"
        )
        parts = 2 if shard.is_complex() else 1
        length = shard.numel() * parts
        itemsize = shard.itemsize // parts
        positions = choose_positions(f"{series.name}/{number}", length, shards)
        neighbors = self._neighbors if shards == 1 else 1
        positions = add_edges(positions, length, itemsize, shards, neighbors)
        nbytes = shard.numel() * shard.itemsize * shards
        spans = self._spans_machines
        return Subject(
            description, kind, backend, series.name, nbytes, positions, spans, self._is_sealed
        )

    def _describe_reduction(
        self, result: Tensor, op: str, shards: int, factor: float | Tensor
    ) -> Reduction:
        size = len(self._ranks)
        additions = self._additions
        if op == "PREMUL_SUM":  # the factor and its product are rounded, too
            additions += 2
        rounding = Rounding(frozenset([result.dtype]), size, additions)
        row = self._row if shards > 1 else 0
        return Reduction(shards, row, factor, size if op == "AVG" else 1, rounding)

    def abort(self) -> None:
        """Forget the remaining samples, since the group's backends are being aborted."""
        for series in self._series.values():
            series.is_stopped = True
        self._verification.drop_samples([series.name for series in self._series.values()])

    def close(self) -> None:
        """Compare the remaining samples, before the group's backends end."""
        for series in self._series.values():
            series.is_stopped = True
        try:
            if self._ends_check:
                self._verification.conclude()
            else:
                self._verification.wait_for_samples()
        except StrictError, StallTimeout:
            raise
        except GradsumError, SystemExit:  # the job has ended for another reason
            pass
