"""Sums row-sparse tensors over all ranks, at a cost that follows the rows in use.

A sparse sum consists of three ordinary sums, so servers, relays and recovery need nothing new:

1. The *header* bounds the ranks and their numbers of rows, and tells whether any tensor is dense.
2. The *indices*: each rank writes its own into its slot of a buffer, or marks them in a mask over
   the table if that is smaller. All ranks compute the same sorted union from the sum.
3. The *values*: a block with the rows of the union, or the whole table if that is no larger. Over a
   network the block is cut into parts, which spreads it over the servers.

All ranks receive the same sums (S3), and derive every size and position from them alone. A rank
pushes to a stage only after the previous one is complete with its own contribution. So a lost rank
can leave rows of zeros in the union, but cannot shift any row.

The later stages run on a thread of their own, so ranks may wait for sums in different orders. It
launches no torch kernels, and it is the one that waits for a gradient to leave its device.
"""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Final, NamedTuple

import numpy as np
import torch

from gradsum.errors import GradsumError, StallTimeout, UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.device_rows import drop_repeats, merge_rows
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.calls.entry import Entry
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.calls.row_layout import (
    HEADER_LENGTH,
    Array,
    Header,
    Union,
    class_size,
    find_class,
    merge_slots,
    split_rows,
    spread_rows,
)
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.compat.tensors import (
    count_sparse_rows,
    get_sparse_indices,
    get_sparse_values,
    mark_coalesced,
)
from gradsum.worker.interfaces import Handle
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.host_buffers import block_size
from gradsum.worker.tensors.lanes import Lanes, lanes_of
from gradsum.worker.tensors.sinks import ArraySink, Discard, TensorSink
from gradsum.worker.tensors.stream_copies import Download, allocate_on_host, upload
from gradsum.worker.tensors.wire_bytes import host_copy, spec_of, wire_bytes

SMALL_TABLE_BYTES: Final = 64 << 10
"""Tables up to this size are sent whole, which saves waiting for the indices."""
_STAGES: Final = 3


class Rows(NamedTuple):
    """A tensor on the host: ascending, distinct row indices, and the values of these rows.

    ``indices`` is None for a dense tensor.
    """

    indices: Array | None
    values: torch.Tensor

    @property
    def bound(self) -> int | None:
        """The number of rows, or None for a dense tensor."""
        return None if self.indices is None else len(self.indices)


def header_spec(name: str, first: int = 1) -> TensorSpec:
    """Return the spec under which the headers of the sparse tensor ``name`` are summed."""
    return TensorSpec(name, "int32", "int32", (HEADER_LENGTH,), Policy(), first)


def extract_rows(tensor: torch.Tensor, name: str, rank: int) -> Rows:
    """Add up the duplicate rows of a dense or row-sparse tensor, and move it to the host.

    Raises:
        UsageError: If an index is outside of the tensor.
    """
    tensor = tensor.detach()
    if not tensor.is_sparse:
        return Rows(None, host_copy(tensor))
    tensor = tensor.coalesce()
    indices = get_sparse_indices(tensor)[0].cpu().numpy().copy()
    if (indices[1:] <= indices[:-1]).any():  # wrongly marked as coalesced
        return extract_rows(mark_coalesced(tensor.clone(), False), name, rank)
    _require_in_range(indices, len(tensor), name, rank)
    return Rows(indices, host_copy(get_sparse_values(tensor)))


def _require_in_range(indices: Array, rows: int, name: str, rank: int) -> None:
    for index in (indices[0], indices[-1]) if indices.size else ():
        if not 0 <= index < rows:
            raise UsageError(
                f"sparse tensor {name!r} on rank {rank} has the row index {index}, but only "
                f"{rows} rows",
                tensor=name,
                peer=f"rank {rank}",
                hint="create it with check_invariants=True to find the cause",
            )


class DeviceRows:
    """A table's gradient on its way to the host.

    Attributes:
        bound: An upper bound on the number of distinct rows, or None for a dense gradient.
    """

    def __init__(self, grad: torch.Tensor, lanes: Lanes, name: str, rank: int) -> None:
        self._device, self._lanes, self._label = grad.device, lanes, (len(grad), name, rank)
        self._sums: torch.Tensor | None = None
        self.bound: int | None = None
        if grad.is_sparse:
            self.bound = min(count_sparse_rows(grad), len(grad))
            grad, self._sums = merge_rows(get_sparse_indices(grad)[0], get_sparse_values(grad))
        self._download = Download([grad])

    def fetch(self) -> Rows:
        """Wait for the device, and copy only the distinct rows. Call it on a thread of its own."""
        accelerators.get_module(self._device.type).set_device(self._device)
        (first,), sums, self._sums = self._download.wait(), self._sums, None
        if sums is None:
            return Rows(None, first)
        indices = drop_repeats(first)
        _require_in_range(indices, *self._label)
        values = allocate_on_host(used := sums[: len(indices)])
        self._lanes.run_outbound(lambda: self._lanes.copy(values, used), [used], ()).wait()
        return Rows(indices, values)


def stage_rows(grad: torch.Tensor, name: str, rank: int) -> Rows | DeviceRows:
    """Like ``extract_rows``, but do not wait for a device that has streams."""
    lanes = lanes_of(grad.device)
    if lanes is None or grad.dim() != 2 or not grad.is_floating_point():
        return extract_rows(grad, name, rank)
    if grad.is_sparse and not get_sparse_values(grad).numel():
        values = torch.empty((0, grad.shape[1]), dtype=grad.dtype, device="cpu")
        return Rows(np.empty(0, np.int64), values)
    return DeviceRows(grad.detach(), lanes, name, rank)


class RowSum:
    """One pending sparse sum."""

    def __init__(self, name: str, shape: torch.Size, timeout: float) -> None:
        self.name = name
        self.future: Future[Rows | None] = Future()
        self._shape = shape
        self._timeout = timeout

    @profiled("gradsum::wait")
    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the sum, and return whether any rank contributed. Raises if it failed."""
        limit = self._timeout if timeout is None else timeout
        if not self.future.done() and not wait([self.future], limit).done:
            raise StallTimeout(
                f"the sum of the sparse tensor {self.name!r} is not complete after {limit:g} s",
                tensor=self.name,
                hint="all ranks must make the same call; gradsum status shows the missing ones",
            )
        if isinstance(error := self.future.exception(), GradsumError):
            raise error.renew()
        return self.future.result() is not None

    def result(self, device: torch.device) -> torch.Tensor:
        """Return the sum after ``wait``: coalesced, or dense if any rank's tensor was dense."""
        rows = self.future.result(0)
        if rows is None:
            raise UsageError(f"no rank has contributed to {self.name!r}", tensor=self.name)
        if rows.indices is None:
            return upload(rows.values, device)
        return torch.sparse_coo_tensor(
            upload(torch.from_numpy(rows.indices[None]), device),
            upload(rows.values, device),
            self._shape,
            device=device,
            is_coalesced=True,
            check_invariants=False,
        )


class RowSums:
    """The successive sums of one sparse tensor name. They run one after the other."""

    def __init__(self, client: Client, name: str, like: torch.Tensor) -> None:
        """Register the shape and dtype of ``like``, so that ranks that differ get an error."""
        self._client = weakref.proxy(client)
        self._session = client.session
        self._name = name
        self._shape = like.shape
        self._dtype = like.dtype
        self._rows = like.shape[0] if like.dim() else 1
        self._row_bytes = math.prod(like.shape[1:]) * like.element_size()
        empty = torch.empty((0, *like.shape), dtype=like.dtype, device="cpu")
        self.spec = spec_of(f"{name}/shape", empty, Policy())
        require_relays(client)
        (self._shape_entry,) = client.enter([self.spec])
        self._entries: dict[str, Entry] = {}
        self._reserved = 0
        self._lock = threading.Lock()
        self._previous: Future[None] | None = None
        self._pending = 0

    @profiled("gradsum::push")
    def start(
        self,
        header: Entry,
        own: Rows | DeviceRows | None,
        *,
        average: bool,
        priority: int,
        waits: bool = False,
    ) -> RowSum:
        """Start the next sum.

        Args:
            header: The entry of ``header_spec``.
            own: This rank's contribution, if any. Its values must not change until the sum is done.
            average: Whether to divide by the number of ranks.
            priority: Of the values; smaller is earlier.
            waits: Whether to run all stages on the calling thread.
        """
        session = self._session
        counts = np.zeros(HEADER_LENGTH, np.int32)
        if own is not None:
            remote = session.relayed or any(how != "shm" for how in session.transports().values())
            counts = Header(own.bound is None, remote, session.rank + 1, own.bound or 0).encode()
        source = None if own is None else counts.data.cast("B")
        ended: Future[None] = Future()
        with self._lock:
            checks = []
            if self._previous is None and not session.begun(self._shape_entry.key):
                # A mismatch fails only the operations on the name that differs (I1).
                checks.append(self._shape_entry.submit(session, None, Discard(), HIGHEST_PRIORITY))
            handle = header.submit(session, source, ArraySink(counts, False), HIGHEST_PRIORITY)
            previous, self._previous = self._previous, ended
            self._pending += 1
            timeout = (self._pending * _STAGES + 1) * session.settings.stall_timeout
        started = RowSum(self._name, self._shape, timeout)

        def finish() -> Rows | None:
            rows = own.fetch() if isinstance(own, DeviceRows) else own
            # After a failure this rank's versions may be out of step, so later sums fail as well.
            if previous is not None:
                previous.result(timeout)
            _wait_all(checks)
            if not handle.wait().present:
                return None
            return self._sum_rows(Header.decode(counts), rows, average, priority)

        arguments = finish, started.future, ended
        if (waits or session.alone) and not isinstance(own, DeviceRows):
            self._run(*arguments)
        else:
            threading.Thread(
                target=self._run, args=arguments, name="gradsum-rows", daemon=True
            ).start()
        return started

    def settle(self) -> None:
        """Wait until all stages of the sums that have been started are complete."""
        if self._previous is not None:
            limit = (self._pending * _STAGES + 1) * self._session.settings.stall_timeout
            self._previous.result(limit)

    def _run(
        self, finish: Callable[[], Rows | None], result: Future[Rows | None], ended: Future[None]
    ) -> None:
        try:
            rows = finish()
        except BaseException as error:  # also the SystemExit of a job that has ended
            ended.set_exception(error)
            result.set_exception(error)
            return
        with self._lock:
            self._pending -= 1
        ended.set_result(None)
        result.set_result(rows)

    def _sum_rows(self, most: Header, own: Rows | None, average: bool, priority: int) -> Rows:
        """Run the stages that follow the header."""
        if most.dense:
            return Rows(None, self._start_table(own, average, priority)())
        if not most.rows or not most.slots:
            return self._no_rows()
        indices = np.empty(0, np.int64) if own is None or own.indices is None else own.indices
        await_union = self._start_union(most, indices)
        if self._rows * self._row_bytes <= SMALL_TABLE_BYTES:
            await_table = self._start_table(own, average, priority)
            return self._select(await_union().indices, await_table())
        union, places = await_union()
        if not union.size:  # only a lost rank had rows
            return self._no_rows()
        sizes = split_rows(len(union), self._row_bytes)
        if sum(sizes) >= self._rows:
            return self._select(union, self._start_table(own, average, priority)())
        if most.remote:
            sizes = spread_rows(sizes, self._row_bytes)
        mine = np.searchsorted(union, indices)
        mine = mine if places is None else places[mine]
        block = self._allocate_block(sum(sizes))
        if own is not None and mine.size:
            block[mine] = self._view_bytes(own.values)
        source = values = self._view_values(block)
        if places is None and self._session.sharing:  # results do not stay in shared memory
            block = np.empty_like(block)
            values = self._view_values(block)
        _wait_all(self._start_parts("rows", source, values, sizes, average, priority, mine))
        if places is None:
            return Rows(union, values[: len(union)])
        return Rows(union, self._view_values(block.take(places, 0)))

    def _no_rows(self) -> Rows:
        values = self._view_values(np.empty((0, self._row_bytes), np.uint8))
        return Rows(np.empty(0, np.int64), values)

    def _start_union(self, most: Header, indices: Array) -> Callable[[], Union]:
        """Start to exchange the indices, and return a function that waits for their union."""
        index_type = np.dtype(np.int32 if self._rows < 2**31 else np.int64)
        mask_type = np.dtype(np.uint8 if most.slots < 2**8 else np.int32)
        sizes = split_rows(most.slots * most.rows, index_type.itemsize)
        masked = self._rows * mask_type.itemsize <= sum(sizes) * index_type.itemsize
        if masked:
            kind, sizes, buffer = (
                f"mask {mask_type}",
                (self._rows,),
                np.zeros(self._rows, mask_type),
            )
            buffer[indices] = 1
        else:
            kind, buffer = "indices", np.zeros(sum(sizes), index_type)
            start = self._session.rank * most.rows
            buffer[start : start + len(indices)] = indices + 1  # 0 is an empty place
        target = torch.from_numpy(buffer)
        source = target if indices.size else None
        handles = self._start_parts(kind, source, target, sizes, False, HIGHEST_PRIORITY)

        def await_union() -> Union:
            _wait_all(handles)
            if masked:
                return Union(np.flatnonzero(buffer))
            return merge_slots(buffer, most.rows, grouped=most.remote)

        return await_union

    def _start_table(
        self, own: Rows | None, average: bool, priority: int
    ) -> Callable[[], torch.Tensor]:
        """Start to sum the whole table, and return a function that waits for it."""
        table = np.zeros((self._rows, self._row_bytes), np.uint8)
        target = self._view_values(table)
        source = None if own is None or not own.values.numel() else target
        if own is not None and source is not None:
            if own.indices is None:
                source = own.values.view(target.shape)
            else:
                table[own.indices] = self._view_bytes(own.values)
        handles = self._start_parts("table", source, target, (self._rows,), average, priority)

        def await_table() -> torch.Tensor:
            _wait_all(handles)
            return target.view(self._shape)

        return await_table

    def _start_parts(
        self,
        kind: str,
        source: torch.Tensor | None,
        target: torch.Tensor,
        sizes: tuple[int, ...],
        average: bool,
        priority: int,
        used: Array | None = None,
    ) -> list[Handle]:
        """Start one sum for each of the consecutive row ranges that have these ``sizes``.

        This rank is ABSENT without a ``source``, and in ranges without any of the ``used`` rows.
        """
        handles, start = [], 0
        for entry, size in zip(self._enter(kind, target, sizes), sizes, strict=True):
            rows = slice(start, start + size)
            start += size
            piece, memory = target[rows], None
            if source is not None and (
                used is None or ((rows.start <= used) & (used < rows.stop)).any()
            ):
                memory = wire_bytes(source[rows])
            elif used is not None:  # no sum is written if only a lost rank had rows here
                self._view_bytes(piece).fill(0)
            sink = TensorSink(piece, entry.spec.wire, average)
            handles.append(entry.submit(self._session, memory, sink, priority))
        return handles

    def _enter(self, kind: str, target: torch.Tensor, sizes: tuple[int, ...]) -> list[Entry]:
        """Return the entries of a buffer's parts, and register the new ones in one request.

        The names share one reservation of the servers' memory, since one stage runs at a time.
        """
        names = [f"{self._name}/{kind} {n}.{sizes[:i].count(n)}" for i, n in enumerate(sizes)]
        grows = target.nbytes > self._reserved
        if grows or not all(name in self._entries for name in names):
            specs = [
                spec_of(name, target[:n], Policy()) for name, n in zip(names, sizes, strict=True)
            ]
            self._reserved = max(self._reserved, class_size(find_class(target.nbytes)))
            pool = self._name, self._reserved * specs[0].held // max(specs[0].nbytes, 1)
            if all(name in self._entries for name in names):
                self._session.register(specs, "", pool)
            self._entries.update(zip(names, self._client.enter(specs, pool), strict=True))
        return [self._entries[name] for name in names]

    def _allocate_block(self, rows: int) -> Array:
        """Return rows of zeros, in shared memory if that saves a copy for a server."""
        if not self._session.sharing:
            return np.zeros((rows, self._row_bytes), np.uint8)
        nbytes = rows * self._row_bytes
        memory = self._session.buffer(block_size(nbytes))  # it is reused only for equal sizes
        block = np.frombuffer(memory, np.uint8, nbytes).reshape(rows, self._row_bytes)
        block.fill(0)
        return block

    def _select(self, union: Array, table: torch.Tensor) -> Rows:
        if len(union) == self._rows:
            return Rows(union, table)
        return Rows(union, self._view_values(self._view_bytes(table)[union]))

    def _view_bytes(self, values: torch.Tensor) -> Array:
        """View rows as bytes, since numpy lacks some of torch's dtypes."""
        return np.frombuffer(wire_bytes(values), np.uint8).reshape(len(values), self._row_bytes)

    def _view_values(self, rows: Array) -> torch.Tensor:
        shape = (len(rows), *self._shape[1:])
        if not rows.size:
            return torch.empty(shape, dtype=self._dtype, device="cpu")
        return torch.from_numpy(rows).view(self._dtype).view(shape)


def _wait_all(handles: list[Handle]) -> None:
    for handle in handles:
        handle.wait()
