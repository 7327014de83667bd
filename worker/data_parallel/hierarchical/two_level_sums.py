"""Sums in two levels: inside each machine by NCCL or Gloo, between machines by the service.

The ranks of a machine sum a tensor, and each of them keeps one shard of the result. The service
sums this shard over the ranks with the same local rank on all machines, so one copy of each byte
leaves a machine. Then the ranks of a machine all-gather the shards. Rules:

- A sum has two halves: ``sum_in_place`` reduces and pushes, and ``collect`` waits and gathers. Each
  half has the same order on all ranks of a machine, whatever arrives first.
- On GPUs, NCCL's calls also need the same order among all others that a program makes there. So
  the program's own threads run both halves, on a stream of their own, and ``collect`` blocks. The
  exception is a series that has claimed the process (exchange/sole_use.py): a thread gathers.
- On CPUs each half has a thread, so a rank that computes does not delay the others.
- On GPUs a plain tensor is summed in place, and sent in chunks through a bounded amount of host
  memory. Its shards are aligned for NCCL, and the last one includes the remainder.
- Any other is summed in a *padded* buffer, whose shards have the same length. Only real elements
  are sent. These shards cannot move, since checkpoints keep a residual of compression for each.
- 16-bit types are summed in float32 and rounded once for the network. They are scaled by a power
  of two, so that sums may exceed their range if means do not.
- The mean is computed once, at the end. Each slice of a shard is divided by the ranks of the
  machines that contributed to it (E3). If one is lost during a sum, shards may differ in that
  number, but all machines gather the same shards.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import torch

from gradsum.errors import GradsumError, PeerLost, StallTimeout
from gradsum.proto.dtypes import HALVES
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.chunked_sums import ChunkedSums, Series
from gradsum.worker.calls.chunks import flatten
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Prepare, Sum
from gradsum.worker.calls.memory_forecast import check_host_memory
from gradsum.worker.calls.one_hop import OneHop
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.calls.reservations import enter_sums, pool_of, register_ahead
from gradsum.worker.data_parallel.hierarchical.communicators import (
    connect_machine,
    lease_communicator,
)
from gradsum.worker.data_parallel.hierarchical.ranks import (
    MachineRanks,
    can_reduce,
    group_by_machine,
    open_store,
)
from gradsum.worker.data_parallel.hierarchical.sum_in_flight import GRACE, ShardSink, SumInFlight
from gradsum.worker.data_parallel.hierarchical.task_queue import TaskQueue
from gradsum.worker.features.components import Component
from gradsum.worker.hang_notes import MACHINE_SUM
from gradsum.worker.interfaces import Handle
from gradsum.worker.polling import poll
from gradsum.worker.protocol.handle import Handle as NetworkHandle
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.sinks import Discard
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of

if TYPE_CHECKING:
    from gradsum.worker.compat.c10d import Store
    from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
    from gradsum.worker.exchange.sole_use import Claim


def sums_by_machine(client: Client, device: torch.device) -> TwoLevelSums | None:
    """Set up hierarchical reduction on ``device``, or return None if it does not apply.

    All ranks must call this. See ``group_by_machine`` for the errors.
    """
    ranks = group_by_machine(client, device)
    if ranks is None:
        return None
    return sums_of(client, ranks, device)


def sums_of(
    client: Client,
    ranks: MachineRanks,
    device: torch.device,
    store: Store | None = None,
    route: str = "",
) -> TwoLevelSums:
    """Set up hierarchical reduction among ``ranks``; those of this machine must call this."""
    sums = TwoLevelSums(client, ranks, device, store, route)
    sums.connect()
    if client.session.elastic:
        client.features.add(sums)
    return sums


def register_sums(
    sums: Series | None, client: Client, tensors: Iterable[tuple[torch.Tensor, TensorSpec]]
) -> None:
    """Register tensors in one request, so that ``begin_sum`` need not ask the coordinator."""
    specs: list[TensorSpec] = []
    for tensor, spec in tensors:
        specs += sums.list_specs(spec) if sums is not None and sums.supports(tensor) else [spec]
    register_ahead(client, specs)


def begin_sum(
    sums: Series | None,
    client: Client,
    tensor: torch.Tensor,
    spec: TensorSpec,
    priority: int = HIGHEST_PRIORITY,
    staging: Staging | None = None,
    *,
    average: bool = True,
    prepare: Prepare | None = None,
) -> Sum:
    """Start an in-place mean or sum of a dense tensor, in the series ``sums`` if that supports it.

    In that case the caller must call ``sums.collect``. Do not access the tensor before ``finish``.
    """
    if sums is not None and sums.supports(tensor):
        return sums.sum_in_place(tensor, spec, average=average, priority=priority, prepare=prepare)
    check_host_memory(client, [spec], tensor.device)
    (entry,) = enter_sums(client, [spec])
    if prepare is not None and entry.coder is not None:
        prepare(entry.coder, 0)
    started = entry.sum(
        client.session, tensor, tensor, average=average, priority=priority, staging=staging
    )
    pool_of(client, spec).track(spec, started.handle)
    return started


def skip_sum(client: Client, spec: TensorSpec, priority: int) -> Handle:
    """Let the other ranks sum a tensor without this one."""
    (entry,) = enter_sums(client, [spec])
    return entry.submit(client.session, None, Discard(), priority)


class TwoLevelSums(Component):
    """Runs the hierarchical reductions of one model, optimizer or process group.

    The ranks of a machine must agree on the order of starting them, and on that of collecting them.

    Args:
        store: For the rendezvous. None is that of ``open_store``.
        route: The route of this rank's shards.
        one_hop: Takes the plain shards that it accepts, in place of the servers.

    Attributes:
        waits: Whether ``collect`` blocks until the sums have arrived, unless ``claim`` holds.
        claim: The result of ``claim_process``.
        timeout: Replaces ``stall_timeout`` for later sums.
        is_spread: Whether there are several machines. Otherwise no gradient reaches a server.
    """

    def __init__(
        self,
        client: Client,
        ranks: MachineRanks,
        device: torch.device,
        store: Store | None = None,
        route: str = "",
        one_hop: OneHop | None = None,
    ) -> None:
        self.ranks = ranks
        self.local_rank = ranks.here.index(ranks.rank)
        self.waits = device.type == "cuda"
        self.claim: Claim | None = None
        self.timeout: float | None = None
        self.is_spread = len(ranks.rows) > 1
        self._client = client
        self._size = len(ranks.here)
        self._device = device
        self._lanes = lanes_of(device)
        self._store = store
        self._machine: Collectives | None = None
        self._machine_device = device  # where the ranks of the machine sum
        self._avoids_copies = device.type == "cuda"
        self._divides_once = True  # otherwise the machines' mean is divided again, on the device
        self._policy = Policy(ranks=ranks.column, route=route or Policy().route)
        self._chunks = ChunkedSums(client, route, one_hop)
        self._pushes = TaskQueue()
        self._gathers = TaskQueue()
        self._begun: list[SumInFlight] = []
        self._open: set[SumInFlight] = set()
        self._follows_priorities = False
        self._postponed: weakref.WeakSet[SumInFlight] = weakref.WeakSet()
        self._failure: GradsumError | None = None

    def connect(self) -> Collectives:
        """Connect this machine's ranks, unless they are. All of them must be present."""
        if self._machine is None:
            where = self._client, self.ranks, self._machine_device, self._store
            with self._watch_neighbors():
                if self._avoids_copies:
                    self._machine = lease_communicator(*where, self)
                else:
                    self._machine = connect_machine(*where)
        return self._machine

    def _watch_neighbors(self) -> AbstractContextManager[None]:
        """Return a context that reports a long wait for the other ranks of this machine."""
        return self._client.session.hangs.watch_block(MACHINE_SUM, self.ranks.here)

    @property
    def postpones(self) -> bool:
        """Whether ``collect`` leaves the all-gathers on GPUs to a thread."""
        return self.claim is not None and self.claim.rival is None

    def claim_process(self) -> None:
        """Let ``collect`` return at once on GPUs, until this process uses another communicator.

        The ranks of a machine need not agree on this, since the order of their calls stays.
        """
        self.claim = self.connect().claim_process(self._wait_for_gathers)
        self._client.features.add(self)

    def agree_on_order(self, own: list[int]) -> list[int]:
        """Return the list of the machine's first rank. All of its ranks call this, once.

        From then on sums are collected by their priorities, which must follow from that list.
        """
        self._follows_priorities = True
        store = open_store(self._client, self.ranks)
        key = f"gradsum {self.ranks.token} order"
        first = self.ranks.here[0]
        if self.ranks.rank == first:
            store.set(key, " ".join(map(str, own)))
            return own
        try:
            with self._watch_neighbors():
                return [int(word) for word in store.get(key).split()]
        except TimeoutError:
            late = StallTimeout(
                f"rank {self.ranks.rank} cannot sum its gradients: rank {first} of its machine "
                "has not reached its first step()",
                peer=f"rank {first}",
                hint="all ranks must make the same steps: see that rank's output",
            )
            raise self.fail(late) from None

    # -- buffers and shards --------------------------------------------------------------------

    def supports(self, tensor: torch.Tensor) -> bool:
        return can_reduce(tensor, self._device)

    def list_specs(self, spec: TensorSpec) -> list[TensorSpec]:
        is_padded = self._needs_padding(spec)
        shard = self._describe_shard(spec, is_padded)
        if shard is None:
            return []
        return [shard] if is_padded else self._chunks.list_specs(shard)

    def _needs_padding(self, spec: TensorSpec) -> bool:
        return not self._avoids_copies or spec.wire != spec.dtype

    def _measure_shard(self, length: int, is_padded: bool) -> int:
        """Return the elements of each equal shard."""
        return -(-length // self._size) if is_padded else self.ranks.measure_shard(length)

    def _find_shard(self, length: int, is_padded: bool) -> slice:
        """Return the real elements of this rank's shard."""
        step = self._measure_shard(length, is_padded)
        start = min(self.local_rank * step, length)
        if self.local_rank == self._size - 1:
            return slice(start, length)
        return slice(start, min(start + step, length))

    def _describe_shard(self, spec: TensorSpec, is_padded: bool) -> TensorSpec | None:
        """Return the spec of this rank's shard, or None if it is not sent."""
        shard = self._find_shard(spec.elements, is_padded)
        if shard.start == shard.stop or not self.is_spread:
            return None
        name = f"{spec.name}/{self.local_rank}"
        dtype = "float32" if is_padded and spec.dtype in HALVES else spec.dtype
        return TensorSpec(name, dtype, spec.wire, (shard.stop - shard.start,), self._policy)

    def allocate_padded(self, length: int, dtype: torch.dtype) -> torch.Tensor:
        """Allocate a flat buffer of ``length`` elements, zero-padded to split into equal shards."""
        wide = torch.float32 if SUMMABLE[dtype].wire in HALVES else dtype
        padded = -(-length // self._size) * self._size
        with torch.inference_mode(False), torch.no_grad():  # other threads write to it
            flat = torch.empty(padded, dtype=wide, device=self._device)
            flat[length:].zero_()
        return flat

    def truncate(self, flat: torch.Tensor, length: int) -> torch.Tensor:
        """Shorten a flat buffer to ``length`` elements, zero-padded to split into equal shards."""
        padded = -(-length // self._size) * self._size
        with torch.no_grad():
            flat[length:padded].zero_()
        return flat[:padded]

    # -- the first half: reduce and push -------------------------------------------------------

    def sum_in_place(
        self,
        tensor: torch.Tensor,
        spec: TensorSpec,
        *,
        average: bool,
        priority: int,
        prepare: Prepare | None = None,
    ) -> Sum:
        length = tensor.numel()
        is_padded = self._needs_padding(spec)
        can_be_buffer = length % self._size == 0 and tensor.is_contiguous()
        if not is_padded:
            flat = flatten(tensor)
        elif can_be_buffer and spec.dtype not in HALVES and not tensor.is_inference():
            flat = tensor.detach().view(-1)
        else:
            flat = self.allocate_padded(length, tensor.dtype)
            flat[:length].view(tensor.shape).copy_(tensor.detach())
        session = self._client.session
        pending = SumInFlight(session, spec, flat, average, priority, is_padded=is_padded)
        pending.target = tensor
        self._begin(pending, prepare)
        return Sum(tensor, pending, pending)

    def begin(
        self,
        flat: torch.Tensor,
        length: int,
        name: str,
        *,
        average: bool,
        priority: int,
        wire: str,
        prepare: Prepare | None = None,
    ) -> SumInFlight:
        """Start an in-place reduction of the first ``length`` elements of a padded buffer.

        ``name`` is the same on all ranks, for one length and dtype. Call ``collect`` afterward.
        """
        spec = spec_of(name, flat[:length], Policy(), 1, wire)
        pending = SumInFlight(self._client.session, spec, flat, average, priority, is_padded=True)
        self._begin(pending, prepare)
        return pending

    def _begin(self, pending: SumInFlight, prepare: Prepare | None) -> None:
        self._client.session.check()
        if self.claim is not None:
            self._wait_for_gathers()
        if self._failure is not None:
            raise self._failure.renew()
        if self._lanes is not None:
            self._lanes.require_no_capture(pending.name)
        pending.timeout = self.timeout
        shard = pending.shard_spec = self._describe_shard(pending.spec, pending.is_padded)
        if shard is not None and pending.is_padded:
            (pending.entry,) = enter_sums(self._client, [shard])
            pool_of(self._client, shard).track(shard, pending)
            if prepare is not None and pending.entry.coder is not None:
                prepare(pending.entry.coder, self._find_shard(pending.spec.elements, True).start)
        pending.start = self._record_event()
        self._open.add(pending)
        self._begun.append(pending)
        try:
            self._admit(pending)
        except Exception as error:
            if pending.is_padded and _lacks_memory_before_nccl(pending, error):
                self._open.discard(self._begun.pop())  # the caller may try again
                raise
            failure = self._fail_sum(pending, error)
            if failure is error:
                raise
            raise failure from error

    def _admit(self, pending: SumInFlight) -> None:
        """Launch the first half of a new sum."""
        pending.mark_launched()
        if self.waits:
            self._reduce_and_push(pending)
        else:
            self._pushes.submit(partial(self._push_in_background, pending))

    def _push_in_background(self, pending: SumInFlight) -> None:
        try:
            if self._failure is None:
                self._reduce_and_push(pending)
        except Exception as error:
            self._fail_sum(pending, error)

    def _reduce_and_push(self, pending: SumInFlight) -> None:
        machine = self.connect()
        machine.set_timeout(self._limit)
        flat = pending.flat
        is_scaled = pending.spec.wire in HALVES and (self._divides_once or pending.average)
        exponent = (self._size - 1).bit_length() if is_scaled else 0
        pending.divisor = (self._size if pending.average else 1) / 2.0**exponent
        with self._follow(pending):
            with torch.inference_mode():
                if pending.is_widened and SUMMABLE[flat.dtype].wire in HALVES:
                    self._reduce_widened(machine, pending, exponent)
                else:
                    step = self._measure_shard(pending.spec.elements, pending.is_padded)
                    machine.reduce_in_place(flat.mul_(2.0**-exponent) if exponent else flat, step)
            pending.mark_reduced(self._record_event())
            if pending.shard_spec is not None:
                self._push(pending, pending.shard_spec, exponent)
        if self.waits and self.claim is None:
            return
        if pending.sent is None:
            pending.mark_shard_summed()
        else:
            pending.sent.add_done_callback(pending.mark_shard_summed)

    def _reduce_widened(self, machine: Collectives, pending: SumInFlight, exponent: int) -> None:
        """Reduce-scatter 16-bit values in float32, without a copy of the whole tensor."""
        flat, size, own = pending.flat, machine.size, machine.local_rank
        even = self.ranks.measure_shard(flat.numel()) * size
        columns = self.ranks.measure_shard(self._chunks.chunk_bytes // 4) or even
        pieces = [*flat[:even].view(size, -1).split(columns, dim=1)] if even else []
        if even < flat.numel():
            pieces.append(flat[even:].view(1, -1))  # the last rank's
        is_alone = not self.is_spread
        for piece in pieces:
            wide = piece.to(torch.float32, memory_format=torch.contiguous_format)
            step = self.ranks.measure_shard(wide.numel())
            machine.reduce_in_place(wide.mul_(2.0**-exponent).view(-1), step)
            row = min(own, len(piece) - 1)
            piece[row].copy_(divide(wide[row], pending.divisor if is_alone else 1.0))
            del wide
        if is_alone:
            pending.divisor = 1.0

    def _push(self, pending: SumInFlight, spec: TensorSpec, exponent: int) -> None:
        """Start summing this rank's part of the machine's sum across machines."""
        values = pending.flat[self._find_shard(pending.spec.elements, pending.is_padded)]
        through = None
        if self._divides_once:
            through = partial(ShardSink, ranks=self._size, exponent=exponent)
            pending.divisor = 1.0
        if pending.entry is None:
            start = partial(self._chunks.sum_in_place, values, spec)
        else:
            start = partial(pending.entry.sum, self._client.session, values, values)
        pending.shard = start(average=pending.average, priority=pending.priority, through=through)
        pending.sent = pending.shard.handle
        if pending.is_padded and pending.timeout and isinstance(pending.sent, NetworkHandle):
            pending.sent.set_timeout(pending.timeout)

    def skip_sum(self, spec: TensorSpec, priority: int) -> Handle | None:
        """Let other machines sum a padded buffer without this one. Return the shard's handle."""
        shard = self._describe_shard(spec, is_padded=True)
        return None if shard is None else skip_sum(self._client, shard, priority)

    # -- the second half: wait and gather ------------------------------------------------------

    def last_bucket_started(self) -> None:
        self.collect()

    def collect(self, *, last_first: bool = False) -> None:
        """Schedule the all-gathers of all started sums, in reverse order if ``last_first``.

        On GPUs (see ``waits``) this blocks until each shard has arrived.
        """
        begun = self._begun
        self._begun = []
        if self._follows_priorities:
            begun.sort(key=lambda pending: pending.priority)
        elif last_first:
            begun.reverse()
        if self.waits and not self.postpones:
            self._gather_all(begun, self._wait_for_shard)
            return
        if self.postpones:
            self._postponed = weakref.WeakSet(begun)
        for pending in begun:
            if self.waits and pending.sent is None:  # only this wait notices a missing rank
                try:
                    pending.wait_for_reduction()
                except GradsumError as error:
                    self.fail(error)
            self._gathers.submit(partial(self._gather_all, [pending], self._wait_in_background))

    def discard(self) -> None:
        """Wait for the shards of all started sums, but do not gather them."""
        while self._begun:
            pending = self._begun.pop(0)
            try:
                self._wait_for_shard(pending)
            except GradsumError as error:
                self.fail(error)
                raise
            if pending.shard is not None:
                pending.shard.finish()
            self._open.discard(pending)

    def _gather_all(self, begun: list[SumInFlight], wait: Callable[[SumInFlight], None]) -> None:
        results = []
        for pending in begun:
            if self._failure is not None:  # which has ended all sums
                return
            try:
                wait(pending)
                results.append(self._gather(pending))
            except Exception as error:
                self._fail_sum(pending, error)
                return
        # Callbacks make the inbound lane wait for an all-gather, which NCCL runs after the last
        # reduce-scatter. Any earlier, that would stop the uploads of the other shards.
        for pending, result in zip(begun, results, strict=True):
            self._open.discard(pending)
            pending.end(result)

    def _wait_for_shard(self, pending: SumInFlight, timeout: float | None = None) -> None:
        if pending.sent is None:
            pending.wait_for_reduction()
            return
        try:
            pending.sent.wait(self._limit if timeout is None else timeout)
        except StallTimeout:  # on a GPU the push waits for the machine's sum
            if pending.shard is not None and not pending.is_reduced():
                raise pending.timeout_error(self._limit) from None
            raise

    def _wait_in_background(self, pending: SumInFlight) -> None:
        pending.wait_for_shard()  # the wait of a handle would count as that of a training thread
        self._wait_for_shard(pending, 0.0)

    def _gather(self, pending: SumInFlight) -> torch.futures.Future[Any]:
        """Complete this rank's shard, launch the all-gather, and return a future of its end."""
        devices: list[Any] = [] if self._lanes is None else [self._device]
        result: torch.futures.Future[Any] = torch.futures.Future(devices=devices)
        is_replicated = pending.is_padded and self.connect().replicated
        shard = self._find_shard(pending.spec.elements, pending.is_padded)
        with self._follow(pending):
            if pending.shard is not None:
                pending.shard.finish()
            with torch.inference_mode():
                divide(pending.flat if is_replicated else pending.flat[shard], pending.divisor)
            if not is_replicated:
                self._fill_buffer(pending)
            result.set_result(pending.flat)
        return result

    def _fill_buffer(self, pending: SumInFlight) -> None:
        """Give the buffer of a sum the shards of the other ranks."""
        machine = self.connect()
        step = self._measure_shard(pending.spec.elements, pending.is_padded)
        machine.gather_in_place(pending.flat, step)
        if pending.is_padded:
            machine.record_gather()

    def _wait_for_gathers(self) -> None:
        """Block until the all-gathers of all collected sums have been launched."""
        try:
            self.settle()
        except GradsumError as error:
            self.fail(error)
            raise

    def confirm_gathers(self) -> None:
        """Block until the postponed all-gathers have completed on the GPU, or raise.

        A sum ends when its all-gather is launched. If a neighbor never launches its own, a script
        that reads the result would block until NCCL's watchdog ends the process.
        """
        if self.claim is None:
            return
        self._wait_for_gathers()
        session = self._client.session
        limit = session.settings.stall_timeout + GRACE
        for _ in poll(limit):
            if self._failure is not None:
                raise self._failure.renew()
            if not self.connect().is_writing:
                return
            try:
                session.check()
            except GradsumError as error:
                self.fail(error)
                raise
        others = [rank for rank in self.ranks.here if rank != self.ranks.rank]
        neighbors = f"rank {format_ranges(others)}"
        late = StallTimeout(
            f"the gradients of the last step are not gathered after {limit:g} s: waiting for "
            f"{neighbors} of this machine",
            peer=neighbors,
            hint="all ranks must make the same steps: see the output of that rank",
        )
        raise self.fail(late)

    def prepare_to_leave(self, timeout: float) -> None:
        if self.postpones:  # the neighbors need them, even if this rank has dropped its optimizer
            self._wait_for_gathers()

    def settle(self) -> None:
        """Wait for the collected sums, whose shards other threads may not have pushed yet."""
        for pending in self._open.difference(self._begun):
            pending.wait()

    # -- streams -------------------------------------------------------------------------------

    @cached_property
    def _stream(self) -> Any:
        """The stream that waits for NCCL. On a lane its calls would delay the copies."""
        return accelerators.get_module(self._device.type).Stream(self._device)

    @contextmanager
    def _follow(self, pending: SumInFlight) -> Iterator[None]:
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

    # -- errors --------------------------------------------------------------------------------

    def fail(self, error: GradsumError) -> GradsumError:
        """Fail all pending sums with ``error``, and return it.

        The collectives of the local ranks no longer match afterward, so those on a GPU are aborted.
        """
        self._failure = self._failure or error
        # A postponed sum ends when its all-gather is launched, and is read later. The abort may
        # interrupt that kernel, so the sum must count as failed before the abort begins.
        for pending in list(self._postponed):
            pending.revoke(error)
        if self._machine is not None:
            if self.claim is not None:
                self._machine.is_spoiled = True
            self._machine.start_abort()
        for pending in list(self._open):
            self._open.discard(pending)
            pending.end(error)
        return error

    def abort(self, error: GradsumError) -> None:
        """Fail the pending and later sums, whose shards the session has abandoned. Any thread."""
        self.fail(error)
        self._chunks.abort(error)

    def _fail_sum(self, failed: SumInFlight, error: Exception) -> GradsumError:
        """Like ``fail``. An error of torch.distributed yields to the job's own failure."""
        if isinstance(error, GradsumError):
            return self.fail(error)
        try:
            self._client.session.check()
        except GradsumError as known:
            return self.fail(known)
        kind = StallTimeout if "imed out" in str(error) else PeerLost
        ranks = f"rank {format_ranges(self.ranks.here)}"
        converted = kind(
            f"tensor {failed.name!r} was not summed inside the machine of {ranks}: {error}",
            peer=ranks,
            tensor=failed.name,
            hint="one of these workers has failed, or does not make the same calls: see its output",
        )
        return self.fail(converted)


def _lacks_memory_before_nccl(pending: SumInFlight, error: Exception) -> bool:
    return isinstance(error, torch.OutOfMemoryError) and not pending.has_summed


def divide(values: torch.Tensor, divisor: float) -> torch.Tensor:
    """Divide in place."""
    if divisor == 1 or not values.numel():
        return values
    return values.div_(torch.full_like(values[:1], divisor))  # by a number, a device rounds twice
