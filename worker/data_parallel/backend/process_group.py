"""The process group of the backend "gradsum": chooses the engine that runs each call.

- With ``GRADSUM_LOCAL=group`` a group is summed inside each machine first, if it has equally many
  ranks on each. On GPUs a call then blocks until the sum has arrived, unless it is a bucket of DDP.
- With NCCL, the calls of DDP and FSDP2 have a path of their own (model_calls.py), and NCCL runs the
  sums within the capture of a CUDA graph.
- With the setting ``collectives``, the exchange carries all-gathers and reduce-scatters between
  machines (sharded_calls.py).
- With keys, a group that spans machines gives Gloo and NCCL no payload for another machine. The
  exchange carries all those calls (sealed/), and what it cannot carry is refused.
- Each call has one record (open_calls.py), which order, stalls, losses and barriers read.
- A group that replaces NCCL keeps its order among all of these calls (order.py).
- The callbacks of a script's futures may start collectives (callbacks.py).
- Dispatch modes see a carried call as torch's own operator (dispatch_modes.py).
- With the setting ``verify``, Gloo or NCCL also sums samples of the first carried calls (verify/).
- Exit handlers that run after the worker has left the job sum with Gloo or NCCL.
- Means of integers are integers, as with NCCL: frameworks need them, and Gloo has none.
- For accelerators other than GPUs, Gloo works on host copies.
- Collectives over Gloo are adapted to accept the same shapes as NCCL, because libraries work around
  Gloo's restrictions only if the backend is named "gloo".

Notes on torch:

- Torch holds the GIL while it calls a method that Python classes may override, even if this class
  does not override it. With Gloo's threads that is a deadlock (seen in torch 2.13). So these
  methods are forwarded to a plain group, which releases the GIL.
- A compiled model would compile these methods as well, so they are excluded from Dynamo.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple, cast

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup, ReduceOp

from gradsum.errors import GradsumError, UsageError
from gradsum.worker.calls.allreduce import (
    AllReduce,
    announce_captured_sums,
    await_small_input,
    require_no_completion,
)
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.c10d import (
    FLAT_COLLECTIVES,
    Store,
    register_backends,
    share_name,
)
from gradsum.worker.compat.ddp import find_hook_group, get_comm_hooks, is_inside_join
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.overrides import END_COALESCING, START_COALESCING, overrides
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.compat.stack import (
    JOIN,
    P2P_BATCH,
    POWERSGD,
    Origin,
    find_argument,
    find_origin,
)
from gradsum.worker.data_parallel.backend.async_scatters import ScatterWork
from gradsum.worker.data_parallel.backend.compared_shards import ShardRoutes
from gradsum.worker.data_parallel.backend.compared_sums import is_diverted, start_adapted_sum
from gradsum.worker.data_parallel.backend.comparison import Route
from gradsum.worker.data_parallel.backend.dispatch_modes import (
    dispatch_call,
    intercept_operators,
    must_dispatch,
)
from gradsum.worker.data_parallel.backend.gloo_links import GlooLinks
from gradsum.worker.data_parallel.backend.group_base import GroupBase
from gradsum.worker.data_parallel.backend.host_copies import needs_host_copies, run_on_host
from gradsum.worker.data_parallel.backend.job_start import JobStart
from gradsum.worker.data_parallel.backend.late_division import LateDivision
from gradsum.worker.data_parallel.backend.lost_ranks import LossWatch, WatchedGroup
from gradsum.worker.data_parallel.backend.model_calls import Caller, ModelCalls, explain_model
from gradsum.worker.data_parallel.backend.nccl_links import NcclLinks
from gradsum.worker.data_parallel.backend.open_calls import TRANSFERS, OpenCall, OpenCalls
from gradsum.worker.data_parallel.backend.order import CallOrder
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.same_scales import SameScales, ScaledSum
from gradsum.worker.data_parallel.backend.sealed.calls import SealedCalls
from gradsum.worker.data_parallel.backend.sealed.requests import READERS, Request, list_arguments
from gradsum.worker.data_parallel.backend.sealed.route import SealedRoute
from gradsum.worker.data_parallel.backend.sharded_calls import ShardedCalls
from gradsum.worker.data_parallel.backend.stalls import StallMonitor
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout
from gradsum.worker.data_parallel.backend.verify.group import GroupSampler, SampledCall
from gradsum.worker.data_parallel.backend.work import (
    BatchWork,
    CarriedWork,
    ChainedWork,
    HandledWork,
    SumWork,
)
from gradsum.worker.data_parallel.ddp.torch_drift import GroupChecks, watch_forwards
from gradsum.worker.data_parallel.hierarchical.allreduce import MachineAllReduce
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums
from gradsum.worker.data_parallel.sharded.calls import Call
from gradsum.worker.data_parallel.slow_paths import explain_group
from gradsum.worker.features.conflicts import ALL_REDUCES
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.nan_guard import NanGuard
from gradsum.worker.steps.traffic import traffic
from gradsum.worker.tensors.accelerators import find_accelerator_type, is_capturing
from gradsum.worker.tensors.nested import list_tensors
from gradsum.worker.tensors.shared_gpus import TORCH_LOCAL_RANK, check_gpu

_ROUTES: Final = {
    "_forward_barrier": "barrier",
    "_forward": """all_to_all_single alltoall_base broadcast gather gather_into_tensor
        gather_single monitored_barrier reduce reduce_scatter reduce_scatter_single_coalesced
        reduce_scatter_tensor_coalesced scatter""",
    "_forward_flat": " ".join((*FLAT_COLLECTIVES, "all_gather_single", "reduce_scatter_single")),
    "_forward_checked": """all_gather_single_coalesced allgather_coalesced
        allgather_into_tensor_coalesced recv_anysource""",
    "_forward_p2p": "recv send",
    "_forward_lists": "allgather alltoall",
}
"""The collectives other than all-reduce, with their names in all supported versions of torch, by
the method of GradsumGroup that forwards them."""

_ALL_TO_ALL: Final = (
    "all_to_all_single" if hasattr(ProcessGroup, "all_to_all_single") else "alltoall_base"
)
_FORWARDED: Final = ("forwarded",)  # the kind of all calls that ranks match by their order alone
_BITWISE: Final = (ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR)


class GroupParts(NamedTuple):
    """What a group is made of. creation.py chooses the parts, and connects them to other ranks."""

    client: Client
    calls: OpenCalls
    links: GlooLinks
    timeouts: dict[str, BackendTimeout]  # for "cpu", and with NCCL for "cuda"
    nccl: Any = None  # the backend for CUDA tensors; without it, Gloo serves them
    nccl_links: NcclLinks | None = None
    device: torch.device | None = None
    sums: AllReduce | None = None
    excluded_devices: Collection[str] = ()  # the types whose tensors ``sums`` does not get
    models: ModelCalls | None = None
    shards: ShardedCalls | None = None
    sealed: SealedCalls | None = None
    drift: GroupChecks | None = None
    division: LateDivision | None = None
    scales: SameScales | None = None
    route: Route | None = None
    sampler: GroupSampler | None = None
    losses: LossWatch | None = None
    job_start: JobStart | None = None
    is_replacement: bool = False
    keeps_order: bool = False
    leave: Callable[[], None] | None = None  # leaves the job, if the group has joined it


class _Request(NamedTuple):
    """The options of an all-reduce.

    Attributes:
        after_division: Under ``divide_last``, gets what to call once the caller has divided.
    """

    op: Any
    timeout: timedelta | None
    is_async: bool
    after_division: list[Callable[[], None]] | None = None
    method: str = "allreduce"


def _read_all_reduce(
    args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[list[torch.Tensor], _Request]:
    """Return the tensors and options of any overload of ``allreduce``."""
    given = dict(zip(("tensors", "opts", "timeout"), args, strict=False), **kwargs)
    tensors = given.get("tensors", given.get("tensor", []))
    if isinstance(tensors, torch.Tensor):
        tensors = [tensors]
    opts = given.get("opts", given.get("op", ReduceOp.SUM))
    op = getattr(opts, "reduceOp", opts)
    timeout = getattr(opts, "timeout", given.get("timeout"))
    return tensors, _Request(op, timeout, getattr(opts, "asyncOp", True))


def _is_plain_sum(op: Any) -> bool:
    """Return whether an all-reduce has an operation that the servers run."""
    return bool(op == ReduceOp.SUM or op == ReduceOp.AVG)


def _list_kinds(tensors: list[torch.Tensor], op: Any) -> Iterator[Hashable]:
    """Yield what the ranks use, besides its order, to match each tensor of an all-reduce."""
    for tensor in tensors:
        if _is_plain_sum(op) and not tensor.is_sparse:
            yield tensor.dtype, tensor.numel()
        else:
            yield from _FORWARDED


def _call(
    start: Callable[..., Any], name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    """Start a call that Gloo or NCCL runs, on host copies if neither accepts its tensors."""
    traffic.count_forwarded(name, [*args, *kwargs.values()])
    if needs_host_copies([*args, *kwargs.values()]):
        return run_on_host(start, name, args, kwargs)
    return start(*args, **kwargs)


def _make_method(route: str, name: str) -> Callable[..., Any]:
    has_payload = name in READERS or name in TRANSFERS

    def method(self: GradsumGroup, *args: Any, **kwargs: Any) -> Any:
        shards = self.parts.shards
        is_shard_call = shards is not None and name in shards.methods
        arguments = [*args, *kwargs.values()]
        tensors = list_tensors(arguments) if has_payload else []
        sealed = self._find_sealed(tensors) if has_payload else None
        if (is_shard_call or sealed is not None) and must_dispatch(tensors if sealed else ()):
            return dispatch_call(self, name, *args, **kwargs)
        self._admit_call(() if name in TRANSFERS else _FORWARDED)
        for timeout in self.parts.timeouts.values():
            timeout.follow_backend()
        backward_calls.note_call()
        if shards and is_shard_call and (carried := shards.choose_call(name, args, kwargs)):
            if self._shard_routes is not None and self._shard_routes.is_diverted(carried):
                return self._divert(self._shard_routes, carried)
            return self._carry(shards, carried, name)
        call = self._open_call(name, arguments)
        start = partial(getattr(self, route), call, name)
        if name in TRANSFERS and sealed is not None:
            return self._seal_transfer(sealed, call, name, list_arguments(args, kwargs))
        if name in TRANSFERS:
            self._order.begin_transfer(call, arguments, is_nccl=True)
            return _call(start, name, args, kwargs)
        if sealed is not None:
            request = self._read_request(sealed, name, list_arguments(args, kwargs), tensors)
            self._order.begin_call(call, tensors)
            return self._order.add_call(call, sealed.start_call(self, call, request, name))
        self._order.begin_call(call, [args, kwargs], is_nccl=self.has_nccl)
        work = _call(start, name, args, kwargs)
        self._follow_nccl(call, work)
        return self._order.add_call(call, work, is_nccl=self.has_nccl)

    return untraced(method)


_Forwarding = type(
    "_Forwarding",
    (GroupBase,),
    {
        name: _make_method(route, name)
        for route, names in _ROUTES.items()
        for name in names.split()
        if hasattr(ProcessGroup, name)
    },
)


class GradsumGroup(_Forwarding):  # type: ignore[valid-type, misc]
    """A process group that runs all-reduce on gradsum's servers and forwards other collectives."""

    def __init__(self, store: Store, rank: int, size: int, parts: GroupParts) -> None:
        super().__init__(store, rank, size, parts.device)
        self.parts = parts
        self.has_nccl = parts.nccl is not None
        self.gpu_calls: int | None = 0  # its collectives on GPUs, or None after a send or receive
        self.is_replacement = parts.is_replacement
        self.job_start = parts.job_start
        self._calls = parts.calls
        self._abort_error: GradsumError | None = None
        self._gloo_works: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._rank_count: Any = None  # the Work with which join() has last counted active ranks
        self._divisors: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        self._training_thread = threading.current_thread()
        self._excluded_devices = {"meta", *parts.excluded_devices}
        self._shard_routes: ShardRoutes | None = None
        if parts.shards is not None and parts.route is not None and parts.route.covers_shards:
            self._shard_routes = ShardRoutes(parts.route, parts.shards, parts.calls, rank)

        gloo = parts.links.backend
        nccl = parts.nccl
        self._backend = gloo if nccl is None else nccl
        for group, cuda in ((self, nccl), (self._plain, nccl), (self._gloo, None)):
            register_backends(group, gloo, cuda, find_accelerator_type())
        share_name(self.stand_in, gloo)

        session = parts.client.session
        timeout = parts.timeouts["cuda" if self.has_nccl else "cpu"]
        is_debugged = dist.get_debug_level() == dist.DebugLevel.DETAIL  # type: ignore[attr-defined]
        is_strict = session.settings.drop_in or is_debugged
        # A Work that the script keeps holds the monitor, and must not keep the store's port open.
        self._monitor = StallMonitor(session, weakref.proxy(store), self._calls, timeout, is_strict)
        self._order = CallOrder(session, timeout, self._calls, self._monitor, parts.keeps_order)
        self._callbacks = self._order.callbacks
        self._sealed: SealedRoute | None = None
        if parts.sealed is not None:
            engines = parts.timeouts, parts.nccl_links, self._plain
            self._sealed = SealedRoute(parts.sealed, self._calls, self._order, *engines)
            intercept_operators(self)
        self._watched = WatchedGroup(self._plain, self._calls)
        if parts.losses is not None:
            parts.losses.add_group(self._watched)

        if parts.models is not None:
            watch_forwards(self, _begin_forward)
        elif size > 1 and type(parts.sums) is AllReduce:
            reason = "their process group has no NCCL"
            remedy = "give each rank a GPU of its own, and the process group the backend nccl"
            watch_forwards(self, partial(explain_model, parts.client, reason, remedy=remedy))
        if parts.sums is not None and size > 1:
            watch_forwards(self, _prepare_division)
        if parts.drift is not None:
            parts.drift.follow(self)

    @raises_runtime_errors
    def _admit_call(self, kinds: Iterable[Hashable]) -> None:
        """Raise unless a call may enter the group now, and from this thread."""
        if self._abort_error is not None:
            raise self._abort_error.renew()
        require_no_completion(self.parts.client.session)
        self._callbacks.record_call(kinds)

    def _open_call(self, name: str, arguments: Any) -> OpenCall:
        """Create the record of a call that enters the group."""
        gpu = _find_gpu(arguments) if self.has_nccl else None
        if gpu is not None:
            check_gpu(self.parts.client.session, gpu, TORCH_LOCAL_RANK)
            if self.gpu_calls is not None:
                self.gpu_calls = None if name in TRANSFERS else self.gpu_calls + 1
            if name not in TRANSFERS and self.parts.nccl_links is not None:
                self.parts.nccl_links.has_had_collective = True
        call = OpenCall(name, self._calls.peers, gpu)
        self.parts.client.session.hangs.group_call = call.since, call.peers
        return call

    def begin_forward(self, ddp: Any) -> None:
        """Record that a DDP model of this group starts a pass, and on which thread."""
        if not is_in_backward():
            self._training_thread = threading.current_thread()
        if get_comm_hooks(ddp):
            self._callbacks.has_hook = True
        if self.parts.models is not None:
            self.parts.models.begin_forward(ddp)

    def prepare_division(self, ddp: Any) -> None:
        """Choose when a DDP model divides the gradients of the pass that it starts."""
        if self._rank_count is not None and is_inside_join(ddp):
            self._divisors[ddp] = self._rank_count  # the reducer keeps only its C++ part alive
        if self.parts.division is not None and ddp.process_group is self:
            self.parts.division.begin_forward(ddp)

    def _is_between_passes(self) -> bool:
        """Return whether the caller is the thread that trains, outside of a backward pass."""
        if not self._training_thread.is_alive():
            self._training_thread = threading.main_thread()
        return threading.current_thread() is self._training_thread and not is_in_backward()

    def set_timeout(self, timeout: timedelta) -> None:
        """Change the timeout of later calls."""
        self._plain.set_timeout(timeout)
        for each in self.parts.timeouts.values():
            each.set_timeout(timeout)

    def _get_timeout(self, call: OpenCall) -> BackendTimeout:
        return self.parts.timeouts["cpu" if call.uses_gloo else "cuda"]

    def abort(self) -> None:
        """Make the group's running and later calls raise. The job and its other groups go on."""
        parts = self.parts
        error = UsageError("the process group has been aborted", hint="create a new group")
        self._abort_error = error
        self._monitor.stop_comparing()
        self._order.forget_calls()
        if parts.sampler is not None:
            parts.sampler.abort()
        if parts.scales is not None:
            parts.scales.abort()
        # NCCL's aborted kernels leave invalid values, which must not reach other ranks.
        if parts.sums is not None:
            parts.sums.abort(error)
        if parts.shards is not None:
            parts.shards.abandon(error)
        if parts.sealed is not None:
            parts.sealed.abandon(error)
        if parts.models is not None:
            parts.models.abort(error)
        self._forward(self._open_call("abort", ()), "abort")
        self._interrupt_gloo()
        if parts.shards is not None:
            parts.shards.release_abandoned()

    def _interrupt_gloo(self) -> None:
        """Make Gloo's running calls raise. It has no abort, and runs NCCL's barriers too."""
        works = [reference() for reference in self._gloo_works.valuerefs()]
        if any(work is not None and not work.is_completed() for work in works):
            self._watched.disconnect_gloo()

    @raises_runtime_errors
    def shutdown(self) -> None:
        """Shut down the group, and leave the job if the group has joined it."""
        self._monitor.stop_comparing()
        with ExitStack() as stack:  # the order may raise the error of a call
            if self.parts.leave is not None:
                stack.callback(self.parts.leave)
            stack.callback(self._close_parts)
            self._order.close()

    def _close_parts(self) -> None:
        self._monitor.stop()
        self._callbacks.close()
        if self.parts.sampler is not None:
            self.parts.sampler.close()
        if self.parts.sealed is not None:
            self.parts.sealed.prepare_to_leave(0.0)
            self.parts.sealed.close()
        if self.parts.shards is not None:
            self.parts.shards.prepare_to_leave(0.0)
            self.parts.shards.close()
            self._calls.forget_last_nccl()
        if self.has_nccl and self.parts.sums is not None and self.parts.sums.has_failed():
            self.abort()  # NCCL's shutdown would wait for the lost rank
            return
        if self.parts.losses is not None:
            self.parts.losses.disconnect_if_incomplete(self._watched)
        self._plain.shutdown()

    # -- all-reduce ----------------------------------------------------------------------------

    @untraced
    @raises_runtime_errors
    def allreduce(
        self, *args: Any, after_division: list[Callable[[], None]] | None = None, **kwargs: Any
    ) -> Any:
        """All-reduce on the servers if possible, else with Gloo or NCCL. Accepts all overloads."""
        tensors, request = _read_all_reduce(args, kwargs)
        if self._must_dispatch_sum(tensors, request.op):
            return dispatch_call(self, "allreduce", *args, after_division=after_division, **kwargs)
        self._admit_call(_list_kinds(tensors, request.op))
        request = request._replace(after_division=after_division)
        call = self._open_call("all_reduce", tensors)
        origin = find_origin(self)
        is_captured = self._is_captured(call)
        caller = None if is_captured else self._find_caller(call, origin, tensors, request)
        is_bucket = caller is not None and caller.shards is None
        if not is_bucket and not origin.is_autograd:
            backward_calls.note_call()
        if is_captured:
            scaled = self._match_scale(origin, tensors, request)
            work = _call(partial(self._forward, call, "allreduce"), "allreduce", args, kwargs)
            return work if scaled is None else scaled.follow_work(work)

        self._inspect_sum(origin, tensors)
        self._order.begin_call(call, tensors)
        if (scaled := self._match_scale(origin, tensors, request)) is not None:
            request = request._replace(after_division=scaled.checks)
        work = None
        if caller is not None and (is_bucket or not origin.is_wrapped):
            work = self._start_model_sum(call, tensors[0], request, caller)
        elif len(tensors) == 1:  # several tensors in one call are also added to each other
            work = self._start_sums(call, tensors, request, caller)
        is_nccl = False
        if work is None:
            work = self._forward_sum(call, "allreduce", tensors, request.op, args, kwargs)
            is_nccl = not call.uses_gloo and not self._seals_sum(call)
        if scaled is not None:
            work = scaled.follow_work(work)
        work = self._order.add_call(call, work, is_nccl=is_nccl)

        if origin.module == JOIN and tensors[0].shape == (1,) and request.is_async:
            self._rank_count = work
        if origin.module == POWERSGD and work is not None:
            # Its callbacks start all-reduces and wait for them. Those of a completed future run on
            # this thread, as with NCCL, and so in the same order on all ranks.
            work.get_future().wait()
        return work

    @untraced
    @raises_runtime_errors
    def allreduce_coalesced(self, tensors: list[torch.Tensor], opts: Any = None) -> Any:
        """All-reduce each of several tensors, and return a single Work."""
        if opts is None:
            opts = dist.AllreduceCoalescedOptions()
        if self._must_dispatch_sum(tensors, opts.reduceOp):
            return dispatch_call(self, "allreduce_coalesced", tensors, opts)
        self._admit_call(_list_kinds(tensors, opts.reduceOp))
        backward_calls.note_call()
        call = self._open_call("all_reduce", tensors)
        method = "allreduce_coalesced"
        if self._is_captured(call):
            return _call(partial(self._forward, call, method), "allreduce", (tensors, opts), {})
        self._inspect_gradients(tensors)
        traffic.count_all_reduce(tensors)
        self._order.begin_call(call, tensors)
        request = _Request(
            opts.reduceOp, opts.timeout, getattr(opts, "asyncOp", True), method=method
        )
        if (work := self._start_sums(call, tensors, request, None)) is not None:
            if self.parts.models is not None:
                self.parts.models.explain_call(
                    find_origin(self), tensors, is_async=request.is_async
                )
            return self._order.add_call(call, work)
        work = self._forward_sum(call, method, tensors, request.op, (tensors, opts), {})
        is_nccl = self.has_nccl and not self._seals_sum(call)
        return self._order.add_call(call, work, is_nccl=is_nccl)

    def _seals_sum(self, call: OpenCall) -> bool:
        """Return whether a sum that the servers do not run takes the general path."""
        return self._sealed is not None and not call.is_diverted

    def _must_dispatch_sum(self, tensors: list[torch.Tensor], op: Any) -> bool:
        if self._find_sealed(tensors) is not None:
            return must_dispatch(tensors)
        return _is_plain_sum(op) and must_dispatch()

    def _is_captured(self, call: OpenCall) -> bool:
        """Return whether a call is part of a CUDA graph and goes to NCCL, and announce that."""
        is_captured = not call.uses_gloo and is_capturing(call.device)
        if is_captured and self._sealed is not None:
            self._sealed.require_carriable("all_reduce", call.device, [])
        if is_captured and self.parts.models is not None:
            announce_captured_sums(self.parts.client, self.rank())
        return is_captured

    def _find_caller(
        self, call: OpenCall, origin: Origin, tensors: list[torch.Tensor], request: _Request
    ) -> Caller | None:
        """Return the model that has called an all-reduce, if the group has a path for models."""
        if self.parts.models is None or len(tensors) != 1:
            return None
        timeout = self._get_timeout(call).timeout.total_seconds()
        return self.parts.models.find_caller(origin, tensors[0], timeout, is_async=request.is_async)

    def _inspect_sum(self, origin: Origin, tensors: list[torch.Tensor]) -> None:
        """Show an all-reduce to the group's checks."""
        parts = self.parts
        if parts.drift is not None:
            parts.drift.count_all_reduce()
            if origin.shards is not None and is_in_backward():
                parts.drift.count_shard_reduction(origin.shards)
        self._inspect_gradients(tensors)
        traffic.count_all_reduce(tensors)

    def _match_scale(
        self, origin: Origin, tensors: list[torch.Tensor], request: _Request
    ) -> ScaledSum | None:
        """Scale a sum that may be a bucket on other ranks, and return what undoes that."""
        scales = self.parts.scales
        if scales is None or len(tensors) != 1 or request.op != ReduceOp.SUM:
            return None
        if origin.shards is not None or self._calls.batch is not None:
            return None
        if not tensors[0].is_floating_point() and not tensors[0].is_complex():
            return None
        if not scales.begin_sum(
            tensors[0],
            is_admitted=request.after_division is not None,
            in_backward=is_in_backward(),
            is_joined=origin.module == JOIN,
        ):
            return None
        scaled = ScaledSum(tensors[0], self.size())
        scaled.scale_input()
        return scaled

    def _start_model_sum(
        self, call: OpenCall, tensor: torch.Tensor, request: _Request, caller: Caller
    ) -> Any:
        """Like ``_start_sums``, but do not hold up the backward pass of DDP or FSDP2."""
        models = cast(ModelCalls, self.parts.models)  # it has found the caller
        self._order.follow_in_backward(call)
        is_shard = caller.shards is not None  # DeferredShards needs an alias
        work = self._start_sums(call, [tensor.data if is_shard else tensor], request, caller)
        if not is_shard:
            models.end_bucket(caller)
        elif isinstance(work, SumWork):
            late = models.defer_shards(caller, tensor, work.wait)
            if call.sampled and late is not None:
                call.sampled.follow_late_sum(late)
            return HandledWork()
        return work

    def _inspect_gradients(self, tensors: list[torch.Tensor]) -> None:
        """Record a sum within a backward pass, and show its inputs to ``nan_guard``."""
        if is_in_backward():
            self.parts.client.features.announce(ALL_REDUCES)
            if guard := self.parts.client.features.find(NanGuard):
                guard.inspect_contribution(tensors)

    def _start_sums(
        self, call: OpenCall, tensors: list[torch.Tensor], request: _Request, caller: Caller | None
    ) -> Any:
        """Start an all-reduce on the servers and return its Work, or None if it is unsupported."""
        sums, op = self.parts.sums, request.op
        average = op == ReduceOp.AVG
        if sums is None or self._calls.batch or not tensors or not _is_plain_sum(op):
            return None
        if any(t.device.type in self._excluded_devices or not sums.supports(t) for t in tensors):
            return None
        if default.has_exited or (self.parts.sealed and self.parts.client.session.closed):
            return None
        if self.parts.route is not None and is_diverted(self.parts.route, tensors, average):
            call.is_diverted = True
            forward = partial(self._forward, call)
            return start_adapted_sum(forward, self.size(), call.uses_gloo, tensors, average)
        start = partial(self._push_sums, sums, call, tensors, request, caller)
        return self.run_with_hooks(request.method, tensors, [], start, is_async=request.is_async)

    @profiled("gradsum::all_reduce")
    def _push_sums(
        self,
        sums: AllReduce,
        call: OpenCall,
        tensors: list[torch.Tensor],
        request: _Request,
        caller: Caller | None,
    ) -> Any:
        average = request.op == ReduceOp.AVG
        timeout, limit = self._get_timeout(call).choose_limits(request.timeout)
        if isinstance(sums, MachineAllReduce):
            sums.timeout = limit
        self._monitor.require_agreement()
        series = None
        if caller is not None and self.parts.models is not None:
            series = self.parts.models.find_series(caller, tensors[0], limit)
        if isinstance(sums, MachineAllReduce) and caller is None and request.is_async:
            explain_group(self.parts.client, tensors)
        if not isinstance(series, GpuSums) or series.is_spread:
            traffic.count_served(tensors)
        if self.parts.sampler is not None:
            call.sampled = self.parts.sampler.sample_sums(
                tensors, average, self._sum_samples, divides_last=request.after_division is not None
            )
        if series is None and not request.is_async and not isinstance(sums, MachineAllReduce):
            await_small_input(tensors)
        started = [sums.begin(tensor, average=average, series=series) for tensor in tensors]
        call.is_bucket = isinstance(series, GpuSums)
        work = self._calls.add_sums(call, started, timeout, limit)
        if (caller is None or caller.is_foreign) and not call.is_ordered:
            if call.uses_gloo:
                work.create_script_future = self._callbacks.create_future
            else:
                self._callbacks.serve_gpu_call(work)
        self._monitor.start()
        if call.sampled and request.after_division is not None:
            request.after_division.append(call.sampled.sample_results)
        elif call.sampled:
            call.sampled.follow_work(work)
        self._warm_up(work, tensors[0].device)
        return work

    def _sum_samples(self, samples: torch.Tensor) -> Any:
        """Start an all-reduce of ``--verify`` without the servers, unseen by the script's hooks."""
        call = self._open_call("all_reduce", [samples])
        if self._sealed is not None:
            return self._sealed.start_samples(call, samples)
        backend = self.parts.links.backend if call.uses_gloo else self.parts.nccl
        options = dist.AllreduceOptions()
        start = partial(self._calls.forward, call, backend, "allreduce", [samples], options)
        work = self._launch(call, start, call.device)
        if self.parts.nccl_links is not None and not call.uses_gloo:
            self.parts.nccl_links.needs_warm_up = False
        return work

    def _warm_up(self, work: Any, device: torch.device) -> None:
        """Connect NCCL if a call that it has not run would have been its first."""
        if device.type == "cuda" and (links := self._find_cold_links()):
            work.wait()  # NCCL's first call blocks too
            index = cast("int | None", device.index)  # the device of a batch may have none
            links.warm_up(self._store, None if index is None else device)

    def _find_cold_links(self) -> NcclLinks | None:
        """Return NCCL's links if the running call must connect them. Sums of gradients need not."""
        links = self.parts.nccl_links
        if links is None or not links.needs_warm_up or default.has_exited:
            return None
        return links if self._is_between_passes() else None

    def _forward_sum(
        self,
        call: OpenCall,
        method: str,
        tensors: list[torch.Tensor],
        op: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Forward an all-reduce. Gloo gets the sparse and bitwise ones, which NCCL rejects."""
        if self._seals_sum(call) and (sealed := self._find_sealed(tensors)) is not None:
            request = self._read_request(sealed, method, list_arguments(args, kwargs), tensors)
            return sealed.start_call(self, call, request, method)
        start = partial(self._forward, call, method)
        is_rejected = any(t.is_sparse for t in tensors) or any(op == each for each in _BITWISE)
        if is_rejected and method == "allreduce":
            start = partial(self._calls.forward, call, self._gloo, method)
            call.uses_gloo = True
        work = _call(start, "allreduce", args, kwargs)
        self._follow_nccl(call, work)
        return work

    @overrides(START_COALESCING)
    def _begin_batch(self, device: torch.device) -> None:
        """Begin a batch of coalesced NCCL calls.

        Torch waits only for the Work from ``_end_batch``, so NCCL also runs the batch's
        all-reduces.
        """
        getattr(self._plain, START_COALESCING)(device)
        self._calls.begin_batch()

    @overrides(END_COALESCING)
    def _end_batch(self, device: torch.device) -> Any:
        call, batch = self._calls.end_batch()
        work = self._forward(call, END_COALESCING, device)
        if self.parts.nccl_links is not None and work is not None:
            self.parts.nccl_links.needs_warm_up = False
        if batch.has_nccl_collective:
            self._calls.set_last_nccl(work)
        for run in batch.carried:
            run()
        scatters = [each for each in batch.works if isinstance(each, ScatterWork)]
        if scatters and len(batch.works) == 1 and not batch.has_forwarded:
            work = scatters.pop()
        for scatter in scatters:  # the batch has only one Work, for which any stream may wait
            scatter.wait()
            if scatter.end is not None:
                scatter.end.wait()
        if batch.carried and work is None:
            work = HandledWork()
        if batch.carried and self._sealed is None:
            self._warm_up(work, device)
        is_nccl = self.has_nccl
        if batch.transfers or batch.launched:
            others = batch.launched if work is None else [work, *batch.launched]
            work = BatchWork(batch.transfers, others)
            is_nccl = False
        self._order.begin_call(call, batch.tensors, is_nccl=is_nccl)
        return self._order.add_call(call, work, is_nccl=is_nccl)

    # -- the general path ----------------------------------------------------------------------

    def _find_sealed(self, tensors: list[torch.Tensor]) -> SealedRoute | None:
        """Return the general path, unless Gloo or NCCL may have these tensors."""
        if self._sealed is None or (tensors and all(tensor.is_meta for tensor in tensors)):
            return None
        return self._sealed

    def _read_request(
        self, sealed: SealedRoute, method: str, values: list[Any], tensors: list[torch.Tensor]
    ) -> Request:
        request = sealed.read_request(method, values, tensors)
        if request.operation == "REDUCE_SCATTER":
            self._inspect_gradients(request.inputs)
        return request

    def _seal_transfer(
        self, sealed: SealedRoute, call: OpenCall, name: str, values: list[Any]
    ) -> Any:
        """Start a send or receive. NCCL keeps those between the GPUs of one machine."""
        if call.uses_gloo:
            return sealed.start_transfer(self, call, name, values)

        def start() -> Any:
            sealed.prepare_batch(call.device)
            if sealed.keeps_on_nccl(call, name, values):
                self._order.begin_transfer(call, values[0], is_nccl=True)
                work = _call(partial(self._forward, call, name), name, tuple(values), {})
            else:
                work = sealed.start_transfer(self, call, name, values)
            if self._calls.batch is not None:
                self._calls.batch.tensors += values[0]
            return work

        return self._join_batch(call.device, start)

    # -- other collectives ---------------------------------------------------------------------

    def _carry(self, shards: ShardedCalls, call: Call, method: str) -> Any:
        """Start an all-gather or reduce-scatter on the exchange."""
        if call.op:
            self._inspect_gradients([tensor for pair in call.pairs for tensor in pair.full])
        opened = self._open_call(call.name, [pair.full for pair in call.pairs])
        timeout = self._get_timeout(opened).timeout
        if call.timeout is not None and call.timeout > timedelta(0):
            timeout = call.timeout
        self._order.begin_call(opened, call.pairs)
        start = partial(
            shards.start_call,
            call,
            timeout.total_seconds(),
            is_batched=self._calls.batch is not None,
            group=self,
        )
        if self.parts.sampler is not None:
            start = partial(self._sample_shards, self.parts.sampler, call, start)
        work = self.run_with_hooks(method, call.inputs, call.outputs, start, is_async=call.is_async)
        if isinstance(work, CarriedWork) and call.device.type == "cpu":
            work.create_script_future = self._callbacks.create_future
        if self._sealed is None and self._calls.batch is None:  # or no later call needs NCCL
            self._warm_up(work, call.device)
        return self._order.add_call(opened, work)

    def _divert(self, routes: ShardRoutes, call: Call) -> Any:
        """Give Gloo or NCCL an all-gather or reduce-scatter that ``--compare-all`` times there."""
        if call.op:
            self._inspect_gradients(call.inputs)
        traffic.count_forwarded(call.name, [call.inputs, call.outputs])
        opened = self._open_call(call.name, call.inputs)
        self._order.begin_call(opened, call.pairs)
        work, is_nccl = routes.start_call(call, partial(self._forward, opened))
        self._follow_nccl(opened, work)
        return self._order.add_call(opened, work, is_nccl=is_nccl)

    def _sample_shards(self, sampler: GroupSampler, call: Call, start: Callable[[], Any]) -> Any:
        """Call ``start`` between the samples that ``--verify`` takes of its input and result."""
        sampled = SampledCall()
        is_nccl = self.has_nccl and call.device.type == "cuda"

        def sample_inputs() -> None:
            if is_nccl:  # as the carried call will, since an earlier one may write its input
                self._calls.wait_for_nccl()
            sampler.sample_shards(call, sampled, self._sum_samples)

        batch = self._calls.batch
        if batch is not None and is_nccl:
            batch.carried.append(sample_inputs)
            work = start()
            pending = work if isinstance(work, ScatterWork) else None
            batch.carried.append(partial(sampled.follow_work, pending))
            return work
        sample_inputs()
        work = start()
        if sampled and isinstance(work, HandledWork) and work.late_sum is not None:
            sampled.follow_late_sum(work.late_sum)
        elif sampled:
            sampled.follow_work(work)
        return work

    def _follow_nccl(self, call: OpenCall, work: Any) -> None:
        """Note that a forwarded collective on a GPU connects NCCL, and precedes carried calls."""
        if call.uses_gloo or call.device is None:
            return
        if self.parts.nccl_links is not None:
            self.parts.nccl_links.needs_warm_up = False
        shards = self.parts.shards
        if shards is not None and shards.is_connected and not is_capturing(call.device):
            self._calls.set_last_nccl(work)

    def _forward(self, call: OpenCall, name: str, *args: Any, **kwargs: Any) -> Any:
        start = partial(self._calls.forward, call, self._plain, name, *args, **kwargs)
        if name in TRANSFERS and self._calls.batch is None:  # the pair has its own communicator
            work = start()
        else:
            work = self._launch(call, start, call.device)
        if call.uses_gloo and isinstance(work, dist.Work):
            self._gloo_works[id(work)] = work
            if self._abort_error is not None:  # another thread has missed this call
                self._interrupt_gloo()
        return work

    def _launch(self, call: OpenCall, start: Callable[[], Any], device: torch.device | None) -> Any:
        links = self.parts.nccl_links
        if links is None or call.uses_gloo or device is None or device.index is None:
            return start()
        return links.launch(start, device)

    @raises_runtime_errors
    def _forward_barrier(self, call: OpenCall, name: str, *args: Any, **kwargs: Any) -> Any:
        """Wait for pending calls, then forward a barrier to Gloo or NCCL."""
        opts = args[0] if args else kwargs.get("opts")
        is_nccl = getattr(getattr(opts, "device", None), "type", None) == "cuda"
        call.uses_gloo = not (is_nccl and self.has_nccl)
        if self.parts.nccl_links is not None and self.parts.nccl_links.runs_barriers:
            self.parts.nccl_links.has_had_collective = True
        is_between_passes = self._is_between_passes()
        if is_between_passes and self.parts.models is not None:
            self.parts.models.collect()  # the buckets of a pass that has failed
        if self._order.is_enabled and (is_between_passes or is_in_backward()):
            self._wait_for_gpu(getattr(opts, "timeout", None), is_nccl=is_nccl)
        self._calls.wait_for_sums(lambda each: is_between_passes or self._precedes_barrier(each))
        if self.parts.shards is not None:
            self.parts.shards.require_results()
        if self.parts.sealed is not None:
            self.parts.sealed.require_results()
        start = partial(self._forward, call, name, *args, **kwargs)
        work = self._launch(call, start, getattr(opts, "device", None))
        if links := self._find_cold_links():
            if is_nccl:
                links.needs_warm_up = False
            elif links.runs_barriers:
                work.wait()
                links.warm_up(self._store, None)
        return work

    def _wait_for_gpu(self, timeout: timedelta | None, *, is_nccl: bool) -> None:
        """Wait for what a barrier of NCCL would. If it ``is_nccl``, it waits for the stream."""
        links = self.parts.nccl_links
        if links is not None and not is_nccl and not links.runs_barriers:
            return
        self._order.wait_for_earlier(None)
        if links is not None and not is_nccl and torch.cuda.is_initialized():
            self._order.wait_for_stream(self._order.device or links.guess_device(), timeout)

    def _precedes_barrier(self, call: OpenCall) -> bool:
        """Return whether a barrier beside a backward pass waits for a sum.

        That of a checkpoint's thread runs on Gloo, which has no order with NCCL's calls.
        """
        if call.is_bucket:
            return False
        is_own = call.thread == threading.get_ident() or is_in_backward()
        return is_own or call.uses_gloo

    def _forward_flat(self, call: OpenCall, name: str, *args: Any, **kwargs: Any) -> Any:
        if "reduce" in name:
            self._inspect_gradients(list(args[1:2]))
        if len(args) >= 2 and call.uses_gloo:
            args = (*flatten_pair(args[0], args[1]), *args[2:])
        return self._forward(call, name, *args, **kwargs)

    def _forward_lists(self, call: OpenCall, name: str, *args: Any, **kwargs: Any) -> Any:
        """Forward a collective whose tensors may differ in size."""
        if len(args) < 2 or not isinstance(args[1], list | tuple) or not call.uses_gloo:
            return self._forward(call, name, *args, **kwargs)
        outputs, inputs = args[:2]
        opts = args[2] if len(args) > 2 else kwargs.get("opts")
        start = partial(self._forward, call, _ALL_TO_ALL)
        if name == "alltoall":  # a rank cannot know whether the sizes on other ranks are equal
            return exchange_uneven(start, outputs, inputs, opts)
        if len(outputs) == len(inputs) == 1 and len({output.shape for output in outputs[0]}) > 1:
            return exchange_uneven(start, outputs[0], inputs * self.size(), opts)
        return self._forward(call, name, *args, **kwargs)

    @raises_runtime_errors
    def _forward_checked(self, call: OpenCall, name: str, *args: Any, **kwargs: Any) -> Any:
        """Forward a call that Gloo supports only on CPUs; reject CUDA tensors without NCCL."""
        if not self.has_nccl and _find_gpu([*args, *kwargs.values()]):
            raise UsageError(
                f"{name}() of CUDA tensors needs NCCL, which this process group does not have",
                hint="start one worker for each GPU, with a build of torch that has NCCL, or move "
                "the tensors to the CPU",
            )
        if call.uses_gloo:
            return self.parts.links.start(name, partial(self._forward, call, name), *args, **kwargs)
        return self._forward(call, name, *args, **kwargs)

    def _forward_p2p(self, call: OpenCall, name: str, *args: Any, **kwargs: Any) -> Any:
        """Forward a send or receive to Gloo or NCCL."""
        device = _find_gpu(args)
        if device is None or not self.has_nccl:
            return self._forward_checked(call, name, *args, **kwargs)
        return self._join_batch(device, partial(self._forward, call, name, *args, **kwargs))

    def _join_batch(self, device: torch.device, start: Callable[[], Any]) -> Any:
        """Start a send or receive on a GPU, in the batch of ``batch_isend_irecv`` if there is one.

        NCCL deadlocks unless these calls are coalesced, which some versions of torch, including
        2.13, skip for ProcessGroup subclasses. As with NCCL, a batch has one Work, returned by its
        last call.
        """
        if self._calls.batch is None and (operations := find_argument(P2P_BATCH)):
            self._begin_batch(device)
            self._calls.begin_batch().transfers_left = sum(it.tensor.is_cuda for it in operations)
        batch = self._calls.batch
        if batch is None or not batch.transfers_left:
            return start()
        try:
            start()
        except BaseException:
            with suppress(RuntimeError):
                self._end_batch(device)
            raise
        batch.transfers_left -= 1
        return None if batch.transfers_left else self._end_batch(device)


def _begin_forward(ddp: Any) -> None:
    find_hook_group(ddp).begin_forward(ddp)  # a bound method would keep the group alive


def _prepare_division(ddp: Any) -> None:
    find_hook_group(ddp).prepare_division(ddp)


def _find_gpu(value: Any) -> torch.device | None:
    """Return the device of the first CUDA tensor in nested lists, if any."""
    if isinstance(value, list | tuple):
        return next(filter(None, map(_find_gpu, value)), None)
    return value.device if isinstance(value, torch.Tensor) and value.is_cuda else None


def flatten_pair(output: torch.Tensor, source: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Flatten the output and input of an all-gather or reduce-scatter for Gloo.

    Gloo splits the larger tensor along dimension 0, while NCCL only compares element counts.
    """
    if output.dim() == source.dim() == 1 or not output.is_contiguous():
        return output, source
    return output.detach().view(-1), source.detach().reshape(-1)


def exchange_uneven(
    start: Callable[..., Any],
    outputs: Sequence[torch.Tensor],
    inputs: Sequence[torch.Tensor],
    opts: Any,
) -> Any:
    """Start an all-to-all of tensors of any sizes, with the flat all-to-all ``start``."""
    sizes = [part.numel() for part in outputs]
    sent = torch.cat([part.detach().reshape(-1) for part in inputs])
    received = sent.new_empty(sum(sizes))
    options = dist.AllToAllOptions()
    if opts is not None:
        options.timeout = opts.timeout

    def unpack() -> list[torch.Tensor]:
        with torch.inference_mode():  # in this mode every tensor can be written
            for output, part in zip(outputs, received.split(sizes), strict=True):
                output.copy_(part.view(output.shape))
        return list(outputs)

    work = start(received, sent, sizes, [part.numel() for part in inputs], options)
    return ChainedWork(work, unpack)
