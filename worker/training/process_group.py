"""The torch.distributed backend "gradsum": sums through the service, everything else over Gloo.

A process group is a Gloo group that overrides ``allreduce``. Rules:

- The service sums for groups of several workers. They are identified by the order in which they are
  created, which torch requires to be the same on all ranks of a group.
- The service knows a group's ranks only if torch's world is the whole job. Otherwise, and for
  operations other than sums and means, Gloo is used.
- With ``GRADSUM_LOCAL=group`` a group is summed inside each machine first, if it has equally many
  ranks on each. On GPUs a call then returns when the sum is there.
- Means of integers are whole numbers, as with NCCL: frameworks need them, and Gloo has none.

Notes on torch:

- Torch holds the GIL while it calls a method that Python classes may override, even if this class
  does not override it. With Gloo's threads that is a deadlock (seen in torch 2.13). So these
  methods are passed on to a plain group, which releases the GIL.
- A compiled model would compile these methods as well, so they are excluded from it.
- Differences between torch's versions are handled in this module only.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store
from torch._compile import _disable_dynamo
from torch.distributed import ProcessGroup, ProcessGroupGloo, ReduceOp

from gradsum.errors import UsageError
from gradsum.worker.calls.allreduce import AllReduce, future_of, require_fixed
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.training.machine.allreduce import MachineAllReduce
from gradsum.worker.training.machine.ranks import MachineRanks, find

NAME: Final = "gradsum"
PLAIN: Final = """_allgather_base _reduce_scatter_base all_gather_single
all_gather_single_coalesced all_to_all_single allgather allgather_coalesced
allgather_into_tensor_coalesced alltoall alltoall_base barrier broadcast gather gather_into_tensor
gather_single recv recv_anysource reduce reduce_scatter reduce_scatter_single
reduce_scatter_single_coalesced reduce_scatter_tensor_coalesced scatter send""".split()
"""Methods that begin a call, other than sums; names of all supported versions. Which of them
torch calls with the GIL held differs between versions."""

DEVICES: Final = ["cpu", "cuda"]

_EARLY: Final = not hasattr(ProcessGroup, "_set_default_backend")
"""Before torch 2.6 the default backend is an argument of the constructor, not set afterwards."""

_PYTHON_FUTURES: Final = hasattr(ProcessGroup, "shutdown")
"""Since torch 2.7 C++ code gets the future of a Work written in Python, and groups have a
``shutdown`` method."""

_NUMBERED: Final = hasattr(ProcessGroup, "_set_sequence_number_for_group")
"""Before torch 2.14 the numbers of a group's calls must be started; since then this only warns."""


def _over_gloo(store: Store, rank: int, size: int) -> tuple[Any, ...]:
    """The constructor's arguments."""
    if _EARLY:
        return store, rank, size, ProcessGroup.Options("gloo")  # type: ignore[attr-defined]
    return store, rank, size


def _plainly(name: str) -> Callable[..., Any]:
    def call(self: GradsumGroup, *args: Any, **more: Any) -> Any:
        return getattr(self._plain, name)(*args, **more)

    return _disable_dynamo(call)


_Plain = type(
    "_Plain", (ProcessGroup,), {n: _plainly(n) for n in PLAIN if hasattr(ProcessGroup, n)}
)


class SumWork(dist.Work):
    """An all-reduce in flight, with the interface that torch waits on."""

    def __init__(self, sums: list[Sum], timeout: timedelta) -> None:
        super().__init__()
        self._sums = sums
        self._timeout = timeout
        self._done = False

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Block until the tensors hold the sums."""
        if not self._done:
            for each in self._sums:
                each.handle.wait((timeout or self._timeout).total_seconds())
                each.finish()
            self._done = True
        return True

    def is_completed(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""
        return all(each.handle.done() for each in self._sums)

    def is_success(self) -> bool:
        """Whether the call has completed without an error."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> Exception | None:
        """The error that ended a completed call, if any."""
        try:
            self.wait()
        except Exception as error:
            return error
        return None

    def result(self) -> list[torch.Tensor]:
        return [each.tensor for each in self._sums]

    def get_future(self) -> torch.futures.Future[Any]:
        """A future for callers that wait in C++."""
        last, tensors = self._sums[-1], self.result()
        device = tensors[0].device
        if len(self._sums) == 1:
            return future_of(last.handle, lambda: [last.finish()], device)
        parts = [future_of(each.handle, each.finish, device) for each in self._sums]
        return torch.futures.collect_all(parts).then(lambda _: tensors)


class GradsumGroup(_Plain):  # type: ignore[valid-type, misc]
    """A process group of all workers, or of some of them."""

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        timeout: timedelta,
        sums: AllReduce | None,
        leave: Callable[[], None] | None,
    ) -> None:
        """sums: the service's all-reduce; None to use Gloo for it, too. leave: called by
        ``shutdown``."""
        super().__init__(*(_over_gloo(store, rank, size) if _EARLY else (rank, size)))
        self._leave = leave
        self._store = store
        self._timeout = timeout
        self._sums = sums
        self._plain = ProcessGroup(*_over_gloo(store, rank, size))
        gloo = ProcessGroupGloo(store, rank, size, timeout)
        if _NUMBERED:
            gloo._set_sequence_number_for_group()
        for group in (self, self._plain):
            if not _EARLY:
                group._set_default_backend(ProcessGroup.BackendType.GLOO)
            for device in DEVICES:
                group._register_backend(torch.device(device), ProcessGroup.BackendType.GLOO, gloo)

    def getBackendName(self) -> str:
        return NAME

    def shutdown(self) -> None:
        """End the group, and leave the job if the group has joined it."""
        self._plain.shutdown()
        if self._leave is not None:
            self._leave()

    def get_group_store(self) -> Store:
        return self._store

    @_disable_dynamo
    def allreduce(self, tensors: Any, opts: Any = None, **more: Any) -> Any:
        """Sum or average through the service if it can, else over Gloo."""
        listed = [tensors] if isinstance(tensors, torch.Tensor) else tensors
        work = self._summed(listed, opts)
        return work or self._plain.allreduce(tensors, *([] if opts is None else [opts]), **more)

    @_disable_dynamo
    def allreduce_coalesced(self, tensors: list[torch.Tensor], opts: Any = None) -> Any:
        """``allreduce`` of several tensors."""
        if opts is None:
            opts = dist.AllreduceCoalescedOptions()
        return self._summed(tensors, opts) or self._plain.allreduce_coalesced(tensors, opts)

    def _summed(self, tensors: list[torch.Tensor], opts: Any) -> dist.Work | None:
        """Start the call in the service; None if the service cannot do it."""
        asked = ReduceOp.SUM if opts is None else getattr(opts, "reduceOp", opts)
        average = asked == ReduceOp.AVG
        sums = self._sums
        if sums is None or not (average or asked == ReduceOp.SUM):
            return None
        if not tensors or not all(map(sums.takes, tensors)):
            return None
        begun = [sums.begin(tensor, average=average) for tensor in tensors]
        work = SumWork(begun, _timeout(opts) or self._timeout)
        return work if _PYTHON_FUTURES else _native_work(work)


def _native_work(work: SumWork) -> Any:
    """The same call as a Work of C++, for versions of torch that cannot use the Python one."""
    from torch._C._distributed_c10d import _create_work_from_future  # type: ignore[attr-defined]

    return _create_work_from_future(work.get_future())


def _timeout(opts: Any) -> timedelta | None:
    """The caller's timeout, if one was given."""
    given: timedelta | None = getattr(opts, "timeout", None)
    return given if given is not None and given > timedelta(0) else None


def register(join: Callable[[int, int], tuple[Client, Callable[[], None] | None]]) -> None:
    """Register the backend with torch.

    join: called with (rank, size); returns this process's client, and a function that leaves the
    job if the call has joined it, else None.
    """

    def create(options: Any, _: Any) -> GradsumGroup:
        ranks = tuple(options.global_ranks_in_group or range(options.group_size))
        client, leave = join(options.group_rank, options.group_size)
        sums = _sums(client, options.group_rank, ranks, options.store)
        return GradsumGroup(
            options.store, options.group_rank, options.group_size, options.timeout, sums, leave
        )

    dist.Backend.register_backend(NAME, create, extended_api=True, devices=DEVICES)


def _sums(client: Client, place: int, ranks: tuple[int, ...], store: Store) -> AllReduce | None:
    """The service's all-reduce for a group of these ranks, in which this process is at ``place``;
    None if Gloo must do it."""
    session = client.session
    require_fixed(session, "torch.distributed")
    whole = ranks == tuple(range(session.size))
    known = whole or (dist.is_initialized() and dist.get_world_size() == session.size)
    if not known or len(ranks) == 1 < session.size:
        return None
    if ranks[place] != session.rank:
        raise UsageError(
            f"the process group has this process as rank {ranks[place]}, gradsum as rank "
            f"{session.rank}",
            hint="leave out rank= and world_size= in init_process_group() and gradsum.init(): both "
            "get them from the launcher",
        )
    if whole:
        device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
        client.machines = find(session, device, ready=True)
    machines: MachineRanks | None = client.machines and client.machines.among(ranks)
    kind = AllReduce if machines is None else MachineAllReduce
    if whole:
        found = kind(client, session.next_group("group"))
    else:
        found = kind.among(client, ranks, "group")
    if isinstance(found, MachineAllReduce) and machines is not None:
        found.connect(machines, store)
    return found
