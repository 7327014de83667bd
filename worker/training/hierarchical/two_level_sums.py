"""Sums in two levels: inside each machine by torch.distributed, between machines by the service.

The ranks of a machine sum a tensor, and each of them keeps one part of the result. The service sums
this part over the ranks at the same place on all machines, so one copy of each byte leaves a
machine. Then the ranks of a machine collect the parts. Rules:

- Each step is started by the thread that completes the one before, so a rank that computes, or
  waits for something else, holds up no other.
- Steps inside a machine have the same order on all its ranks, whatever arrives first.
- On GPUs they also need the same order among all other calls that a program makes there. So only
  the program's own threads make them, and ``collect`` waits.
- The mean is computed once, at the end. 16-bit types are summed in float32 and rounded once for the
  network. They are scaled by a power of two, so that sums may exceed their range if means do not.
- All parts have the same length. The last ones may be padded, and only real elements are sent.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import torch

from gradsum.errors import GradsumError, PeerLost, StallTimeout
from gradsum.proto.dtypes import HALVES
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client, pool_of
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.interfaces import Handle, Session
from gradsum.worker.protocol.rounds import Outcome
from gradsum.worker.tensors.coder import Coder
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.staging import inbound_stream
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of
from gradsum.worker.training.hierarchical.ranks import MachineRanks, find

if TYPE_CHECKING:
    from torch._C._distributed_c10d import Store

    from gradsum.worker.training.hierarchical.collectives import Collectives

Prepare = Callable[[Coder, int], None]
"""Sets up the coder of a sum; also gets the index of the first element that it encodes."""


def sums_by_machine(client: Client, device: torch.device) -> TwoLevelSums | None:
    """New sums in two levels, for tensors on a device; None if each rank pushes all of its
    gradients. All ranks call it. Arguments and errors: see ``ranks.find``."""
    ranks = find(client.session, device)
    if ranks is None:
        return None
    client.machines = ranks
    return sums_of(client, ranks, device)


def sums_of(
    client: Client, ranks: MachineRanks, device: torch.device, store: Store | None = None
) -> TwoLevelSums:
    """New sums of these ranks, which all call it. store: where they meet, or None for torch's."""
    # imported when it is used: torch can be built without torch.distributed
    from gradsum.worker.training.hierarchical.collectives import Collectives

    machine = Collectives(ranks, device, client.session.settings.stall_timeout, store)
    client.closing.add(machine)
    return TwoLevelSums(client, machine)


def begin_sum(
    sums: TwoLevelSums | None,
    client: Client,
    tensor: torch.Tensor,
    spec: TensorSpec,
    *,
    average: bool,
    priority: int,
    staging: Staging | None = None,
    prepare: Prepare | None = None,
) -> Sum:
    """Start to sum a dense tensor in place: in two levels if ``sums`` takes it, which must then be
    told to ``collect``. It must not be read or written before ``finish``."""
    if sums is not None and sums.supports(tensor):
        return sums.sum_in_place(tensor, spec, average=average, priority=priority, prepare=prepare)
    pool = pool_of(client, spec)
    entry = pool.enter(spec)
    if prepare is not None and entry.coder is not None:
        prepare(entry.coder, 0)
    started = entry.sum(
        client.session, tensor, tensor, average=average, priority=priority, staging=staging
    )
    pool.track(spec, started.handle)
    return started


class TwoLevelSums:
    """The sums of one model, optimizer or process group. The ranks of a machine begin them in the
    same order. They also collect them in the same order, which may be another one."""

    def __init__(self, client: Client, machine: Collectives) -> None:
        self.waits = machine.ordered
        """Whether ``collect`` returns only when the sums are there."""
        self._client = client
        self._machine = machine
        self._policy = Policy(ranks=machine.ranks.column)
        self._pushes = Turns(self._guarded(self._push))
        self._results = Turns(self._guarded(self._gather))
        self._begun: list[SumInFlight] = []
        self._open: set[SumInFlight] = set()
        self._failure: GradsumError | None = None

    @property
    def place(self) -> int:
        """This rank's index on its machine."""
        return self._machine.place

    def supports(self, tensor: torch.Tensor) -> bool:
        """Whether a tensor can be summed in two levels. Integers and complex numbers are not: their
        means have rules of their own."""
        here = tensor.device == self._machine.device and tensor.numel() > 0
        return here and tensor.is_floating_point() and tensor.dtype in SUMMABLE

    def sum_in_place(
        self,
        tensor: torch.Tensor,
        spec: TensorSpec,
        *,
        average: bool,
        priority: int,
        prepare: Prepare | None = None,
    ) -> Sum:
        """``begin`` for any dense tensor."""
        length, own = tensor.numel(), SUMMABLE[tensor.dtype][1]
        even = length % self._machine.size == 0
        if even and tensor.is_contiguous() and not (own in HALVES or tensor.is_inference()):
            whole = tensor.detach().view(-1)
        else:
            whole = self.blank(length, tensor.dtype)
            whole[:length].view(tensor.shape).copy_(tensor.detach())
        each = self.begin(
            whole,
            length,
            spec.name,
            average=average,
            priority=priority,
            wire=spec.wire,
            prepare=prepare,
        )
        each.target = tensor
        return Sum(tensor, each, each)

    def blank(self, length: int, dtype: torch.dtype) -> torch.Tensor:
        """Flat memory for ``begin``, with zeros after the first ``length`` elements."""
        wide = torch.float32 if SUMMABLE[dtype][1] in HALVES else dtype
        room = -(-length // self._machine.size) * self._machine.size
        with torch.inference_mode(False), torch.no_grad():  # other threads write to it
            whole = torch.empty(room, dtype=wide, device=self._machine.device)
            whole[length:].zero_()
        return whole

    def cut(self, whole: torch.Tensor, length: int) -> torch.Tensor:
        """Memory of ``blank`` for fewer elements, with zeros after them."""
        room = -(-length // self._machine.size) * self._machine.size
        with torch.no_grad():
            whole[length:room].zero_()
        return whole[:room]

    def begin(
        self,
        whole: torch.Tensor,
        length: int,
        name: str,
        *,
        average: bool,
        priority: int,
        wire: str,
        prepare: Prepare | None = None,
    ) -> SumInFlight:
        """Start to sum the first ``length`` elements of flat memory, in place.

        name: the same on all ranks, for one length and type. Call ``collect`` to get the result.
        """
        session = self._client.session
        session.check()
        if self._failure is not None:
            raise self._failure.renew()
        entry = self._entry(whole, length, name, wire)
        size = self._machine.size
        if prepare is not None and entry is not None and entry.coder is not None:
            prepare(entry.coder, self.place * whole.numel() // size)
        exponent = (size - 1).bit_length() if wire in HALVES else 0
        if exponent:
            with torch.inference_mode():
                whole.mul_(2.0**-exponent)
        each = SumInFlight(session, name, whole, length, entry, average, priority, exponent)
        if entry is not None:
            pool_of(self._client, entry.spec).track(entry.spec, each)
        each.reduction = self._machine.reduce(whole)
        each.reduced = each.reduction.get_future()
        self._open.add(each)
        self._begun.append(each)
        self._pushes.add(each)
        self._after(each.reduced, each, lambda: self._pushes.due(each))
        return each

    def collect(self, *, last_first: bool = False) -> None:
        """Collect the results of all sums that have begun, in that order or the reverse one. See
        ``waits``."""
        begun, self._begun = self._begun, []
        for each in reversed(begun) if last_first else begun:
            if self.waits:
                try:
                    each.wait_for_part()
                except GradsumError as error:
                    self.fail(error)
                    return
            self._results.add(each)

    def _entry(self, whole: torch.Tensor, length: int, name: str, wire: str) -> Entry | None:
        """The name of this rank's part, without padding."""
        part = self._machine.part(whole)
        real = min(part.numel(), length - self._machine.place * part.numel())
        if real <= 0 or len(self._policy.ranks) == 1:
            return None
        spec = spec_of(f"{name}/{self._machine.place}", part[:real], self._policy, 1, wire)
        return pool_of(self._client, spec).enter(spec)

    # -- steps, on any thread ------------------------------------------------------------------

    def _push(self, each: SumInFlight) -> None:
        """The machine's sum is there: send this rank's part of it."""
        if each.entry is None or each.reduced is None:
            self._part_is_in(each)
            return
        each.reduced.wait()  # done; makes a device's stream wait
        part = self._machine.part(each.whole)[: each.entry.spec.shape[0]]
        found = each.part = each.entry.sum(
            self._client.session,
            part,
            part,
            average=each.average,
            priority=each.priority,
            through=lambda sink: Share(sink, self._machine.size, each.exponent),
        )
        found.handle.tell(lambda: self._arrived(each, found.handle))

    def _arrived(self, each: SumInFlight, handle: Handle) -> None:
        try:
            handle.wait(0.0)
        except StallTimeout as error:  # on a GPU the push waits for the machine's sum
            limit = self._client.session.settings.stall_timeout
            self.fail(error if each.is_reduced() else each.timeout_error(limit))
        except GradsumError as error:
            self.fail(error)
        else:
            self._part_is_in(each)

    def _part_is_in(self, each: SumInFlight) -> None:
        self._results.due(each)
        each.part_is_in()

    def _gather(self, each: SumInFlight) -> None:
        """The sum of all machines is there: collect the parts."""
        with inbound_stream(self._machine.device):
            if each.part is not None:
                each.part.finish()
            elif each.reduced is not None:  # there is no other machine, or nothing but padding
                each.reduced.wait()
                part = each.whole if self._machine.whole else self._machine.part(each.whole)
                divisor = (self._machine.size if each.average else 1) / 2.0**each.exponent
                with torch.no_grad():  # divided by a number, CUDA would multiply and round twice
                    part.div_(torch.full_like(part[:1], divisor))
            if each.reduced is not None and self._machine.whole:
                result = each.reduced
            else:
                result = self._machine.gather(each.whole)
        self._after(result, each, lambda: self._end(each, result))

    def _end(self, each: SumInFlight, result: torch.futures.Future[Any] | GradsumError) -> None:
        self._open.discard(each)
        each.end(result)

    # -- errors --------------------------------------------------------------------------------

    def _after(
        self, done: torch.futures.Future[Any], each: SumInFlight, step: Callable[[], None]
    ) -> None:
        """Take a step when a call inside the machine has ended, or fail if that has failed."""

        def call(ended: torch.futures.Future[Any]) -> None:
            try:
                ended.value()
            except Exception as error:
                self.fail(self._explained(each, error))
            else:
                step()

        done.add_done_callback(call)

    def _guarded(self, step: Callable[[SumInFlight], None]) -> Callable[[SumInFlight], None]:
        """Nobody would see an exception of these threads: it ends all sums instead."""

        def call(each: SumInFlight) -> None:
            try:
                step(each)
            except GradsumError as error:
                self.fail(error)
            except Exception as error:
                self.fail(self._explained(each, error))

        return call

    def fail(self, error: GradsumError) -> GradsumError:
        """End all sums with an error, and return it. After a failure the collectives of the
        machine's ranks no longer match, so those on a GPU are aborted."""
        self._failure = self._failure or error
        self._machine.start_abort()
        for each in list(self._open):
            self._end(each, error)
        return error

    def _explained(self, each: SumInFlight, error: Exception) -> GradsumError:
        """An error of torch.distributed, or what has ended the job if that is known."""
        try:
            self._client.session.check()
        except GradsumError as known:
            return known
        kind = StallTimeout if "imed out" in str(error) else PeerLost
        ranks = f"rank {format_ranges(self._machine.ranks.here)}"
        return kind(
            f"tensor {each.name!r} was not summed inside the machine of {ranks}: {error}",
            peer=ranks,
            tensor=each.name,
            hint="one of these workers has failed, or does not make the same calls: see its output",
        )


_CHECK: Final = 0.5
"""Seconds between two looks at whether the job has failed."""

_GRACE: Final = 2.0
"""Seconds to wait beyond ``stall_timeout``: errors that name the missing ranks come by then."""


class SumInFlight:
    """A tensor in flight. It has the methods of a Handle, and ``finish`` as a TensorSink."""

    def __init__(
        self,
        session: Session,
        name: str,
        whole: torch.Tensor,
        length: int,
        entry: Entry | None,
        average: bool,
        priority: int,
        exponent: int,
    ) -> None:
        """whole: flat memory; its first ``length`` elements are the tensor. entry: the name of this
        rank's part; None if nothing of it is sent. exponent: ``whole`` was divided by 2**exponent.
        """
        self.name = name
        self.whole = whole
        self.entry = entry
        self.average = average
        self.priority = priority
        self.exponent = exponent
        self.target: torch.Tensor | None = None
        """The tensor to copy the result to; None if it stays in ``whole``."""
        self.reduction: torch.distributed.Work | None = None
        """The collective that sums this rank's part inside the machine."""
        self.reduced: torch.futures.Future[Any] | None = None
        """Its future. On a GPU that is done as soon as the kernel is enqueued."""
        self.part: Sum | None = None
        """This rank's part, which the service sums."""
        self._session = session
        self._length = length
        self._result: torch.futures.Future[Any] | None = None
        self._error: GradsumError | None = None
        self._part_in = threading.Event()
        self._over = threading.Event()
        self._calls: deque[Callable[[], None]] = deque()

    def end(self, result: torch.futures.Future[Any] | GradsumError) -> None:
        """The sum is there, or will never come."""
        if self._over.is_set():
            return
        if isinstance(result, GradsumError):
            self._error = result
        else:
            self._result = result
        self._part_in.set()
        self._over.set()
        self._tell_all()

    def part_is_in(self) -> None:
        """The sum of this rank's part is there."""
        self._part_in.set()

    def wait_for_part(self) -> None:
        """Block until ``part_is_in`` or ``end`` was called. Raises what ``wait`` does."""
        self._until(self._part_in, None)

    def done(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""
        return self._over.is_set()

    def tell(self, call: Callable[[], None]) -> None:
        """Run ``call()`` as soon as ``wait`` would return at once."""
        self._calls.append(call)
        if self._over.is_set():
            self._tell_all()

    def _tell_all(self) -> None:
        """Two threads may come here; a deque gives each call to one of them."""
        while self._calls:
            try:
                call = self._calls.popleft()
            except IndexError:
                return
            call()

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until the sum is there. Raises the error that has ended it, or StallTimeout."""
        self._until(self._over, timeout)
        return Outcome(True, self._session.size)

    def _until(self, event: threading.Event, timeout: float | None) -> None:
        stall_timeout = self._session.settings.stall_timeout
        limit = stall_timeout + _GRACE if timeout is None else timeout
        deadline = time.monotonic() + limit
        while not event.wait(max(0.0, min(_CHECK, deadline - time.monotonic()))):
            self._session.check()
            if time.monotonic() >= deadline:
                raise self.timeout_error(limit)
        if self._error is not None:
            raise self._error.renew()

    def is_reduced(self) -> bool:
        """Return whether the sum inside the machine has completed, also on the device."""
        return self.reduction is not None and self.reduction.is_completed()

    def timeout_error(self, seconds: float) -> StallTimeout:
        """Return an error that says at which level the sum is stalled."""
        return StallTimeout(
            f"tensor {self.name!r} is not summed after {seconds:g} s: waiting for "
            + ("other machines" if self.is_reduced() else "a worker of this machine"),
            tensor=self.name,
            hint="all ranks must sum the same tensors in the same order: look for a step "
            "that only some of them make; gradsum status shows who is missing",
        )

    def finish(self) -> torch.Tensor:
        """After ``wait``: the tensor that holds the sum."""
        if self._result is not None:
            self._result.wait()  # makes the caller's stream wait, if there is one
            if self.target is not None:  # else other streams may yet read parts of ``whole``
                self._result = None
                with torch.inference_mode():
                    self.target.copy_(self.whole[: self._length].view(self.target.shape))
        return self.whole[: self._length] if self.target is None else self.target


class Share:
    """The sink of a part: it has the sum of all machines, and wants the mean over all ranks."""

    average = False  # the service must not divide, since it counts machines

    def __init__(self, sink: TensorSink, ranks: int, exponent: int) -> None:
        """ranks: on each machine. exponent: the part was divided by 2**exponent."""
        self._sink = sink
        self._ranks = ranks
        self._exponent = exponent

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        """Write one piece of the sum of ``members`` machines."""
        self._sink.write(offset, payload, members * self._ranks, exponent + self._exponent)

    def whole(self) -> None:
        """All pieces have arrived."""
        self._sink.whole()


class Turns:
    """Takes a step for each sum, in the order of ``add``, once it and all before it are due."""

    def __init__(self, step: Callable[[SumInFlight], None]) -> None:
        self._step = step
        self._line: deque[SumInFlight] = deque()
        self._due: set[SumInFlight] = set()
        self._lock = threading.RLock()

    def add(self, each: SumInFlight) -> None:
        """The next place in the order."""
        with self._lock:
            self._line.append(each)
            self._advance()

    def due(self, each: SumInFlight) -> None:
        """The sum is ready for its step; it may have no place yet."""
        with self._lock:
            self._due.add(each)
            self._advance()

    def _advance(self) -> None:
        while self._line and self._line[0] in self._due:
            each = self._line.popleft()
            self._due.remove(each)
            self._step(each)
