"""The process group of the backend "gradsum": servers run all-reduce, Gloo and NCCL the rest.

- With ``GRADSUM_LOCAL=group`` a group is summed inside each machine first, if it has equally many
  ranks on each. On GPUs a call then blocks until the sum has arrived, unless it is a bucket of DDP.
- With NCCL, the calls of DDP and FSDP2 have a path of their own (model_calls.py), and NCCL runs the
  sums within the capture of a CUDA graph.
- With the setting ``collectives``, the exchange carries all-gathers and reduce-scatters between
  machines (sharded_calls.py).
- A group that replaces NCCL keeps its order among all of these calls (order.py).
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
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup, ReduceOp

from gradsum.errors import UsageError
from gradsum.worker.calls.allreduce import AllReduce, announce_captured_sums
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.c10d import (
    FLAT_COLLECTIVES,
    Store,
    register_backends,
    start_sequence_numbers,
)
from gradsum.worker.compat.ddp import find_hook_group, is_inside_join
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.overrides import END_COALESCING, START_COALESCING, overrides
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.compat.stack import (
    JOIN,
    P2P_BATCH,
    POWERSGD,
    find_argument,
    find_origin,
)
from gradsum.worker.data_parallel.backend.compared_sums import is_diverted, start_adapted_sum
from gradsum.worker.data_parallel.backend.comparison import Route
from gradsum.worker.data_parallel.backend.gloo_links import GlooLinks
from gradsum.worker.data_parallel.backend.group_base import GroupBase
from gradsum.worker.data_parallel.backend.host_copies import needs_host_copies, run_on_host
from gradsum.worker.data_parallel.backend.job_start import JobStart
from gradsum.worker.data_parallel.backend.late_division import LateDivision
from gradsum.worker.data_parallel.backend.model_calls import Caller, ModelCalls, explain_model
from gradsum.worker.data_parallel.backend.nccl_links import NcclLinks
from gradsum.worker.data_parallel.backend.order import CallOrder
from gradsum.worker.data_parallel.backend.pending_call import PendingCall
from gradsum.worker.data_parallel.backend.plaintext import warn_of_gradients
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.same_scales import SameScales
from gradsum.worker.data_parallel.backend.sharded_calls import ShardedCalls
from gradsum.worker.data_parallel.backend.stalls import StallMonitor
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout, Timeouts
from gradsum.worker.data_parallel.backend.work import (
    ChainedWork,
    HandledWork,
    PendingSums,
    SumWork,
    adapt_work,
)
from gradsum.worker.data_parallel.ddp.torch_drift import GroupChecks, watch_forwards
from gradsum.worker.data_parallel.hierarchical.allreduce import MachineAllReduce
from gradsum.worker.data_parallel.hierarchical.choice import Seats
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums
from gradsum.worker.data_parallel.sharded.calls import Call
from gradsum.worker.features.conflicts import ALL_REDUCES
from gradsum.worker.features.registry import Registry
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.nan_guard import NanGuard
from gradsum.worker.steps.traffic import traffic
from gradsum.worker.tensors.accelerators import find_accelerator_type, is_capturing
from gradsum.worker.tensors.wire_bytes import borrow_memory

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

_SUMS: Final = (ReduceOp.SUM, ReduceOp.AVG, ReduceOp.PREMUL_SUM)
_BITWISE: Final = (ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR)


class _Request(NamedTuple):
    """The options of an all-reduce, and the model that has called it, if any."""

    op: Any
    timeout: timedelta | None
    is_async: bool
    caller: Caller | None = None


def _call(
    start: Callable[..., Any], name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    """Start a call that Gloo or NCCL runs, on host copies if neither accepts its tensors."""
    traffic.count_forwarded(name, [*args, *kwargs.values()])
    if needs_host_copies([*args, *kwargs.values()]):
        return run_on_host(start, name, args, kwargs)
    return start(*args, **kwargs)


def _make_method(route: str, name: str) -> Callable[..., Any]:
    def call(self: GradsumGroup, *args: Any, **kwargs: Any) -> Any:
        for timeout in self._timeouts.values():
            timeout.follow_backend()
        backward_calls.note_call()
        shards, arguments = self.shards, args or list(kwargs.values())
        if shards is None or name not in shards.methods:
            self._report_plaintext(name, arguments)
            traffic.count_transfer(name, [*args, *kwargs.values()], self.remote_ranks)
        elif carried := shards.choose_call(name, args, kwargs):
            return self._carry(shards, carried)
        start = partial(_call, partial(getattr(self, route), name), name, args, kwargs)
        if route == "_forward_p2p" or name == "recv_anysource":
            if self._order is not None:
                self._order.check_transfer(name, arguments)
            return start()
        pending = self._begin_call(name, [args, kwargs], is_nccl=self.has_nccl)
        work = self._follow_nccl(start(), arguments)
        return self._end_call(pending, work, is_nccl=self.has_nccl)

    return untraced(call)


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

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        timeout: timedelta,
        sums: AllReduce | None,
        leave: Callable[[], None] | None,
        nccl: Any = None,
        excluded_devices: Collection[str] = (),
        check_job: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the group and its Gloo backend.

        ``sums``, if given, all-reduces tensors except on ``excluded_devices``. ``leave`` is called
        by ``shutdown``. ``nccl`` is the backend for CUDA tensors, or None to use Gloo.
        ``check_job`` raises if the job fails while Gloo connects.
        """
        super().__init__(store, rank, size)
        self.has_nccl = nccl is not None
        self.is_replacement = False
        self._leave = leave
        self._sums = sums
        self._pending = PendingSums()
        self._monitor: StallMonitor | None = None
        self._report_plaintext: Callable[[str, Any], None] = lambda name, arguments: None
        self.job_start: JobStart | None = None
        self.remote_ranks: Collection[int] = ()  # of the group, on other machines
        self.drift: GroupChecks | None = None
        self.route: Route | None = None
        self.shards: ShardedCalls | None = None
        self.nccl_links: NcclLinks | None = None
        self._models: ModelCalls | None = None
        self._division: LateDivision | None = None
        self._scales: SameScales | None = None
        self._rank_count: Any = None  # the Work with which join() has last counted active ranks
        self._divisors: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        self._training_thread = threading.current_thread()
        self._announce_capture: Callable[[], None] = lambda: None
        self.features: Registry | None = None
        self._excluded_devices = {"meta", *excluded_devices}
        self._coalescing = False
        self._batch_remaining = 0
        self._batch: list[Any] = []  # the arguments of its collectives
        self._order: CallOrder | None = None
        self._links = GlooLinks(store, rank, size, timeout, check_job, has_nccl=self.has_nccl)
        gloo = self._links.backend
        self._backend = gloo if nccl is None else nccl
        self._timeouts = {"cpu": BackendTimeout(gloo, timeout)}
        if nccl is not None:
            self._timeouts["cuda"] = BackendTimeout(nccl, timeout)
        for backend in (gloo,) if nccl is None else (gloo, nccl):
            start_sequence_numbers(backend)
        for group, cuda in ((self, nccl), (self._plain, nccl), (self._gloo, None)):
            register_backends(group, gloo, cuda, find_accelerator_type())

    def watch_calls(
        self, client: Client, limit: float, is_remote: bool, seats: Seats | None = None
    ) -> None:
        """Give futures ``limit`` seconds, and report stalled calls and unencrypted gradients."""
        session = client.session
        if timeouts := client.features.find(Timeouts):
            for timeout in self._timeouts.values():
                timeout.join_session(timeouts, limit)
        if seats is not None and self._sums is not None:
            self._models = ModelCalls(client, self._sums, self._store, seats)
            watch_forwards(self, _begin_forward)
            self._announce_capture = partial(announce_captured_sums, client, self.rank())
        elif self.size() > 1 and type(self._sums) is AllReduce:
            watch_forwards(self, partial(explain_model, client, "their process group has no NCCL"))
        if self._sums is not None and self.size() > 1:
            watch_forwards(self, _prepare_division)
            if self.size().bit_count() > 1:
                self._division = LateDivision(client, self._store, self.size())
                if session.settings.divide_last:
                    self._scales = SameScales(session, self._store, self.size(), self.has_nccl)
        if self.size() > 1:
            is_debugged = dist.get_debug_level() == dist.DebugLevel.DETAIL  # type: ignore[attr-defined]
            is_strict = session.settings.drop_in or is_debugged
            self._monitor = StallMonitor(session, self._store, self._pending, is_strict)
            if session.settings.keys and is_remote and self.rank() == 0:
                self._report_plaintext = partial(warn_of_gradients, client)

    def keep_order(self, client: Client, ranks: tuple[int, ...]) -> None:
        """Keep NCCL's order among the collectives on GPU tensors."""
        self._order = CallOrder(client.session, self._timeouts["cuda" if self.has_nccl else "cpu"])
        if self._monitor is not None:
            self._monitor.watch_nccl(self._order, ranks)

    def _begin_call(
        self, name: str, arguments: Any, *, is_nccl: bool = False
    ) -> PendingCall | None:
        """Wait for the calls whose memory a new one shares, and return it for ``_end_call``."""
        if self._order is None:
            return None
        call = self._order.begin_call(name, arguments, is_nccl=is_nccl)
        if call is not None and self._coalescing:  # the whole batch is one call
            self._batch.append(arguments)
            return None
        return call

    def _end_call(self, call: PendingCall | None, work: Any, *, is_nccl: bool = False) -> Any:
        """Return the Work for the caller of a collective that has been started."""
        if self._order is None or call is None:
            return work
        work = self._order.add_call(call, work, is_nccl=is_nccl)
        if self._monitor is not None and is_nccl:
            self._monitor.start()
        return work

    def begin_forward(self, ddp: Any) -> None:
        """Record that a DDP model of this group starts a pass, and on which thread."""
        if not is_in_backward():
            self._training_thread = threading.current_thread()
        if self._models is not None:
            self._models.begin_forward(ddp)

    def prepare_division(self, ddp: Any) -> None:
        """Choose when a DDP model divides the gradients of the pass that it starts."""
        if self._rank_count is not None and is_inside_join(ddp):
            self._divisors[ddp] = self._rank_count  # the reducer keeps only its C++ part alive
        if self._division is not None and ddp.process_group is self:
            self._division.begin_forward(ddp)

    def _is_between_passes(self) -> bool:
        """Return whether the caller is the thread that trains, outside of a backward pass."""
        if not self._training_thread.is_alive():
            self._training_thread = threading.main_thread()
        return threading.current_thread() is self._training_thread and not is_in_backward()

    def set_timeout(self, timeout: timedelta) -> None:
        """Change the timeout of later calls."""
        self._plain.set_timeout(timeout)
        for each in self._timeouts.values():
            each.set_timeout(timeout)

    def _find_timeout(self, tensors: Any) -> BackendTimeout:
        return self._timeouts["cpu" if self._uses_gloo(tensors) else "cuda"]

    def abort(self) -> None:
        """Abort the group's backends, and stop waiting for its calls."""
        if self._order is not None:
            self._order.forget_calls()
        self._plain.abort()

    @raises_runtime_errors
    def shutdown(self) -> None:
        """Shut down the group, and leave the job if the group has joined it."""
        if self._monitor is not None:
            self._monitor.stop()
        try:
            if self._order is not None:
                self._order.close()
            if self.shards is not None:
                self.shards.prepare_to_leave(0.0)
                self.shards.close()
            if self.has_nccl and self._sums is not None and self._sums.has_failed():
                self.abort()  # NCCL's shutdown would wait for the lost rank
            else:
                self._plain.shutdown()
        finally:
            if self._leave is not None:
                self._leave()

    # -- all-reduce ----------------------------------------------------------------------------

    @untraced
    @raises_runtime_errors
    def allreduce(self, *args: Any, divides_last: bool = False, **kwargs: Any) -> Any:
        """All-reduce on the servers if possible, else with Gloo or NCCL. Accepts all overloads."""
        given = dict(zip(("tensors", "opts", "timeout"), args, strict=False), **kwargs)
        tensors = given.get("tensors", given.get("tensor", []))
        listed = [tensors] if isinstance(tensors, torch.Tensor) else tensors
        opts = given.get("opts", given.get("op", ReduceOp.SUM))
        op, timeout = (
            getattr(opts, "reduceOp", opts),
            getattr(opts, "timeout", given.get("timeout")),
        )
        origin, caller = find_origin(self), None
        is_captured = self._is_captured(listed)
        if self._models is not None and len(listed) == 1 and not is_captured:
            caller = self._models.find_caller(origin, listed[0])
        is_bucket = caller is not None and caller.shards is None
        if not is_bucket and not origin.is_autograd:
            backward_calls.note_call()
        if is_captured:
            return _call(self._plain.allreduce, "allreduce", args, kwargs)
        if self.drift is not None:
            self.drift.count_all_reduce()
            if origin.shards is not None and is_in_backward():
                self.drift.count_shard_reduction(origin.shards)
        self._inspect_gradients(listed)
        if self._division is not None and origin.is_autograd and is_in_backward():
            self._division.inspect_bucket(listed[0])
        traffic.count_all_reduce(listed)
        change = None
        if self._scales is not None and len(listed) == 1 and not self._coalescing:
            change = self._scales.announce_sum(listed[0], divides_last)
        work, is_nccl, is_async = None, False, getattr(opts, "asyncOp", True)
        call = self._begin_call("all_reduce", listed)
        request = _Request(op, timeout, is_async, caller)
        if self._models is not None and caller is not None and not origin.is_wrapped:
            if self._order is not None and call is not None:
                self._order.follow_in_backward(call)
            work, call = self._start_model_sum(self._models, caller, listed[0], request), None
        elif len(listed) == 1:  # several tensors in one call are also added to each other
            work = self._start_sums(listed, request)
        if work is None and any(op == each for each in _SUMS):
            self._report_plaintext("all_reduce", listed)
        if work is None:
            group = self._choose_group(listed, op)
            work = _call(group.allreduce, "allreduce", args, kwargs)
            if group is self._plain:
                self._follow_nccl(work, listed)
                is_nccl = self.has_nccl
        if self._scales is not None and change is not None:
            _, limit = self._find_timeout(listed).choose_limits(timeout)
            self._scales.confirm_change(change, work, limit)
        work = self._end_call(call, work, is_nccl=is_nccl)
        if origin.module == JOIN and listed[0].shape == (1,) and is_async:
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
        backward_calls.note_call()
        if self._is_captured(tensors):
            return _call(self._plain.allreduce_coalesced, "allreduce", (tensors, opts), {})
        self._inspect_gradients(tensors)
        traffic.count_all_reduce(tensors)
        call = self._begin_call("all_reduce", tensors)
        request = _Request(opts.reduceOp, opts.timeout, getattr(opts, "asyncOp", True))
        if (work := self._start_sums(tensors, request)) is not None:
            if self._models is not None:
                self._models.explain_call(find_origin(self), tensors)
            return self._end_call(call, work)
        if any(opts.reduceOp == each for each in _SUMS):
            self._report_plaintext("all_reduce", tensors)
        work = _call(self._plain.allreduce_coalesced, "allreduce", (tensors, opts), {})
        return self._end_call(call, self._follow_nccl(work, tensors), is_nccl=self.has_nccl)

    def _is_captured(self, tensors: list[torch.Tensor]) -> bool:
        """Return whether a call is part of a CUDA graph and goes to NCCL, and announce that."""
        is_captured = self.has_nccl and any(t.is_cuda and is_capturing(t.device) for t in tensors)
        if is_captured:
            self._announce_capture()
        return is_captured

    def _start_model_sum(
        self, models: ModelCalls, caller: Caller, tensor: torch.Tensor, request: _Request
    ) -> Any:
        """Like ``_start_sums``, but do not hold up the backward pass of DDP or FSDP2."""
        is_shard = caller.shards is not None  # DeferredShards needs an alias
        work = self._start_sums([tensor.data if is_shard else tensor], request)
        if not is_shard:
            models.end_bucket(caller)
        elif isinstance(work, SumWork):
            models.defer_shards(caller, tensor, work.wait)
            return HandledWork()
        return work

    def _inspect_gradients(self, tensors: list[torch.Tensor]) -> None:
        """Record a sum within a backward pass, and show its inputs to ``nan_guard``."""
        if self.features is not None and is_in_backward():
            self.features.announce(ALL_REDUCES)
            if guard := self.features.find(NanGuard):
                guard.inspect_contribution(tensors)

    def _start_sums(self, tensors: list[torch.Tensor], request: _Request) -> Any:
        """Start an all-reduce on the servers and return its Work, or None if it is unsupported."""
        sums, op = self._sums, request.op
        average = op == ReduceOp.AVG
        if sums is None or self._coalescing or not tensors or not (average or op == ReduceOp.SUM):
            return None
        if any(t.device.type in self._excluded_devices or not sums.supports(t) for t in tensors):
            return None
        if default.has_exited:
            return None
        if self.route is not None and is_diverted(self.route, tensors, average):
            return start_adapted_sum(self._plain, self.has_nccl, tensors, average)
        start = partial(self._push_sums, sums, tensors, request)
        return self.run_with_hooks("ALLREDUCE", tensors, [], start, is_async=request.is_async)

    @profiled("gradsum::all_reduce")
    def _push_sums(self, sums: AllReduce, tensors: list[torch.Tensor], request: _Request) -> Any:
        average, caller = request.op == ReduceOp.AVG, request.caller
        timeout, limit = self._find_timeout(tensors).choose_limits(request.timeout)
        if isinstance(sums, MachineAllReduce):
            sums.timeout = limit
        if self._monitor is not None:
            self._monitor.require_agreement()
        series = None
        if caller is not None and self._models is not None:
            series = self._models.find_series(caller, tensors[0], limit)
        if not isinstance(series, GpuSums) or series.is_spread:
            traffic.count_served(tensors)
        started = [sums.begin(borrow_memory(t), average=average, series=series) for t in tensors]
        for each, tensor in zip(started, tensors, strict=True):
            each.tensor = tensor
        is_bucket = isinstance(series, GpuSums)
        work = self._pending.create_work(started, timeout, limit, is_bucket=is_bucket)
        if self._monitor is not None:
            self._monitor.start()
        if (links := self._find_cold_links()) and tensors[0].is_cuda:
            work.wait()  # NCCL's first call blocks too
            links.warm_up(self._store, tensors[0].device)
        return adapt_work(work)

    def _find_cold_links(self) -> NcclLinks | None:
        """Return NCCL's links if the running call must connect them. Sums of gradients need not."""
        links = self.nccl_links
        if links is None or not links.needs_warm_up or default.has_exited:
            return None
        return links if self._is_between_passes() else None

    def _choose_group(self, tensors: list[torch.Tensor], op: Any) -> Any:
        """Return the fallback group: Gloo for sparse or bitwise reductions, which NCCL rejects."""
        unsupported = any(t.is_sparse for t in tensors) or any(op == other for other in _BITWISE)
        return self._gloo if unsupported else self._plain

    @overrides(START_COALESCING)
    def _begin_batch(self, device: torch.device) -> None:
        """Begin a batch of coalesced NCCL calls.

        Torch waits only for the Work from ``_end_batch``, so NCCL also runs the batch's
        all-reduces.
        """
        self._forward(START_COALESCING, device)
        self._coalescing = True

    @overrides(END_COALESCING)
    def _end_batch(self, device: torch.device) -> Any:
        self._coalescing, self._batch_remaining = False, 0
        batch, self._batch = self._batch, []
        work = self._forward(END_COALESCING, device)
        if self.nccl_links is not None and work is not None:
            self.nccl_links.needs_warm_up = False
        if self.shards is not None:
            work = self.shards.end_batch(work)
        call = self._begin_call("batch of collectives", batch, is_nccl=self.has_nccl)
        return self._end_call(call, work, is_nccl=self.has_nccl)

    # -- other collectives ---------------------------------------------------------------------

    def _carry(self, shards: ShardedCalls, call: Call) -> Any:
        """Start an all-gather or reduce-scatter on the exchange."""
        if call.op:
            self._inspect_gradients([tensor for pair in call.pairs for tensor in pair.full])
        timeout = self._find_timeout([pair.full for pair in call.pairs]).timeout
        if call.timeout is not None and call.timeout > timedelta(0):
            timeout = call.timeout
        pending = self._begin_call(call.name, call.pairs)
        start = partial(
            shards.start_call,
            call,
            timeout.total_seconds(),
            is_batched=self._coalescing,
            group=self,
        )
        operation = "REDUCE_SCATTER" if call.op else "ALLGATHER"
        work = self.run_with_hooks(
            operation, call.inputs, call.outputs, start, is_async=call.is_async
        )
        return self._end_call(pending, work)

    def _follow_nccl(self, work: Any, arguments: Any) -> Any:
        """Return the Work of a forwarded collective, after which carried calls are ordered."""
        links = self.nccl_links
        if links is not None and links.needs_warm_up and _find_gpu(arguments):
            links.needs_warm_up = False
        if self.shards is not None and self.has_nccl:
            if (device := _find_gpu(arguments)) and not is_capturing(device):
                self.shards.follow_nccl(work, is_batched=self._coalescing)
        return work

    def _uses_gloo(self, args: Any) -> bool:
        return not (self.has_nccl and _find_gpu(args))

    def _forward(self, name: str, *args: Any, **kwargs: Any) -> Any:
        return getattr(self._plain, name)(*args, **kwargs)

    @raises_runtime_errors
    def _forward_barrier(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Wait for pending calls, then forward a barrier to Gloo or NCCL."""
        opts = args[0] if args else kwargs.get("opts")
        is_nccl = getattr(getattr(opts, "device", None), "type", None) == "cuda"
        is_between_passes = self._is_between_passes()
        if is_between_passes and self._models is not None:
            self._models.collect()  # the buckets of a pass that has failed
        if self._order is not None and (is_between_passes or is_in_backward()):
            self._wait_for_gpu(self._order, getattr(opts, "timeout", None), is_nccl=is_nccl)
        self._pending.wait(lambda work: is_between_passes or self._precedes_barrier(work))
        if self.shards is not None:
            self.shards.require_results()
        work = self._forward(name, *args, **kwargs)
        if links := self._find_cold_links():
            if is_nccl:
                links.needs_warm_up = False
            elif links.runs_barriers:
                work.wait()
                links.warm_up(self._store, None)
        return work

    def _wait_for_gpu(self, order: CallOrder, timeout: timedelta | None, *, is_nccl: bool) -> None:
        """Wait for what a barrier of NCCL would. If it ``is_nccl``, it waits for the stream."""
        links = self.nccl_links
        if links is not None and not is_nccl and not links.runs_barriers:
            return
        order.wait_for_earlier(None)
        if links is not None and not is_nccl and torch.cuda.is_initialized():
            order.wait_for_stream(order.device or links.guess_device(), timeout)

    def _precedes_barrier(self, work: SumWork) -> bool:
        """Return whether a barrier beside a backward pass waits for a sum.

        That of a checkpoint's thread runs on Gloo, which has no order with NCCL's calls.
        """
        if work.is_bucket:
            return False
        is_own = work.thread == threading.get_ident() or is_in_backward()
        return is_own or self._uses_gloo(work.result())

    def _forward_flat(self, name: str, *args: Any, **kwargs: Any) -> Any:
        if "reduce" in name:
            self._inspect_gradients(list(args[1:2]))
        if len(args) >= 2 and self._uses_gloo(args):
            args = (*flatten_pair(args[0], args[1]), *args[2:])
        return self._forward(name, *args, **kwargs)

    def _forward_lists(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Forward a collective whose tensors may differ in size."""
        if len(args) < 2 or not isinstance(args[1], list | tuple) or not self._uses_gloo(args):
            return self._forward(name, *args, **kwargs)
        outputs, inputs, opts = (*args, kwargs.get("opts"))[:3]
        if name == "alltoall":  # a rank cannot know whether the sizes on other ranks are equal
            return exchange_uneven(self._plain, outputs, inputs, opts)
        if len(outputs) == len(inputs) == 1 and len({output.shape for output in outputs[0]}) > 1:
            return exchange_uneven(self._plain, outputs[0], inputs * self.size(), opts)
        return self._forward(name, *args, **kwargs)

    @raises_runtime_errors
    def _forward_checked(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Forward a call that Gloo supports only on CPUs; reject CUDA tensors without NCCL."""
        if not self.has_nccl and _find_gpu([*args, *kwargs.values()]):
            raise UsageError(
                f"{name}() of CUDA tensors needs NCCL, which this process group does not have",
                hint="start one worker for each GPU, with a build of torch that has NCCL, or move "
                "the tensors to the CPU",
            )
        if self._uses_gloo([*args, *kwargs.values()]):
            return self._links.start(name, partial(self._forward, name), *args, **kwargs)
        return self._forward(name, *args, **kwargs)

    def _forward_p2p(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Forward a send or receive to Gloo or NCCL.

        NCCL deadlocks unless the calls of ``batch_isend_irecv`` are coalesced, which some versions
        of torch, including 2.13, skip for ProcessGroup subclasses. As with NCCL, a batch has one
        Work, returned by its last call.
        """
        device = _find_gpu(args)
        if device is None or not self.has_nccl:
            return self._forward_checked(name, *args, **kwargs)
        if not self._coalescing and (batch := find_argument(P2P_BATCH)):
            self._begin_batch(device)
            self._batch_remaining = sum(operation.tensor.is_cuda for operation in batch)
        if not self._batch_remaining:
            return self._forward(name, *args, **kwargs)
        try:
            self._forward(name, *args, **kwargs)
        except BaseException:
            with suppress(RuntimeError):
                self._end_batch(device)
            raise
        self._batch_remaining -= 1
        return None if self._batch_remaining else self._end_batch(device)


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
    group: Any, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor], opts: Any
) -> Any:
    """Start an all-to-all of tensors of any sizes."""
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

    start = getattr(group, "all_to_all_single", None) or group.alltoall_base
    work = start(received, sent, sizes, [part.numel() for part in inputs], options)
    return adapt_work(ChainedWork(work, unpack))
