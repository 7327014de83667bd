"""Sums in two levels: inside each machine by torch.distributed, between machines by the service.

The ranks of a machine sum a tensor, and each of them keeps one shard of the result. The service
sums this shard over the ranks with the same local rank on all machines, so one copy of each byte
leaves a machine. Then the ranks of a machine all-gather the shards. Rules:

- Each step is started by the thread that completes the one before, so a rank that computes, or
  waits for something else, does not delay the others.
- Steps inside a machine have the same order on all its ranks, whatever arrives first.
- On GPUs they also need the same order among all other calls that a program makes there. So only
  the program's own threads make them, and ``collect`` waits. The exception is a series that has
  claimed the process (exchange/sole_use.py), whose all-gathers the completion thread launches.
- The mean is computed once, at the end. 16-bit types are summed in float32 and rounded once for the
  network. They are scaled by a power of two, so that sums may exceed their range if means do not.
- Each slice of a shard is divided by the ranks of the machines that contributed to it (E3). If one
  is lost during a sum, shards may differ in that number, but all machines gather the same shards.
- All shards have the same length. The last ones may be padded, and only real elements are sent.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import torch

from gradsum.errors import GradsumError, PeerLost, StallTimeout
from gradsum.proto.dtypes import HALVES
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.chunked_sums import Series
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.calls.memory_forecast import check_host_memory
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
from gradsum.worker.features.components import Component
from gradsum.worker.interfaces import Handle, Session
from gradsum.worker.polling import poll
from gradsum.worker.protocol.handle import Handle as NetworkHandle
from gradsum.worker.protocol.rounds import Outcome
from gradsum.worker.tensors.coder import Coder
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.sinks import Discard, TensorSink
from gradsum.worker.tensors.staging import inbound_stream
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of

if TYPE_CHECKING:
    from gradsum.worker.compat.c10d import Store
    from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
    from gradsum.worker.exchange.sole_use import Claim

Prepare = Callable[[Coder, int], None]
"""Sets up the coder of a sum; also gets the index of the first element that it encodes."""


def sums_by_machine(client: Client, device: torch.device) -> TwoLevelSums | None:
    """Set up hierarchical reduction on ``device``, or return None if it does not apply.

    All ranks must call this. See ``group_by_machine`` for the errors.
    """
    ranks = group_by_machine(client, device)
    if ranks is None:
        return None
    return sums_of(client, ranks, device)


class _Owner:
    """Holds the lease of a communicator for as long as its series lives."""


def sums_of(
    client: Client,
    ranks: MachineRanks,
    device: torch.device,
    store: Store | None = None,
    route: str = "",
) -> TwoLevelSums:
    """Set up hierarchical reduction among ``ranks``; see ``connect_machine``."""
    if device.type == "cuda":
        owner = _Owner()
        machine = lease_communicator(client, ranks, device, store, owner)
        sums = TwoLevelSums(client, machine, ranks, owner, route)
    else:
        sums = TwoLevelSums(client, connect_machine(client, ranks, device, store))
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
    if isinstance(sums, TwoLevelSums) and sums.supports(tensor):
        return sums.sum_in_place(tensor, spec, average=average, priority=priority, prepare=prepare)
    if sums is not None and sums.supports(tensor):
        return sums.sum_in_place(tensor, spec, average=average, priority=priority)
    check_host_memory(client, [spec], tensor.device)
    (entry,) = enter_sums(client, [spec])
    if prepare is not None and entry.coder is not None:
        prepare(entry.coder, 0)
    started = entry.sum(
        client.session, tensor, tensor, average=average, priority=priority, staging=staging
    )
    pool_of(client, spec).track(spec, started.handle)
    return started


class TwoLevelSums(Component):
    """Runs the hierarchical reductions of one model, optimizer or process group.

    The ranks of a machine must agree on the order of starting them, and on that of collecting them.

    Args:
        ranks: Replaces those of a ``machine`` that an earlier series of other machines has opened.
        owner: Is kept alive with this series.
        route: The route of this rank's shards.
    """

    def __init__(
        self,
        client: Client,
        machine: Collectives,
        ranks: MachineRanks | None = None,
        owner: object = None,
        route: str = "",
    ) -> None:
        self.waits = machine.ordered
        """Whether ``collect`` blocks until the sums have arrived, unless ``claim`` holds."""
        self.ranks = ranks or machine.ranks
        self.claim: Claim | None = None
        """The result of ``claim_process``."""
        self.timeout: float | None = None
        """Replaces ``stall_timeout`` for later sums."""
        self._client = client
        self._machine = machine
        self._owner = owner
        self._policy = Policy(ranks=self.ranks.column, route=route or Policy().route)
        self._pushes = OrderedStage(self._guarded(self._push))
        self._results = OrderedStage(self._guarded(self._gather))
        self._begun: list[SumInFlight] = []
        self._open: set[SumInFlight] = set()
        self._follows_priorities = False
        self._postponed: weakref.WeakSet[SumInFlight] = weakref.WeakSet()
        self._failure: GradsumError | None = None

    @property
    def local_rank(self) -> int:
        """This rank's index on its machine."""
        return self._machine.local_rank

    @property
    def postpones(self) -> bool:
        """Whether ``collect`` leaves the all-gathers on GPUs to the completion thread."""
        return self.claim is not None and self.claim.rival is None

    def claim_process(self) -> None:
        """Let ``collect`` return at once on GPUs, until this process uses another communicator.

        The ranks of a machine need not agree on this, since the order of their calls stays.
        """
        self.claim = self._machine.claim_process(self._wait_for_gathers)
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
            return [int(word) for word in store.get(key).split()]
        except TimeoutError:
            late = StallTimeout(
                f"rank {self.ranks.rank} cannot sum its gradients: rank {first} of its machine "
                "has not reached its first step()",
                peer=f"rank {first}",
                hint="all ranks must make the same steps: see that rank's output",
            )
            raise self.fail(late) from None

    def supports(self, tensor: torch.Tensor) -> bool:
        return can_reduce(tensor, self._machine.device)

    def sum_in_place(
        self,
        tensor: torch.Tensor,
        spec: TensorSpec,
        *,
        average: bool,
        priority: int,
        prepare: Prepare | None = None,
    ) -> Sum:
        """Start reducing a dense tensor in place, through a padded flat copy if necessary."""
        length = tensor.numel()
        own = SUMMABLE[tensor.dtype].wire
        even = length % self._machine.size == 0
        if even and tensor.is_contiguous() and not (own in HALVES or tensor.is_inference()):
            flat = tensor.detach().view(-1)
        else:
            flat = self.allocate_padded(length, tensor.dtype)
            flat[:length].view(tensor.shape).copy_(tensor.detach())
        pending = self.begin(
            flat,
            length,
            spec.name,
            average=average,
            priority=priority,
            wire=spec.wire,
            prepare=prepare,
        )
        pending.target = tensor
        return Sum(tensor, pending, pending)

    def allocate_padded(self, length: int, dtype: torch.dtype) -> torch.Tensor:
        """Allocate a flat buffer of ``length`` elements, zero-padded to split into equal shards."""
        wide = torch.float32 if SUMMABLE[dtype].wire in HALVES else dtype
        padded = -(-length // self._machine.size) * self._machine.size
        with torch.inference_mode(False), torch.no_grad():  # other threads write to it
            flat = torch.empty(padded, dtype=wide, device=self._machine.device)
            flat[length:].zero_()
        return flat

    def truncate(self, flat: torch.Tensor, length: int) -> torch.Tensor:
        """Shorten a flat buffer to ``length`` elements, zero-padded to split into equal shards."""
        padded = -(-length // self._machine.size) * self._machine.size
        with torch.no_grad():
            flat[length:padded].zero_()
        return flat[:padded]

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
        """Start an in-place reduction of the first ``length`` elements of a flat buffer.

        ``name`` is the same on all ranks, for one length and dtype. Call ``collect`` afterward.
        """
        session = self._client.session
        session.check()
        if self.claim is not None:
            self._wait_for_gathers()
        if self._failure is not None:
            raise self._failure.renew()
        entry = self._entry(flat, length, name, wire)
        size = self._machine.size
        if prepare is not None and entry is not None and entry.coder is not None:
            prepare(entry.coder, self.local_rank * flat.numel() // size)
        exponent = (size - 1).bit_length() if wire in HALVES else 0
        if exponent:
            with torch.inference_mode():
                flat.mul_(2.0**-exponent)
        pending = SumInFlight(session, name, flat, length, entry, average, priority, exponent)
        pending.timeout = self.timeout
        if self.timeout is not None:
            self._machine.set_timeout(self.timeout)
        if entry is not None:
            pool_of(self._client, entry.spec).track(entry.spec, pending)
        pending.reduction = self._machine.reduce(flat)
        pending.reduced = pending.reduction.get_future()
        self._open.add(pending)
        self._begun.append(pending)
        self._pushes.add(pending)
        self._after(pending.reduced, pending, lambda: self._pushes.mark_ready(pending))
        return pending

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
        postpones = self.postpones
        if postpones:
            self._postponed = weakref.WeakSet(begun)
        for pending in begun:
            # Without an entry no server is involved, and only this wait notices a missing rank.
            if self.waits and (not postpones or pending.entry is None):
                try:
                    pending.wait_for_shard()
                except GradsumError as error:
                    self.fail(error)
                    return
            self._results.add(pending)

    def skip_sum(self, spec: TensorSpec, priority: int) -> None:
        """Let a sum of other machines complete without this one, and wait for that."""
        for shard in self.list_specs(spec):
            (entry,) = enter_sums(self._client, [shard])
            entry.submit(self._client.session, None, Discard(), priority).wait()

    def discard(self) -> None:
        """Wait for the shards of all started sums, but do not gather them."""
        begun = self._begun
        self._begun = []
        for pending in begun:
            try:
                pending.wait_for_shard()
            except GradsumError as error:
                self.fail(error)
                raise
            if pending.shard is not None:
                pending.shard.finish()
            self._results.forget(pending)
            self._open.discard(pending)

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
        limit = session.settings.stall_timeout + _GRACE
        for _ in poll(limit):
            if self._failure is not None:
                raise self._failure.renew()
            if not self._machine.is_writing:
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

    def list_specs(self, spec: TensorSpec) -> list[TensorSpec]:
        """Return the spec of this rank's shard, if it is sent."""
        return list(filter(None, [self.describe_shard(spec)]))

    def describe_shard(self, spec: TensorSpec) -> TensorSpec | None:
        """Return the spec of this rank's shard without padding, or None if it is not sent."""
        length = -(-spec.elements // self._machine.size)
        real = min(length, spec.elements - self.local_rank * length)
        if real <= 0 or len(self._policy.ranks) == 1:
            return None
        dtype = "float32" if spec.dtype in HALVES else spec.dtype
        return TensorSpec(f"{spec.name}/{self.local_rank}", dtype, spec.wire, (real,), self._policy)

    def _entry(self, flat: torch.Tensor, length: int, name: str, wire: str) -> Entry | None:
        """Return the entry of this rank's shard of a buffer, or None if it is not sent."""
        spec = self.describe_shard(spec_of(name, flat[:length], Policy(), 1, wire))
        return None if spec is None else enter_sums(self._client, [spec])[0]

    # -- steps, on any thread ------------------------------------------------------------------

    def _push(self, pending: SumInFlight) -> None:
        """Start summing this rank's part of the machine's sum across machines, on the servers."""
        if pending.entry is None or pending.reduced is None:
            self._mark_shard_summed(pending)
            return
        pending.reduced.wait()  # done; makes a device's stream wait
        shard = self._machine.shard(pending.flat)[: pending.entry.spec.shape[0]]
        started = pending.shard = pending.entry.sum(
            self._client.session,
            shard,
            shard,
            average=pending.average,
            priority=pending.priority,
            through=lambda sink: ShardSink(sink, self._machine.size, pending.exponent),
        )
        if pending.timeout is not None and isinstance(started.handle, NetworkHandle):
            started.handle.set_timeout(pending.timeout)
        started.handle.add_done_callback(lambda: self._arrived(pending, started.handle))

    def _arrived(self, pending: SumInFlight, handle: Handle) -> None:
        try:
            handle.wait(0.0)
        except StallTimeout as error:  # on a GPU the push waits for the machine's sum
            limit = pending.timeout or self._client.session.settings.stall_timeout
            self.fail(error if pending.is_reduced() else pending.timeout_error(limit))
        except GradsumError as error:
            self.fail(error)
        else:
            self._mark_shard_summed(pending)

    def _mark_shard_summed(self, pending: SumInFlight) -> None:
        self._results.mark_ready(pending)
        pending.mark_shard_summed()

    def _gather(self, pending: SumInFlight) -> None:
        """Start the all-gather of the globally summed shards within the machine."""
        with inbound_stream(self._machine.device):
            if pending.shard is not None:
                pending.shard.finish()
            elif pending.reduced is not None:  # there is no other machine, or nothing but padding
                pending.reduced.wait()
                shard = (
                    pending.flat if self._machine.replicated else self._machine.shard(pending.flat)
                )
                divisor = (self._machine.size if pending.average else 1) / 2.0**pending.exponent
                with torch.no_grad():  # given a Python number, a device would round twice
                    shard.div_(torch.full_like(shard[:1], divisor))
            if pending.reduced is not None and self._machine.replicated:
                result = pending.reduced
            else:
                result = self._machine.gather(pending.flat)
        self._after(result, pending, lambda: self._end(pending, result))

    def _end(self, pending: SumInFlight, result: torch.futures.Future[Any] | GradsumError) -> None:
        self._open.discard(pending)
        pending.end(result)

    # -- errors --------------------------------------------------------------------------------

    def _after(
        self, done: torch.futures.Future[Any], pending: SumInFlight, step: Callable[[], None]
    ) -> None:
        """Call ``step`` when the local collective ``done`` succeeds, or fail all sums if not."""

        def call(ended: torch.futures.Future[Any]) -> None:
            try:
                ended.value()
            except Exception as error:
                self.fail(self._convert_error(pending, error))
            else:
                step()

        done.add_done_callback(call)

    def _guarded(self, step: Callable[[SumInFlight], None]) -> Callable[[SumInFlight], None]:
        """Wrap a background callback so that its exceptions fail all sums instead of being lost."""

        def call(pending: SumInFlight) -> None:
            try:
                step(pending)
            except GradsumError as error:
                self.fail(error)
            except Exception as error:
                self.fail(self._convert_error(pending, error))

        return call

    def fail(self, error: GradsumError) -> GradsumError:
        """Fail all pending sums with ``error``, and return it.

        The collectives of the local ranks no longer match afterward, so those on a GPU are aborted.
        """
        self._failure = self._failure or error
        # A postponed sum ends when its all-gather is launched, and is read later. The abort may
        # interrupt that kernel, so the sum must count as failed before the abort begins.
        for pending in list(self._postponed):
            pending.revoke(error)
        if self.claim is not None:
            self._machine.is_spoiled = True
        self._machine.start_abort()
        for pending in list(self._open):
            self._end(pending, error)
        return error

    def _convert_error(self, pending: SumInFlight, error: Exception) -> GradsumError:
        return convert_error(self._client.session, self._machine.ranks, pending.name, error)


def convert_error(
    session: Session, machines: MachineRanks, name: str, error: Exception
) -> GradsumError:
    """Convert a torch.distributed error to a GradsumError, preferring the job's own failure."""
    try:
        session.check()
    except GradsumError as known:
        return known
    kind = StallTimeout if "imed out" in str(error) else PeerLost
    ranks = f"rank {format_ranges(machines.here)}"
    return kind(
        f"tensor {name!r} was not summed inside the machine of {ranks}: {error}",
        peer=ranks,
        tensor=name,
        hint="one of these workers has failed, or does not make the same calls: see its output",
    )


_POLL_INTERVAL: Final = 0.5
"""The interval in seconds between checks for a job failure."""

_REDUCTION_POLL_INTERVAL: Final = 1e-4
"""The interval in seconds between queries of a kernel, for which torch has no timed wait."""

_GRACE: Final = 2.0
"""Seconds to wait beyond ``stall_timeout``, so that an error naming the missing ranks wins."""


class SumInFlight:
    """A handle to a pending sum that runs within each machine first, then across machines."""

    def __init__(
        self,
        session: Session,
        name: str,
        flat: torch.Tensor,
        length: int,
        entry: Entry | None,
        average: bool,
        priority: int,
        exponent: int,
    ) -> None:
        """Create the handle of a pending hierarchical reduction of ``flat``.

        Args:
            flat: A buffer whose first ``length`` elements are the tensor.
            entry: The registered name of this rank's shard, or None if the shard is not sent.
            exponent: The buffer has been divided by ``2**exponent``.
        """
        self.name = name
        self.flat = flat
        self.entry = entry
        self.average = average
        self.priority = priority
        self.exponent = exponent
        self.timeout: float | None = None
        """Replaces ``stall_timeout``."""
        self.target: torch.Tensor | None = None
        """The tensor to copy the result to; None if it stays in ``flat``."""
        self.reduction: torch.distributed.Work | None = None
        """The collective that sums this rank's shard inside the machine."""
        self.reduced: torch.futures.Future[Any] | None = None
        """The future of ``reduction``. On a GPU it completes once the kernel is enqueued."""
        self.shard: Sum | None = None
        """The pending sum of this rank's shard across machines."""
        self._session = session
        self._length = length
        self._result: torch.futures.Future[Any] | None = None
        self._error: GradsumError | None = None
        self._shard_summed = threading.Event()
        self._done = threading.Event()
        self._calls: deque[Callable[[], None]] = deque()

    def end(self, result: torch.futures.Future[Any] | GradsumError) -> None:
        """Complete the handle with a result or an error and run its callbacks, at most once."""
        if self._done.is_set():
            return
        if isinstance(result, GradsumError):
            self._error = result
        else:
            self._result = result
        self._shard_summed.set()
        self._done.set()
        self._run_callbacks()

    def revoke(self, error: GradsumError) -> None:
        """Make ``wait`` raise ``error``, even if the handle has completed with a result."""
        self._error = self._error or error

    def mark_shard_summed(self) -> None:
        """Wake this process's threads that are blocked in ``wait_for_shard``. Nothing is sent."""
        self._shard_summed.set()

    def wait_for_shard(self) -> None:
        """Block until this rank's part of the tensor is summed across machines, or the sum fails.

        Raises the same errors as ``wait``.
        """
        self._wait_for(self._shard_summed.wait, None)
        if self.entry is None:
            self.wait_for_reduction()

    def wait_for_reduction(self) -> None:
        """Block until the machine's ranks have summed, where no server's answer proves that.

        Otherwise a missing one would block the device until NCCL's watchdog terminates the process.
        """
        self._wait_for(self._poll_reduction, None)

    def _poll_reduction(self, seconds: float) -> bool:
        for _ in poll(seconds, _REDUCTION_POLL_INTERVAL):
            if self.is_reduced() or self._error is not None:
                return True
        return False

    def done(self) -> bool:
        """Return whether ``wait`` would return or raise without blocking."""
        return self._done.is_set()

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Register a callback to run when the reduction completes or fails."""
        self._calls.append(call)
        if self._done.is_set():
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        """Run each pending callback exactly once, even if two threads call this concurrently."""
        while self._calls:
            try:
                call = self._calls.popleft()
            except IndexError:
                return
            call()

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the reduction completes. Raise its error if it failed, or StallTimeout."""
        self._wait_for(self._done.wait, timeout)
        return Outcome(True, self._session.size)

    def _wait_for(self, wait: Callable[[float], bool], timeout: float | None) -> None:
        stall_timeout = self.timeout or self._session.settings.stall_timeout
        limit = stall_timeout + _GRACE if timeout is None else timeout
        deadline = time.monotonic() + limit
        while not wait(max(0.0, min(_POLL_INTERVAL, deadline - time.monotonic()))):
            self._session.check()
            if time.monotonic() >= deadline:
                raise self.timeout_error(limit)
        if self._error is not None:
            raise self._error.renew()

    def is_reduced(self) -> bool:
        """Return whether the sum inside the machine has completed, also on the device."""
        return self.reduction is not None and self.reduction.is_completed()

    def timeout_error(self, seconds: float) -> StallTimeout:
        """Build a StallTimeout that says whether a local worker or another machine is late."""
        return StallTimeout(
            f"tensor {self.name!r} is not summed after {seconds:g} s: waiting for "
            + ("other machines" if self.is_reduced() else "a worker of this machine"),
            tensor=self.name,
            hint="all ranks must sum the same tensors in the same order: look for a step "
            "that only some of them make; gradsum status shows who is missing",
        )

    def finish(self) -> torch.Tensor:
        """Return the tensor that holds the sum. Call it after ``wait``."""
        if self._result is not None:
            self._result.wait()  # makes the caller's stream wait, if there is one
            if self.target is not None:  # otherwise more streams may read ``flat`` later
                self._result = None
                with torch.inference_mode():
                    self.target.copy_(self.flat[: self._length].view(self.target.shape))
        return self.flat[: self._length] if self.target is None else self.target


class ShardSink:
    """Corrects the divisor and scale of a sum over machines, so that its mean is over all ranks."""

    average = False  # the service must not divide, since it counts machines

    def __init__(self, sink: TensorSink, ranks: int, exponent: int) -> None:
        """Wrap ``sink`` so that it receives a shard's mean over all ranks.

        ``ranks`` is the number of ranks per machine. The shard was divided by ``2**exponent``
        before it was summed.
        """
        self._sink = sink
        self._ranks = ranks
        self._exponent = exponent

    @property
    def needs_completion(self) -> bool:
        """Whether the wrapped sink has work left when all pieces have been written."""
        return self._sink.needs_completion

    def write(
        self, offset: int, payload: memoryview, members: int, exponent: int
    ) -> Callable[[], None] | None:
        """Write one slice of a shard that has been summed over ``members`` machines."""
        return self._sink.write(offset, payload, members * self._ranks, exponent + self._exponent)

    def mark_complete(self) -> None:
        """Notify the wrapped sink that all pieces have been written."""
        self._sink.mark_complete()


class OrderedStage:
    """Runs a callback on each pending reduction once it is ready, strictly in the order added."""

    def __init__(self, step: Callable[[SumInFlight], None]) -> None:
        self._step = step
        self._queue: deque[SumInFlight] = deque()
        self._ready: set[SumInFlight] = set()
        self._lock = threading.RLock()

    def add(self, pending: SumInFlight) -> None:
        """Append a sum to the processing order."""
        with self._lock:
            self._queue.append(pending)
            self._advance()

    def mark_ready(self, pending: SumInFlight) -> None:
        """Mark a sum as ready, and run the callback on all that are due. May precede ``add``."""
        with self._lock:
            self._ready.add(pending)
            self._advance()

    def forget(self, pending: SumInFlight) -> None:
        """Drop a sum that is ready, and will not be added."""
        with self._lock:
            self._ready.discard(pending)

    def _advance(self) -> None:
        while self._queue and self._queue[0] in self._ready:
            pending = self._queue.popleft()
            self._ready.remove(pending)
            self._step(pending)
