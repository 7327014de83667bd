"""Chooses the all-gathers and reduce-scatters of a process group that the exchange carries.

All ranks choose alike, from the group, the device type, the dtype, the size and the operation. CPU
tensors and GPU tensors have separate orders, as they have with Gloo and NCCL, so a thread that
saves a checkpoint does not disturb training.
"""

from __future__ import annotations

import hmac
import logging
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor

from gradsum.errors import GradsumError, UsageError
from gradsum.ranges import format_ranges
from gradsum.system.summary_notes import Topic, add_notes
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.c10d import Store
from gradsum.worker.compat.stack import find_origin, is_scheduled_gather
from gradsum.worker.data_parallel.backend.async_scatters import AsyncScatters, ScatterWork
from gradsum.worker.data_parallel.backend.call_queue import CallQueue
from gradsum.worker.data_parallel.backend.early_gathers import (
    LaunchedWork,
    forget_gathers,
    guard_gather,
)
from gradsum.worker.data_parallel.backend.host_copies import run_on_host
from gradsum.worker.data_parallel.backend.open_calls import OpenCalls
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.work import CarriedWork, HandledWork
from gradsum.worker.data_parallel.fsdp.deferred_shards import DeferredShards
from gradsum.worker.data_parallel.fsdp.obstacles import describe_scatter
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.calls import (
    GATHERS,
    MIN_GATHER_BYTES,
    SCATTERS,
    Call,
    Pair,
    read_call,
)
from gradsum.worker.data_parallel.sharded.job import ShardedJob, gather_terms
from gradsum.worker.data_parallel.sharded.levels import TwoLevels
from gradsum.worker.data_parallel.sharded.scatter_queue import Scatter
from gradsum.worker.data_parallel.slow_paths import (
    BLOCKING_SCATTERS,
    LARGE_ELEMENTS,
    count_gradient_elements,
    explain_blocking,
    explain_gathers,
)
from gradsum.worker.exchange.places import identify_place
from gradsum.worker.features.components import Resource
from gradsum.worker.steps.traffic import traffic
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.lanes import lanes_of

log = logging.getLogger("gradsum.worker")

_METHODS: Final = {"gather": GATHERS, "all": GATHERS | SCATTERS}


def open_sharded_job(client: Client, ranks: tuple[int, ...]) -> ShardedJob | None:
    """Return what connects the workers of a new group, or None if they are not connected.

    The first group that has all workers connects them, so all of them must call this. That is left
    out if they are on one machine, or if none has a call for the exchange.
    """
    session = client.session
    world_size = dist.get_world_size() if dist.is_initialized() else len(ranks)
    if world_size != session.size:
        return None
    job = client.features.find(ShardedJob)
    if job is not None or len(ranks) < session.size:
        return job
    terms = gather_terms(client, identify_place())
    is_needed = session.settings.carries_shards or any(each.encrypts for each in terms.values())
    if not is_needed or len({each.place for each in terms.values()}) == 1:
        return None
    return client.features.keep(ShardedJob(client, terms))


def spans_machines(
    job: ShardedJob | None, ranks: tuple[int, ...], member: int, store: Store
) -> bool:
    """Return whether a new group's ranks are on several machines. All of them must call this."""
    if job is not None:
        return len({job.places[each] for each in ranks}) > 1
    place = identify_place()

    def prove(rank: int) -> bytes:
        """The store is not authenticated, so it must not show what lets a rank pass for local."""
        return hmac.digest(place, b"%d" % rank, "sha256").hex().encode()

    store.set(f"place/{ranks[member]}", prove(ranks[member]).decode())
    return any(store.get(f"place/{rank}") != prove(rank) for rank in ranks)


def create_sharded_calls(
    client: Client,
    job: ShardedJob | None,
    calls: OpenCalls,
    rank: int,
    *,
    has_nccl: bool,
    excluded_devices: Collection[str],
    replaces_nccl: bool,
) -> ShardedCalls:
    """Return the calls of a new group that spans machines."""
    return ShardedCalls(
        client,
        job,
        calls,
        rank,
        has_nccl=has_nccl,
        excluded_devices=excluded_devices,
        replaces_nccl=replaces_nccl,
    )


class ShardedCalls(Resource):
    """Starts the calls of one process group on the exchange.

    Args:
        calls: The group's open calls, with the job's ranks in its order.
        job: None if the service does not know these ranks.
        excluded_devices: The device types for which the script has named another backend.
        replaces_nccl: Whether the script has asked for NCCL. Such a group keeps NCCL's order, by
            which asynchronous reduce-scatters end. Others do so only with ``nonblocking``.

    Attributes:
        methods: The names of the group's methods that ``start_call`` takes.
    """

    def __init__(
        self,
        client: Client,
        job: ShardedJob | None,
        calls: OpenCalls,
        rank: int,
        *,
        has_nccl: bool,
        excluded_devices: Collection[str],
        replaces_nccl: bool = False,
    ) -> None:
        self.methods = _METHODS[client.session.settings.collectives]
        self._client, self._rank, self._size = client, rank, len(calls.ranks)
        self._has_nccl, self._excluded_devices = has_nccl, excluded_devices
        self._levels: dict[str, TwoLevels] = {}  # by device type
        self._queue: CallQueue | None = None
        self._gpu_lock = threading.RLock()
        self._is_on_gpu = self._is_closed = False
        self._is_sealed = job is not None and job.encrypts
        self._calls = calls
        self._deferred = DeferredShards(explain=partial(explain_blocking, client))
        self._async: AsyncScatters | None = None
        self._overlaps_scatters = replaces_nccl or client.session.settings.nonblocking
        self._reported: set[str] = set()
        self._obstacle = "no earlier group with gradsum's backend has all workers of the job"
        if job is not None:
            self._obstacle = self._connect(job, calls.ranks)

    def _connect(self, job: ShardedJob, ranks: tuple[int, ...]) -> str:
        """Prepare the group's calls, or return why the exchange cannot carry them."""
        rows: dict[bytes, list[int]] = {}
        for rank in ranks:
            rows.setdefault(job.places[rank], []).append(rank)
        few, many = min(map(len, rows.values())), max(map(len, rows.values()))
        if few < many:
            return (
                f"the group of ranks {format_ranges(ranks)} has unequally many ranks on "
                f"its machines, from {few} to {many}"
            )
        if pair := job.peers.reachability.find_separated_pair(ranks):
            return f"neither of ranks {pair[0]} and {pair[1]} admits a connection from the other"
        label = f"shards {hash(ranks):x}"
        name = f"{label} {self._client.turn(label)}"
        machines = MachineRanks(tuple(map(tuple, rows.values())), ranks[self._rank], name)
        for device in ("cpu", "cuda") if self._has_nccl else ("cpu",):
            self._levels[device] = TwoLevels(job, machines, ranks, f"{name} {device}")
        if self._has_nccl and self.methods & SCATTERS:
            self._levels["cuda"].scatters.thread.start()
            if self._overlaps_scatters:
                finish = partial(self._finish_scatter, self._levels["cuda"])
                explain = partial(explain_blocking, self._client)
                self._async = AsyncScatters(job.meter, finish, explain)
        self._queue = CallQueue()
        self._client.features.add(self, keep_alive=True)
        return ""

    def choose_call(
        self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Call | None:
        """Return a method's call if the exchange is to carry it. Otherwise say why not, once."""
        is_flat_gather = method in GATHERS and bool(args) and type(args[0]) is Tensor
        if is_flat_gather and not args[0].is_sparse and args[0].nbytes < MIN_GATHER_BYTES:
            return None  # reading the call would take a tenth of its time
        call = read_call(method, args, kwargs, self._rank, self._size)
        if call is None or call.device.type == "meta":
            return None
        if call.nbytes < (1 if call.op else MIN_GATHER_BYTES):
            return None
        if not (obstacle := self._find_obstacle(call)):
            return call
        path = "takes the general path" if self._is_sealed else "stays with Gloo or NCCL"
        reason = f"{call.name} {path}, because {obstacle}"
        if reason not in self._reported:
            self._reported.add(reason)
            add_notes(self._client.session.settings.node, Topic.KEPT_CALLS, reason)
            if self._rank == 0:
                log.info("%s", reason)
        return None

    def _find_obstacle(self, call: Call) -> str:
        if self._is_closed:
            return "the worker has left the job"
        if call.device.type in self._excluded_devices:
            return f"the script has named that backend for {call.device.type} tensors"
        if is_capturing(call.device):
            return "it is captured in a CUDA graph"
        return self._obstacle or call.find_obstacle()

    def start_call(self, call: Call, timeout: float, *, is_batched: bool, group: Any = None) -> Any:
        """Start a call and return its Work. A call on a device blocks, unless it ``is_batched``.

        Within a batch of coalesced calls NCCL launches nothing, so those run at its end.
        A reduce-scatter that FSDP2 makes on ``group`` continues in the background if it can, and
        in a backward pass, the gathers of FSDP and ZeRO-3 do not wait for their last kernels.
        If ``is_nonblocking``, neither does an asynchronous reduce-scatter of that pass block.
        """
        traffic.count_carried(call.nbytes)
        levels = self._levels.get(call.device.type)
        if levels is None:
            return self._run_on_host(call, timeout)
        if call.device.type == "cpu":
            if call.op and call.is_async:  # as with Gloo, the script may reuse the input at once
                pairs = [Pair(out, [it.data.clone() for it in full]) for out, full in call.pairs]
                call = call._replace(pairs=pairs)
            return self._submit(call, timeout)
        if not is_batched:
            if call.op and (handled := self._overlap_scatter(levels, call, timeout, group)):
                return handled
            if not call.op and (launched := self._overlap_gather(levels, call, timeout, group)):
                return launched
        work: CarriedWork | ScatterWork | None = self._create_async_work(call)
        if work is None:
            work = CarriedWork(call.describe_pair(0), call.outputs)
        run = partial(self._run_on_gpu, levels, call.detach(), timeout, work)
        if is_batched:
            batch = self._calls.begin_batch()
            batch.carried.append(run)
            batch.works.append(work)
            return work if isinstance(work, ScatterWork) else HandledWork()
        run()
        return work

    def _create_async_work(self, call: Call) -> ScatterWork | None:
        """Return the Work of a call that need not block. Explain why an asynchronous one must."""
        if not call.is_async:
            return None
        lanes = lanes_of(call.device)
        is_gradient = bool(call.op) and is_in_backward()
        if is_gradient and self._async is not None and lanes is not None:
            return ScatterWork(self._async, call, lanes)
        if count_gradient_elements(call.inputs if call.op else call.outputs) >= LARGE_ELEMENTS:
            if is_gradient:
                explain_blocking(self._client, BLOCKING_SCATTERS)
            elif not call.op:
                explain_gathers(self._client)
        return None

    @raises_runtime_errors
    def _overlap_gather(
        self, levels: TwoLevels, call: Call, timeout: float, group: Any
    ) -> LaunchedWork | None:
        """Launch a gather and return its Work, or return None if it must block."""
        lanes = lanes_of(call.device)
        if lanes is None or not is_in_backward() or not is_scheduled_gather():
            return None
        if group.has_post_hooks:  # they may read the output
            return None
        with self._use_gpu(levels, call.describe_pair(0)):
            self._calls.wait_for_nccl()
            levels.start_gather(call.detach(), timeout, lanes)
            guard_gather(levels.confirmations)
        return LaunchedWork(call.describe_pair(0), call.outputs, lanes)

    @raises_runtime_errors
    def _overlap_scatter(
        self, levels: TwoLevels, call: Call, timeout: float, group: Any
    ) -> HandledWork | None:
        """Start a reduce-scatter if it is FSDP2's own, and return its Work, or else None."""
        origin, lanes = find_origin(group, is_scatter=True), lanes_of(call.device)
        output = call.outputs[0]
        if origin.shards is None or lanes is None or output.is_complex():
            return None
        conversion = describe_scatter(origin, group)
        if self._deferred.must_block(origin.shards, output, conversion):
            return None
        with self._use_gpu(levels, call.describe_pair(0)):
            self._calls.wait_for_nccl()
            scatter = levels.start_scatter(call.detach(), timeout, lanes)
        finish = partial(self._finish_scatter, levels, scatter)
        late = self._deferred.add_sum(
            origin.shards, output, finish, conversion, scatter.redirect_sums
        )
        return HandledWork(late)

    @raises_runtime_errors
    def _finish_scatter(self, levels: TwoLevels, scatter: Scatter) -> None:
        with self._use_gpu(levels, scatter.description):
            levels.finish_scatter(scatter)

    def _submit(self, call: Call, timeout: float) -> CarriedWork:
        work = CarriedWork(call.describe_pair(0), call.outputs, self._levels["cpu"].meter)
        if self._queue is not None:
            run = partial(self._levels["cpu"].run_call, call.detach(), timeout)
            self._queue.submit_call(run, work)
        return work

    def _run_on_host(self, call: Call, timeout: float) -> Any:
        """Run a call on host copies, since NCCL does not serve its device."""

        def start(outputs: list[Any], inputs: list[Any]) -> CarriedWork:
            shards, fulls = (outputs, inputs) if call.op else (inputs, outputs)
            pairs = list(map(Pair, shards, fulls, strict=True))
            return self._submit(call._replace(pairs=pairs, factor=float(call.factor)), timeout)

        shards, fulls = zip(*call.detach().pairs, strict=True)
        return run_on_host(start, call.name, (shards, fulls) if call.op else (fulls, shards), {})

    @raises_runtime_errors
    def _run_on_gpu(
        self, levels: TwoLevels, call: Call, timeout: float, work: CarriedWork | ScatterWork
    ) -> None:
        with self._use_gpu(levels, call.describe_pair(0)):
            self._calls.wait_for_nccl()
            if isinstance(work, ScatterWork):
                work.start(levels.start_async_scatters(call, timeout, work.lanes))
                return
            levels.run_call(call, timeout)
        work.complete(None)

    @contextmanager
    def _use_gpu(self, levels: TwoLevels, what: str) -> Iterator[None]:
        """Let one thread of the script at a time advance the group's calls on GPUs."""
        with self._gpu_lock:
            if self._is_on_gpu:
                raise UsageError(
                    f"{what} has interrupted another call of its process group",
                    hint="let a signal handler only set a flag, and act on that after the step",
                )
            self._is_on_gpu = True
            try:
                with levels.meter.measure("script"):
                    yield
            finally:
                self._is_on_gpu = False

    @property
    def is_connected(self) -> bool:
        """Whether the exchange can carry calls of this group that NCCL would run."""
        return "cuda" in self._levels

    @property
    def is_nonblocking(self) -> bool:
        """Whether asynchronous reduce-scatters of a backward pass return at once."""
        return self._async is not None

    @raises_runtime_errors
    def finish_calls(self, device_type: str) -> None:
        """Block until the calls of an order have ended, including late sums and early gathers."""
        if device_type == "cpu":
            self.wait_for_calls()
        elif (levels := self._levels.get(device_type)) is not None:
            self._deferred.finish_deferred()
            if self._async is not None:
                self._async.wait_for_all()
            with self._use_gpu(levels, "a switch of --compare-all"):
                levels.finish_calls()

    def release_calls(self, device_type: str) -> None:
        """Free the cache, the buffers and the communicator of an order that has no more calls."""
        self.finish_calls(device_type)
        if (levels := self._levels.pop(device_type, None)) is None:
            return
        forget_gathers(levels.confirmations)
        levels.release(self._client.session.settings.shutdown_timeout)
        if device_type == "cuda":
            self._async = None
            self._calls.forget_last_nccl()

    def wait_for_calls(self) -> None:
        """Block until the asynchronous calls so far have ended."""
        if self._queue is not None:
            self._queue.wait_for_calls()

    @raises_runtime_errors
    def require_results(self) -> None:
        """Wait for those calls, and raise if one has failed, since its output is then stale."""
        self.wait_for_calls()
        if self._queue is not None and self._queue.failure is not None:
            raise self._queue.failure

    def release_optimizers(self) -> None:
        """Let optimizers step even if a gather has failed, since the group is ending."""
        if self._async is not None:
            self._async.forget_all()
        for levels in self._levels.values():
            forget_gathers(levels.confirmations)

    def abandon(self, error: GradsumError) -> None:
        """Make the running and later calls raise, since their group has been aborted."""
        self.release_optimizers()
        for levels in self._levels.values():
            levels.abandon(error)

    def release_abandoned(self) -> None:
        """End the threads and free the memory of those calls. NCCL must have been aborted."""
        if not self._gpu_lock.acquire(timeout=self._client.session.settings.shutdown_timeout):
            return  # a call still waits for its GPU, so all this is left to the end of the job
        try:
            self.abort()
            for levels in self._levels.values():
                levels.release_abandoned()
        finally:
            self._gpu_lock.release()

    def prepare_to_leave(self, timeout: float) -> None:
        self.wait_for_calls()  # as long as Gloo would, since a late rank needs them
        for levels in self._levels.values():
            for thread in levels.threads:
                thread.wait_for_tasks()

    def close(self) -> None:
        self.abort()
        levels, self._levels = self._levels, {}
        for each in levels.values():
            each.close()

    def abort(self) -> None:
        self._is_closed = True
        self.release_optimizers()
        self._client.features.remove(self)
        timeout = self._client.session.settings.shutdown_timeout
        if self._queue is not None:
            self._queue.close(timeout)
        for levels in self._levels.values():
            for thread in levels.threads:
                thread.close(timeout)
