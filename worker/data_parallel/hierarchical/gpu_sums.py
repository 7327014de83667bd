"""Sums in two levels on GPUs, in place: NCCL within each machine, the service between machines.

Each rank sends its shard of the machine's sum, so one copy of a tensor crosses the bus each way.

- Only the program's threads launch NCCL calls, and their order follows from that of its own calls:
  ``sum_in_place`` launches a reduce-scatter and returns, and ``collect`` launches the all-gathers.
- The stream that computes gradients waits for neither.
- The last rank's shard includes the elements that aligned, equal shards leave over.
- A 16-bit mean is divided by a power of two first, so that it cannot overflow.
- With ``local=group``, 16-bit values are added in float32, a piece at a time, and rounded like
  those of two_level_sums.py.
- If a machine lacks ranks (attendance.py), its others skip both levels. They add their tensors to
  the result of the remaining machines in a second sum.
- A node that joins such a job without NCCL sends the same shards, but sums them with Gloo on the
  host. Its tensors may be on any device.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import torch

from gradsum.errors import GradsumError, StallTimeout
from gradsum.proto.dtypes import HALVES
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.calls.chunked_sums import ChunkedSums
from gradsum.worker.calls.chunks import flatten
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.one_hop import OneHop
from gradsum.worker.compat.autograd import will_accumulate
from gradsum.worker.data_parallel.hierarchical.attendance import Attendance, Gaps
from gradsum.worker.data_parallel.hierarchical.communicators import lease_communicator
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.hierarchical.two_level_sums import (
    ShardSink,
    SumInFlight,
    convert_error,
)
from gradsum.worker.data_parallel.hierarchical.unseen_groups import UnseenGroups
from gradsum.worker.data_parallel.slow_paths import explain_blocking
from gradsum.worker.interfaces import Handle, Session
from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.wire_bytes import SUMMABLE

if TYPE_CHECKING:
    from torch.nn.parallel import DistributedDataParallel

    from gradsum.worker.compat.c10d import Store
    from gradsum.worker.data_parallel.hierarchical.collectives import Collectives


class Order(IntEnum):
    """How the start of a series' sums is ordered against the other collectives of a pass."""

    FIXED = 0
    FIXED_IF_ALONE = 1  # it may vary by rank, but any other collective would be noticed
    VARYING = 2


class _GpuSum(SumInFlight):
    """A pending sum of ``GpuSums``."""

    def __init__(
        self,
        session: Session,
        spec: TensorSpec,
        flat: torch.Tensor,
        length: int,
        average: bool,
        priority: int,
    ) -> None:
        super().__init__(session, spec.name, flat, length, None, average, priority, 0)
        self.spec = spec
        self.start: Ready | None = None  # on a device, the last event before the shard is read
        self.sent: Handle | None = None
        self.divisor = 1.0  # of the shard, once it has arrived
        self.is_launched = False
        self.is_widened = False

    def is_reduced(self) -> bool:
        return self.is_launched if self.start is None else self.start.done()


class GpuSums:
    """A series of sums that the GPUs of each machine add first.

    Args:
        store: For NCCL's rendezvous. None is torch's default store.
        route: The route of this rank's shards.
        attendance: Counts the ranks of each pass, under ``local=auto``. None for ``local=group``.
        uses_gloo: Whether this machine's ranks sum on the host instead of with NCCL.
        one_hop: Takes the shards that it accepts, in place of the servers.

    Attributes:
        timeout: Replaces ``stall_timeout``.
        order: If it may vary beside another collective, ``collect`` launches all of NCCL's calls.
        widens: Whether the next 16-bit sums are added in float32, as with ``local=group``.
        has_collected: Whether a pass has ended, and so has shown the other collectives in it.
        is_spread: Whether there are several machines. Otherwise no gradient reaches a server.
    """

    def __init__(
        self,
        client: Client,
        ranks: MachineRanks,
        device: torch.device,
        store: Store | None,
        route: str,
        attendance: Attendance | None,
        *,
        uses_gloo: bool = False,
        one_hop: OneHop | None = None,
    ) -> None:
        self.timeout: float | None = None
        self.order = Order.FIXED
        self.widens = False
        self.has_collected = False
        self.is_spread = len(ranks.rows) > 1
        self._whole = ChunkedSums(client)
        self._client = client
        self._ranks = ranks
        self._device = device
        self._lanes = lanes_of(device)
        self._uses_gloo = uses_gloo
        self._store = store
        self._machine: Collectives | None = None
        self._shards = ChunkedSums(client, route, one_hop)
        self._attendance = attendance
        self._is_whole = True  # whether all ranks of this machine take part in this pass
        self._expected: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        self._unseen = UnseenGroups()
        self._begun: list[_GpuSum] = []
        self._failure: GradsumError | None = None

    @cached_property
    def _stream(self) -> Any:
        """The stream that waits for NCCL. On a lane its calls would delay the copies."""
        return accelerators.get_module(self._device.type).Stream(self._device)

    @contextmanager
    def _follow(self, pending: _GpuSum) -> Iterator[None]:
        """Run on that stream, behind the last event of a sum, if the device has streams."""
        if self._lanes is None or pending.start is None:
            yield
            return
        with accelerators.use_stream(self._stream):
            self._lanes.wait_event(pending.start, pending.flat)
            yield

    def _record_event(self) -> Ready | None:
        return None if self._lanes is None else self._lanes.record_event()

    @property
    def _limit(self) -> float:
        return self.timeout or self._client.session.settings.stall_timeout

    def connect(self) -> Collectives:
        """Connect this machine's ranks, unless they are. All of them must be present."""
        if self._machine is None:
            device = torch.device("cpu") if self._uses_gloo else self._device
            where = self._ranks, device, self._store
            self._machine = lease_communicator(self._client, *where, self)
        return self._machine

    def supports(self, tensor: torch.Tensor) -> bool:
        here = tensor.device == self._device and tensor.numel() > 0
        return here and tensor.is_floating_point() and tensor.dtype in SUMMABLE

    def list_specs(self, spec: TensorSpec) -> list[TensorSpec]:
        shard = self._describe_shard(spec)
        return [] if shard is None else self._shards.list_specs(shard)

    def _find_shard(self, length: int) -> slice:
        here = self._ranks.here
        index, step = here.index(self._ranks.rank), self._ranks.measure_shard(length)
        return slice(index * step, length if index == len(here) - 1 else (index + 1) * step)

    def _describe_shard(self, spec: TensorSpec) -> TensorSpec | None:
        """Return the spec of this rank's shard, or None if it is not sent."""
        ranks, shard = self._ranks, self._find_shard(spec.elements)
        if shard.start == shard.stop or not self.is_spread:
            return None
        name = f"{spec.name}/{ranks.here.index(ranks.rank)}"
        shape = (shard.stop - shard.start,)
        return spec._replace(name=name, shape=shape, policy=Policy(ranks=ranks.column))

    # -- the first half: reduce-scatter and push -----------------------------------------------

    def expect_pass(self, model: DistributedDataParallel) -> None:
        """Record a forward pass, so that a first other collective can postpone its sums."""
        if self.order is Order.FIXED_IF_ALONE and model.require_backward_grad_sync:
            self._expected.add(model)
            backward_calls.expected.add(self)
            self._unseen.begin_forward(model.process_group)

    def postpone_pass(self) -> None:
        """Release the ranks of this machine that wait for this one to start its first sum."""
        if self._attendance is None or not self.has_collected or self._begun:
            return
        # In a pass of another model, the other ranks might never answer.
        parameters = (p for model in self._expected for p in model.parameters() if p.requires_grad)
        if any(map(will_accumulate, parameters)):
            with suppress(GradsumError):  # its session may have ended since the forward pass
                self._attendance.postpone_pass()

    def sum_in_place(
        self, tensor: torch.Tensor, spec: TensorSpec, *, average: bool, priority: int
    ) -> Sum:
        session = self._client.session
        session.check()
        if self._failure is not None:
            raise self._failure.renew()
        if self._lanes is not None:
            self._lanes.require_no_capture(spec.name)
        pending = _GpuSum(session, spec, flatten(tensor), spec.elements, average, priority)
        pending.timeout = self.timeout
        if pending.flat.data_ptr() != tensor.data_ptr():
            pending.target = tensor
        pending.start = self._record_event()
        pending.is_widened = self.widens or self._attendance is None
        self._begun.append(pending)
        try:
            if self._decide_launch():
                self._launch(pending)
        except Exception as error:
            failure = self._fail(pending, error, self._begun)
            if failure is error:
                raise
            raise failure from error
        return Sum(tensor, pending, pending)

    def _decide_launch(self) -> bool:
        """Return whether the newest sum launches NCCL's calls at once. The first one may block."""
        is_first = len(self._begun) == 1
        if self.order is Order.FIXED:
            return self._begin_pass() if is_first else self._begun[-2].is_launched
        if self.order is Order.VARYING or self._uses_gloo:  # Gloo would block beside unseen calls
            return False
        self._unseen.check_bucket(is_first=is_first)
        if not self.has_collected:  # the first pass shows whether it is alone
            return False
        if not is_first and not self._begun[-2].is_launched:
            return False
        if self._attendance is None:  # the ranks have no way to agree
            return not (backward_calls.were_made or self._unseen.exist)
        has_other_calls = backward_calls.were_made or self._unseen.are_used
        if not is_first:
            return self._attendance.confirm_bucket(self._limit, objects=has_other_calls)
        if has_other_calls:
            self._attendance.postpone_pass()  # for the ranks that are not in those groups
            return False
        return self._begin_pass(may_give_up=self._unseen.exist)

    def _begin_pass(self, *, may_give_up: bool = False) -> bool:
        """Wait for this machine's ranks, and return False if one of them has postponed the pass."""
        if self._attendance is None:
            return True
        is_whole = self._attendance.begin_pass(self._limit, may_give_up=may_give_up)
        self._is_whole = bool(is_whole)
        return is_whole is not None

    def _launch(self, pending: _GpuSum) -> None:
        pending.is_launched = True
        if self._is_whole:
            self._reduce_and_push(pending)
        elif shard := self._describe_shard(pending.spec):
            pending.sent = self._shards.skip_sum(shard, pending.priority)

    def _reduce_and_push(self, pending: _GpuSum) -> None:
        machine = self.connect()
        machine.set_timeout(self._limit)
        flat, size, shard = pending.flat, machine.size, self._describe_shard(pending.spec)
        is_group, is_half = self._attendance is None, pending.spec.wire in HALVES
        exponent = (size - 1).bit_length() if is_half and (is_group or pending.average) else 0
        pending.divisor = (size if pending.average else 1) / 2.0**exponent
        with self._follow(pending):
            with torch.inference_mode():
                if pending.is_widened and is_half:
                    self._reduce_widened(machine, pending, exponent)
                else:
                    machine.reduce_in_place(flat.mul_(2.0**-exponent) if exponent else flat)
            pending.start = self._record_event()
            if shard is None:
                return
            through = None
            if is_group and pending.average:
                through = partial(ShardSink, ranks=size, exponent=exponent)
                pending.divisor = 1.0
            pending.shard = self._shards.sum_in_place(
                flat[self._find_shard(flat.numel())],
                shard,
                average=pending.average,
                priority=pending.priority,
                through=through,
            )
        pending.sent = pending.shard.handle

    def _reduce_widened(self, machine: Collectives, pending: _GpuSum, exponent: int) -> None:
        """Reduce-scatter 16-bit values in float32, without a copy of the whole tensor."""
        flat, size, own = pending.flat, machine.size, machine.local_rank
        even = self._ranks.measure_shard(flat.numel()) * size
        columns = self._ranks.measure_shard(self._shards.chunk_bytes // 4) or even
        pieces = [*flat[:even].view(size, -1).split(columns, dim=1)] if even else []
        if even < flat.numel():
            pieces.append(flat[even:].view(1, -1))  # the last rank's
        is_alone = not self.is_spread
        for piece in pieces:
            wide = piece.to(torch.float32, memory_format=torch.contiguous_format)
            machine.reduce_in_place(wide.mul_(2.0**-exponent).view(-1))
            row = min(own, len(piece) - 1)
            piece[row].copy_(_divide(wide[row], pending.divisor if is_alone else 1.0))
            del wide
        if is_alone:
            pending.divisor = 1.0

    # -- the second half: wait and all-gather --------------------------------------------------

    def collect(self) -> None:
        """Wait for the shards of all started sums, and launch their all-gathers in order."""
        begun, self._begun = self._begun, []
        if self._failure is not None:
            self._end_sums(self._failure, begun)
            return
        if not begun:
            return
        if self.has_collected and not begun[0].is_launched:
            reason = "with find_unused_parameters or static_graph they follow its other collectives"
            explain_blocking(self._client, reason)
        pending, self.has_collected = begun[0], True
        if len(self._expected) == 1:  # of several models, another may still have its pass to come
            self._expected.clear()
        if self.order is Order.FIXED_IF_ALONE:
            self._unseen.check_pass()
        try:
            has_begun = pending.is_launched
            while not has_begun:  # each rank postpones once at most
                has_begun = self._begin_pass()
            for pending in begun:
                if not pending.is_launched:
                    self._launch(pending)
            gaps = None if self._attendance is None else self._attendance.end_pass(self._limit)
            results = []
            for pending in begun:
                self._wait_for_shard(pending)
                devices: list[Any] = [] if self._lanes is None else [self._device]
                result: torch.futures.Future[Any] = torch.futures.Future(devices=devices)
                with self._follow(pending):
                    self._finish_shard(pending)
                    if gaps is not None:
                        self._fill_gaps(pending, gaps)
                    elif self._machine is not None:
                        self._machine.gather_in_place(pending.flat)
                    result.set_result(pending.flat)
                results.append(result)
            # Callbacks make the inbound lane wait for an all-gather, which NCCL runs after the last
            # reduce-scatter. Any earlier, that would stop the uploads of the other shards.
            for pending, result in zip(begun, results, strict=True):
                pending.end(result)
        except Exception as error:
            self._fail(pending, error, begun)

    def _wait_for_shard(self, pending: _GpuSum) -> None:
        if pending.sent is None:
            if self._attendance is None:
                pending.wait_for_reduction()
            return
        try:
            pending.sent.wait(self._limit)
        except StallTimeout:
            if self._is_whole and not pending.is_reduced():
                raise pending.timeout_error(self._limit) from None
            raise

    def _finish_shard(self, pending: _GpuSum) -> None:
        if pending.shard is not None:
            pending.shard.finish()
        with torch.inference_mode():
            _divide(pending.flat[self._find_shard(pending.flat.numel())], pending.divisor)

    def _fill_gaps(self, pending: _GpuSum, gaps: Gaps) -> None:
        """Add the tensors of the machines that lack ranks to the sum of the others."""
        flat, shard = pending.flat, self._find_shard(pending.flat.numel())
        with torch.inference_mode():
            if not self._is_whole:
                _divide(flat, gaps.members if pending.average else 1.0)
            elif gaps.is_first:
                flat[: shard.start].zero_()
                flat[shard.stop :].zero_()
            else:
                flat.zero_()
        total = self._whole.sum_in_place(
            flat, pending.spec, average=False, priority=pending.priority
        )
        total.handle.wait(self._limit)
        total.finish()

    def _fail(self, failed: _GpuSum, error: Exception, begun: list[_GpuSum]) -> GradsumError:
        """Fail the pending sums, and abort NCCL, whose calls no longer match those of the peers."""
        if not isinstance(error, GradsumError):
            error = convert_error(self._client.session, self._ranks, failed.name, error)
        self._end_sums(error, begun)
        return error

    def abort(self, error: GradsumError) -> None:
        """Fail the pending and later sums, whose shards the session has abandoned. Any thread."""
        self._end_sums(error, list(self._begun))
        self._shards.abort(error)
        self._whole.abort(error)

    def _end_sums(self, error: GradsumError, begun: list[_GpuSum]) -> None:
        self._failure = self._failure or error
        if self._machine is not None:
            self._machine.start_abort()
        for pending in begun:
            pending.end(error)


def _divide(values: torch.Tensor, divisor: float) -> torch.Tensor:
    if divisor == 1 or not values.numel():
        return values
    return values.div_(torch.full_like(values[:1], divisor))  # by a number, a device rounds twice
