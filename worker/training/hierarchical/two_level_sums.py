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

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

from gradsum.errors import GradsumError, PeerLost, StallTimeout
from gradsum.proto.dtypes import HALVES
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.calls.pools import pool_of
from gradsum.worker.interfaces import Handle
from gradsum.worker.tensors.coder import Coder
from gradsum.worker.tensors.places import Staging
from gradsum.worker.tensors.staging import inbound_stream
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of
from gradsum.worker.training.hierarchical.ranks import MachineRanks, find
from gradsum.worker.training.hierarchical.sum_in_flight import Share, SumInFlight
from gradsum.worker.training.hierarchical.turns import Turns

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
