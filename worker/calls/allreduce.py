"""All-reduce through the service, for torch's process groups and communication hooks.

Rules:

- Calls have no names. A call is identified by its group, dtype, number of elements and call count
  (V2); every rank must make the same calls in the same order, as for all collectives.
- A call of all workers is a fence point. A call of a smaller group is not, since the groups make
  different numbers of calls.
- A call takes one hop if that is faster (one_hop.py). The remaining rules are for the servers.
- Calls of equal size rotate through MAX_IN_FLIGHT names, so they do not wait for each other. The
  names of a group share one reservation of the servers' memory (``MemoryReservation``).
- Names last as long as the job, so only a group's first lengths get their own. Any later one is
  summed in parts of common lengths (split_sums.py). That depends only on the order of the calls.

Code that waits in C++ gets a torch future, which the completion thread resolves when the round
ends. Torch keeps the message of an exception only if a callback raised it, so each future that is
returned is the result of a callback.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Self, cast

import torch

from gradsum.errors import GradsumError, UsageError
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.chunked_sums import ChunkedSums, Series
from gradsum.worker.calls.chunks import HandleGroup, flatten
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.lengths import NameBudget, split_length
from gradsum.worker.calls.memory_forecast import check_host_memory
from gradsum.worker.calls.one_hop import OneHop, sum_in_one_hop
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.calls.reservations import pool_of
from gradsum.worker.calls.split_sums import SplitSum
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.interfaces import Handle, Session
from gradsum.worker.polling import poll
from gradsum.worker.protocol.handle import NULL_TIMER
from gradsum.worker.protocol.handle import Handle as TimedHandle
from gradsum.worker.tensors.host_buffers import Staging, shared_staging
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.staging import PushSource, inbound_stream, stage_tensor
from gradsum.worker.tensors.wire_bytes import (
    SUMMABLE,
    borrow_memory,
    dtype_name,
    require_dense,
    require_writable,
    spec_of,
)

log = logging.getLogger(__name__)

MAX_IN_FLIGHT: Final = 4
"""The number of all-reduces of one dtype and size that can be in flight at once."""

_MAX_NAMED_BYTES: Final = 64 << 30
"""The bytes of all names that a process group registers for exact lengths."""

_MAX_LABEL_LENGTH: Final = 48
"""Characters of the list of ranks to include in a group's name, which has limited length."""

_SMALL_BYTES: Final = 64 << 10  # whose copy takes less time than waking the I/O thread
_INPUT_PATIENCE: Final = 0.01  # seconds, after which another millisecond matters little
_INPUT_PAUSE: Final = 0.00005


class _ThreadState(threading.local):
    completing = False
    """Whether this thread is completing a future, which runs the user's callbacks."""


_thread: Final = _ThreadState()


def require_no_completion(session: Session) -> None:
    """Fail the job if a collective starts in a callback on the thread that completes sums."""
    if _thread.completing:
        error = UsageError(
            "this collective is not allowed in a callback of another sum's future: it would block "
            "the thread that completes sums, and ranks could start their calls in different orders",
            hint="wait() for the sum, and then start the collective",
        )
        session.fail(error.renew())  # the script may never read the future
        raise error


def await_small_input(tensors: Sequence[torch.Tensor]) -> None:
    """Wait briefly for the kernels before a small all-reduce whose caller blocks anyway.

    The I/O thread looks at a device only once a millisecond. That is as long as the kernels between
    two layers with SyncBatchNorm, so it should find the input ready when it first looks.
    """
    lanes = lanes_of(tensors[0].device)
    if lanes is None or sum(tensor.nbytes for tensor in tensors) > _SMALL_BYTES:
        return
    computed = lanes.record_event()
    for _ in poll(_INPUT_PATIENCE, _INPUT_PAUSE):
        if computed.done():
            return


class AllReduce:
    """Runs the all-reduces of one group of ranks through the service."""

    def __init__(self, client: Client, group: str, ranks: tuple[int, ...] = ()) -> None:
        """Create an all-reduce group named ``group``. Every member must call this.

        ``ranks`` lists the members in ascending order; an empty tuple means all workers.
        """
        self._client = client
        self.name = group
        self.ranks = ranks
        self._policy = Policy(ranks=ranks)
        self._calls: dict[str, int] = {}  # by the dtype and length, as in a name
        self.separates_devices = False
        """Whether CPU tensors have an order of their own, as with Gloo beside NCCL."""
        self.one_hop: OneHop | None = None
        """Takes the sums that it accepts, in place of the servers."""
        self._staging = shared_staging()
        self._budgets: dict[str, NameBudget] = defaultdict(partial(NameBudget, _MAX_NAMED_BYTES))
        self._ignores_compression = client.session.settings.compression != "none"

    def supports(self, tensor: torch.Tensor) -> bool:
        """Return whether the service can sum this tensor. The answer is the same on all ranks."""
        return tensor.dtype in SUMMABLE and tensor.layout == torch.strided and tensor.numel() > 0

    def has_failed(self) -> bool:
        """Return whether the job failed or was stopped while this rank was still a member."""
        session = self._client.session
        try:
            session.check()
        except GradsumError:
            return not session.closed
        except SystemExit:  # the job was stopped
            return True
        return False

    def abort(self, error: GradsumError) -> None:
        """Fail the group's pending and later sums, also those of its models. The job goes on."""
        prefixes = f"{self.name}/", f"{self.name} "
        if self.one_hop is not None:
            self.one_hop.abandon(prefixes, error)
        self._client.session.abandon_sums(prefixes, error, were_steps=not self.ranks)

    @classmethod
    def among(cls, client: Client, ranks: Iterable[int], kind: str) -> Self:
        """Create a subgroup of ranks.

        Only its members call this, and they must create groups of one ``kind`` in the same order.
        """
        chosen = tuple(sorted(ranks))
        label = f"{kind} of {len(chosen)}: {_label_ranks(chosen)}"
        return cls(client, f"{label} #{client.turn(label)}", chosen)

    @profiled("gradsum::push")
    def begin(
        self,
        tensor: torch.Tensor,
        *,
        average: bool,
        staging: Staging | None = None,
        series: Series | None = None,
    ) -> Sum:
        """Start an in-place all-reduce. Do not access the tensor until its handle is done.

        ``staging`` is the pool of pinned memory; it defaults to the process-wide one. A ``series``
        runs the sum instead, and the caller must collect it.
        """
        session = self._client.session
        require_no_completion(session)
        session.check()
        if not self._policy.ranks:
            session.mark_step()
        require_writable(tensor, "all_reduce")
        if self._ignores_compression and tensor.is_floating_point():
            self._ignores_compression = False
            warn_uncompressed(self._client)
        place = "cpu " if self.separates_devices and tensor.is_cpu else ""
        kind = tensor.dtype, require_dense(tensor, "all_reduce").numel()
        if series is None and self.one_hop and self.one_hop.accepts(self.ranks, tensor.nbytes):
            return self._start_in_one_hop(self.one_hop, tensor, place, average)
        alias = borrow_memory(tensor)
        if self._budgets[place].admit(kind, MAX_IN_FLIGHT, MAX_IN_FLIGHT * tensor.nbytes):
            (started,) = self._start_all([alias], place, average, staging, series)
        else:
            started = self._start_in_parts(alias, place, average, series)
        started.tensor = tensor
        return started

    def _start_in_one_hop(
        self, one_hop: OneHop, tensor: torch.Tensor, place: str, average: bool
    ) -> Sum:
        spec = spec_of(f"{self.name}/{_describe_kind(tensor, place)}", tensor, self._policy)

        def stage(chunk: torch.Tensor) -> tuple[TensorSink, PushSource]:
            return stage_tensor(chunk, spec, chunk, average, self._staging)

        return sum_in_one_hop(one_hop, tensor, spec, stage, average=average)

    def _start_in_parts(
        self, tensor: torch.Tensor, place: str, average: bool, series: Series | None
    ) -> Sum:
        split = SplitSum(self._client.session, self.name, tensor)
        spec = self._take_name(split.header, f"{place}lengths ")
        compared = self._start_whole(split.header, spec, False, None)
        route = series.route if isinstance(series, ChunkedSums) else ""  # a name has one policy
        flat = flatten(tensor)
        parts = flat.split(split_length(len(flat)))
        started = self._start_all(parts, f"{place}{route} part ".lstrip(), average, None, series)
        return split.combine(compared, flat, started)

    def _start_all(
        self,
        tensors: Sequence[torch.Tensor],
        label: str,
        average: bool,
        staging: Staging | None,
        series: Series | None,
    ) -> list[Sum]:
        named = [(tensor, self._take_name(tensor, label)) for tensor in tensors]
        if series is None:
            return self._start_without_series(named, average, staging)
        start = partial(series.sum_in_place, average=average, priority=HIGHEST_PRIORITY)
        return [start(tensor, spec) for tensor, spec in named]

    def _start_without_series(
        self, named: list[tuple[torch.Tensor, TensorSpec]], average: bool, staging: Staging | None
    ) -> list[Sum]:
        return [self._start_whole(tensor, spec, average, staging) for tensor, spec in named]

    def _start_whole(
        self, tensor: torch.Tensor, spec: TensorSpec, average: bool, staging: Staging | None
    ) -> Sum:
        check_host_memory(self._client, [spec], tensor.device)
        pool = pool_of(self._client, spec)
        started = pool.enter(spec).sum(
            self._client.session,
            tensor,
            tensor,
            average=average,
            priority=HIGHEST_PRIORITY,
            staging=staging,
        )
        pool.track(spec, started.handle)
        return started

    def _take_name(self, tensor: torch.Tensor, label: str) -> TensorSpec:
        """Count a sum, and return the spec of the name whose turn it is."""
        kind = _describe_kind(tensor, label)
        calls = self._calls[kind] = self._calls.get(kind, 0) + 1
        spec = spec_of(f"{self.name}/{kind}.{calls % MAX_IN_FLIGHT}", tensor, self._policy)
        return spec._replace(shape=(tensor.numel(),))


def _describe_kind(tensor: torch.Tensor, label: str) -> str:
    return f"{label}{dtype_name(tensor.dtype)}x{tensor.numel()}"


def warn_uncompressed(client: Client) -> None:
    """Say once, on rank 0, that GRADSUM_COMPRESSION does not apply to these sums."""
    session = client.session
    if session.rank == 0 and not client.turn("uncompressed all-reduce"):
        log.warning(
            "GRADSUM_COMPRESSION=%s does not apply to all-reduces of the backend gradsum, or "
            "to sharded models; call gradsum.torch.attach() on a DistributedDataParallel "
            "model, or give fully_shard() a MixedPrecisionPolicy(reduce_dtype=...)",
            session.settings.compression,
        )


def announce_captured_sums(client: Client, rank: int) -> None:
    """Warn once, on rank 0 of a process group, that NCCL runs the sums of its CUDA graphs."""
    if rank == 0:
        client.warn_once(
            "sums within the capture of a CUDA graph run on NCCL, so they do not use the servers; "
            "NCCL must be connected before the capture, as with device_id= in init_process_group()"
        )


def _label_ranks(ranks: tuple[int, ...]) -> str:
    """Return a name of limited length for a set of ranks."""
    text = format_ranges(ranks)
    if len(text) <= _MAX_LABEL_LENGTH:
        return text
    return (
        f"{text[:_MAX_LABEL_LENGTH]}.. {hashlib.blake2b(text.encode(), digest_size=8).hexdigest()}"
    )


def future_of_all[T](
    handles: Sequence[Handle], result: Callable[[], T], devices: Sequence[torch.device]
) -> torch.futures.Future[T]:
    """Return a future that resolves to ``result()`` when all handles are done, or to their error.

    ``devices`` are those of the result, which ``torch.futures.collect_all`` would not preserve.
    """
    accelerators: list[Any] = [device for device in dict.fromkeys(devices) if device.type != "cpu"]
    raw: torch.futures.Future[Any] = torch.futures.Future(devices=accelerators)
    ended = itertools.count(1)
    firsts = (h.handles[0] if isinstance(h, HandleGroup) else h for h in handles)
    timer = next((h.timer for h in firsts if isinstance(h, TimedHandle)), NULL_TIMER)
    since = timer.clock()

    def complete() -> None:
        if next(ended) < len(handles):
            return
        timer.add_deferred(since)
        previous, _thread.completing = _thread.completing, True
        try:
            for handle in handles:
                handle.wait(0.0)
            with inbound_stream(devices[0]):
                raw.set_result(result())
        except Exception as error:
            raw.set_exception(error)
        finally:
            _thread.completing = previous

    for handle in handles:
        handle.add_done_callback(complete)
    return raw.then(lambda done: cast(T, done.value()))
