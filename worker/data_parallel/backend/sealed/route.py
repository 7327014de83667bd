"""Fits the general path into a process group: its batches, its hooks, its order and its NCCL.

NCCL keeps what lies within a machine. Its communicator connects only if all ranks take part, so a
batch of some ranks that finds it unconnected leaves its neighbors to the exchange too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.overrides import END_COALESCING, START_COALESCING
from gradsum.worker.data_parallel.backend.dispatch_modes import has_own_dispatch
from gradsum.worker.data_parallel.backend.early_gathers import LaunchedWork
from gradsum.worker.data_parallel.backend.group_base import GroupBase
from gradsum.worker.data_parallel.backend.nccl_links import NcclLinks
from gradsum.worker.data_parallel.backend.open_calls import Batch, OpenCall, OpenCalls
from gradsum.worker.data_parallel.backend.order import CallOrder
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.sealed.calls import SealedCalls, refuse_call
from gradsum.worker.data_parallel.backend.sealed.operations import flatten, write_back
from gradsum.worker.data_parallel.backend.sealed.requests import (
    READERS,
    Member,
    Request,
    alias,
    refuse_arguments,
)
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout
from gradsum.worker.data_parallel.backend.work import HandledWork
from gradsum.worker.exchange.collectives import SMALL_BYTES, Parts
from gradsum.worker.steps.traffic import traffic
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.lanes import lanes_of


class SealedRoute:
    """Starts the calls that a group has admitted. ``plain`` is the group that forwards to NCCL."""

    def __init__(
        self,
        sealed: SealedCalls,
        calls: OpenCalls,
        order: CallOrder,
        timeouts: Mapping[str, BackendTimeout],
        links: NcclLinks | None,
        plain: Any,
    ) -> None:
        self._sealed = sealed
        self._calls = calls
        self._order = order
        self._timeouts = timeouts
        self._links = links
        self._plain = plain
        self._member = Member(plain.rank(), plain.size())

    @raises_runtime_errors
    def require_carriable(self, name: str, device: torch.device, tensors: list[Tensor]) -> None:
        """Raise if a call could only travel in plain text."""
        self._sealed.require_carriable(name, device)
        for tensor in filter(has_own_dispatch, tensors):
            reason = f"its tensor is of the class {type(tensor).__name__}"
            refuse_call(name, reason, "pass a plain tensor")

    def _get_timeout(self, call: OpenCall) -> BackendTimeout:
        return self._timeouts["cpu" if call.uses_gloo else "cuda"]

    # -- collectives ---------------------------------------------------------------------------

    @raises_runtime_errors
    def read_request(self, method: str, values: list[Any], tensors: list[Tensor]) -> Request:
        """Check and count a call of the group's ``method``."""
        if not tensors:
            refuse_arguments(method, "no tensor")
        self.require_carriable(method.strip("_"), tensors[0].device, tensors)
        request = READERS[method](values, self._member)
        if request.operation == "ALLREDUCE":
            traffic.count_sealed_sum(tensors)
        else:
            traffic.count_forwarded(method, (request.inputs, request.outputs), is_sealed=True)
        return request

    def start_call(self, group: GroupBase, call: OpenCall, request: Request, method: str) -> Any:
        """Start a collective. In a batch, one on GPUs runs after NCCL's launch."""
        batch = self._calls.batch
        # An order does not track the calls within a batch, or those of DDP and FSDP2.
        may_return = call.is_ordered if self._order.is_enabled else batch is None
        start = partial(self._start_call, call, request, may_return)
        if batch is not None and not call.uses_gloo:
            start = partial(_defer_call, batch, start)
        work = group.run_with_hooks(
            method,
            request.inputs,
            request.outputs,
            start,
            is_async=request.options.is_async,
            root=request.root,
        )
        if request.device.type == "cpu":
            work.create_script_future = self._order.callbacks.create_future
        return work

    def _start_call(self, call: OpenCall, request: Request, may_return: bool) -> Any:
        timeout = self._get_timeout(call).choose_limits(request.options.timeout)[0].total_seconds()
        device = request.device
        if device.type == "cpu":
            if request.options.is_async:
                return self._sealed.submit_call(request, timeout)
            return self._sealed.run_call(request, timeout, None)
        nearby = None
        if not call.uses_gloo:
            self._connect_neighbors(device)
            nearby = partial(self._move_nearby, device)
        if not (may_return and request.options.is_async and self._can_submit(call, request)):
            return self._sealed.run_call(request, timeout, nearby)
        work = self._sealed.submit_call(request, timeout)
        if not call.is_ordered:  # these wait for it as they would for NCCL's call
            self._order.add_transfer(device, work)
            self._order.callbacks.serve_gpu_call(work)
            self._calls.set_last_nccl(work)
        return work

    def _can_submit(self, call: OpenCall, request: Request) -> bool:
        """Return whether a call on a GPU needs no NCCL, which only the script's threads launch."""
        if request.device.type != "cuda" or request.results[0].is_sparse:
            return False
        if call.uses_gloo and not call.is_ordered:
            return False
        if call.uses_gloo or len(self._sealed.neighbors) == 1:
            return True
        sides = request.inputs, request.outputs
        return all(sum(tensor.nbytes for tensor in side) <= SMALL_BYTES for side in sides)

    def start_samples(self, call: OpenCall, samples: Tensor) -> Any:
        """Start an all-reduce of ``--verify``, for which nothing but its own Work waits."""
        self.require_carriable("all_reduce", samples.device, [])
        request = READERS["allreduce"]([samples], self._member)
        return self._sealed.submit_call(request, self._get_timeout(call).timeout.total_seconds())

    # -- sends and receives --------------------------------------------------------------------

    def keeps_on_nccl(self, call: OpenCall, name: str, values: list[Any]) -> bool:
        """Return whether a send or receive lies within this machine, and NCCL can run it."""
        if self._links is None or call.uses_gloo or name == "recv_anysource":
            return False
        if values[1] not in self._sealed.neighbors:
            return False
        return self._calls.batch is None or self._links.is_connected

    @raises_runtime_errors
    def start_transfer(self, group: GroupBase, call: OpenCall, name: str, values: list[Any]) -> Any:
        """Start a send or receive on the exchange."""
        tensors = values[0]
        if len(tensors) != 1:
            refuse_arguments(name, f"{len(tensors)} tensors instead of one")
        self.require_carriable(name, tensors[0].device, tensors)
        traffic.count_forwarded(name, values, is_sealed=True)
        self._order.begin_transfer(call, tensors, is_nccl=False)
        peer = -1 if name == "recv_anysource" else values[1]
        start = partial(self._start_transfer, call, name, values)
        if name == "send":
            return group.run_with_hooks("send", tensors, [], start, is_async=True, root=peer)
        return group.run_with_hooks("recv", [], tensors, start, is_async=True, root=peer)

    def _start_transfer(self, call: OpenCall, name: str, values: list[Any]) -> Any:
        tensors, *member, tag = values
        batch = None if call.uses_gloo else self._calls.batch
        if batch is not None and member == [self._member.rank]:
            return _add_own_transfer(batch, name, tensors[0])
        if not call.uses_gloo:
            tag = 0  # NCCL ignores tags
        timeout = self._get_timeout(call).timeout.total_seconds()
        work = self._sealed.start_transfer(name, [tensors, *member, tag], timeout)
        if tensors[0].is_cuda:
            self._order.add_transfer(tensors[0].device, work)
        if batch is None:
            return work
        batch.transfers.append(work)
        return work

    # -- NCCL within the machine ---------------------------------------------------------------

    def prepare_batch(self, device: torch.device) -> None:
        """Connect NCCL if the open batch is the first call on GPUs, which all ranks must then make.

        This waits for the batch's first transfer, since torch also opens a batch to abort a group.
        """
        links = self._links
        if links is None or links.has_had_collective or links.is_connected:
            return
        batch = self._calls.batch
        if batch is None or batch.tensors or not self._sealed.has_neighbors:
            return
        getattr(self._plain, END_COALESCING)(device)  # it is still empty
        self._calls.batch = None
        try:
            self._connect_neighbors(device)
        finally:
            self._calls.batch = batch
            getattr(self._plain, START_COALESCING)(device)

    def _connect_neighbors(self, device: torch.device) -> None:
        """Connect NCCL in a call of all ranks, since later only neighbors may use it."""
        links = self._links
        if links is None or links.is_connected or not self._sealed.has_neighbors:
            return
        if device.type != "cuda" or is_capturing(device):
            return
        self._launch_signal(links, device)
        links.needs_warm_up = False

    @hidden_from_modes
    def _launch_signal(self, links: NcclLinks, device: torch.device) -> None:
        signal = torch.zeros(1, device=device)
        call = OpenCall("all_reduce", self._calls.peers, signal.device)
        start = partial(self._calls.forward, call, self._plain, "allreduce", [signal])
        links.launch(start, signal.device).wait()

    def _move_nearby(self, device: torch.device, sends: Parts, fills: Parts) -> None:
        """Let NCCL move the part of a collective that lies within this machine."""
        peers = frozenset(self._calls.ranks[member] for member in (*sends, *fills))
        call = OpenCall("transfers within a machine", peers, device)
        # The end of a batch would create a context on the current GPU, which may be another rank's.
        with torch.cuda.device(device):
            getattr(self._plain, START_COALESCING)(device)
            for start, parts in (self._plain.send, sends), (self._plain.recv, fills):
                for member, tensors in parts.items():
                    for tensor in filter(Tensor.numel, tensors):
                        start([tensor.view(torch.uint8)], member, 0)
            work = self._calls.forward(call, self._plain, END_COALESCING, device)
            if work is not None:
                work.wait()


def _defer_call(batch: Batch, start: Callable[[], Any]) -> HandledWork:
    """Let a call run at the end of its batch, whose Work then waits for it."""
    batch.carried.append(lambda: batch.launched.append(start()))
    return HandledWork()


def _add_own_transfer(batch: Batch, name: str, tensor: Tensor) -> HandledWork:
    """Record a transfer from this rank to itself, which NCCL allows within a batch."""
    if not batch.own_sends and not batch.own_receives:
        _defer_call(batch, partial(_copy_own, batch.own_sends, batch.own_receives))
    side = batch.own_sends if name == "send" else batch.own_receives
    side.append(alias(tensor))
    return HandledWork()


@raises_runtime_errors
@hidden_from_modes
def _copy_own(sources: list[Tensor], targets: list[Tensor]) -> Any:
    if [tensor.nbytes for tensor in sources] != [tensor.nbytes for tensor in targets]:
        refuse_arguments("batch_isend_irecv", "sends to its own rank that no receives match")
    with torch.inference_mode():  # in this mode every tensor can be written
        for source, target in zip(sources, targets, strict=True):
            write_back(target, flatten(source).view(target.dtype))
    lanes = lanes_of(targets[0].device)
    return HandledWork() if lanes is None else LaunchedWork("recv", targets, lanes)
