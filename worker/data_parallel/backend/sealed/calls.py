"""Starts the calls of one process group on the general path, or refuses them.

CPU tensors and GPU tensors have separate orders, as they have with Gloo and NCCL. The calls of an
order run one at a time, either on the caller's thread or on one of gradsum. A device's tensors pass
through host memory in pieces, except for what NCCL can move within the machine.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NoReturn

import torch

from gradsum.errors import GradsumError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dispatch import hidden_from_modes, writing_any_tensor
from gradsum.worker.data_parallel.backend.call_queue import CallQueue
from gradsum.worker.data_parallel.backend.early_gathers import LaunchedWork
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.sealed.requests import NO_ENCRYPT, Request
from gradsum.worker.data_parallel.backend.sealed.sends import Sends
from gradsum.worker.data_parallel.backend.work import (
    BackgroundWork,
    CarriedWork,
    EndedWork,
    QueuedWork,
    TransferWork,
)
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.exchange.collectives import Collectives, Nearby
from gradsum.worker.features.components import Resource
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.lanes import TRANSFER_THREAD, DeviceEvent, Lanes, lanes_of

_UNKNOWN_RANKS: Final = (
    "no earlier group with gradsum's backend has all workers of the job",
    "give the default group gradsum's backend and all workers",
)
_LEFT: Final = (
    "the worker has left the job",
    "make the call before gradsum.shutdown() and before the end of the script",
)
_CAPTURED: Final = (
    "it is captured in a CUDA graph",
    "make the call outside of the graph, as with torch.cuda.make_graphed_callables()",
)


def refuse_call(name: str, reason: str, remedy: str) -> NoReturn:
    """Raise for a call that could only travel in plain text."""
    text = f"{name}() between machines cannot be encrypted, because {reason}"
    raise UsageError(text, hint=f"{remedy}, or {NO_ENCRYPT}")


class SealedCalls(Resource):
    """The general path of the group of the job's ``ranks``.

    Args:
        job: None if the service does not know these ranks, so that every call is refused.

    Attributes:
        neighbors: The members on this machine, including this one.
        has_neighbors: Whether any machine has several members.
    """

    def __init__(
        self, client: Client, job: ShardedJob | None, ranks: tuple[int, ...], *, has_nccl: bool
    ) -> None:
        self.neighbors: frozenset[int] = frozenset()
        self.has_neighbors = False
        self._client = client
        self._obstacle = _UNKNOWN_RANKS if job is None else None
        self._groups: dict[str, Collectives] = {}  # by the device type that has its own order
        self._sends: dict[str, Sends] = {}
        self._locks = {"cpu": threading.RLock(), "cuda": threading.RLock()}
        self._running: set[str] = set()
        self._queues: dict[str, CallQueue] = {}
        self._queues_lock = threading.RLock()
        if job is None:
            return
        label = f"calls {hash(ranks):x}"
        name = f"{label} {client.turn(label)}"
        places = {rank: job.places[rank] for rank in ranks}
        for kind in ("cpu", "cuda") if has_nccl else ("cpu",):
            group = Collectives(job.peers, f"{name} {kind}", places, job.level, job.staging_bytes)
            self._groups[kind] = group
            self._sends[kind] = Sends(job.peers, f"{name} sends {kind}", group.terms)
        here = places[job.peers.rank]
        self.neighbors = frozenset(n for n, rank in enumerate(ranks) if places[rank] == here)
        self.has_neighbors = self._groups["cpu"].has_neighbors
        client.features.add(self, keep_alive=True)

    def require_carriable(self, name: str, device: torch.device) -> None:
        """Raise if a call on a device cannot be carried now."""
        if self._obstacle is not None:
            refuse_call(name, *self._obstacle)
        if device.type != "cpu" and is_capturing(device):
            refuse_call(name, *_CAPTURED)

    def _choose_order(self, device: torch.device) -> str:
        return device.type if device.type in self._groups else "cpu"

    def start_transfer(self, name: str, values: Sequence[Any], timeout: float) -> TransferWork:
        """Start a send or a receive."""
        self._client.session.mark_active()
        return self._sends[self._choose_order(values[0][0].device)].start(name, values, timeout)

    def run_call(self, request: Request, timeout: float, nearby: Nearby | None) -> BackgroundWork:
        """Run a collective on this thread. Its last kernels may still be on the current stream."""
        device = request.device
        order = self._choose_order(device)
        if order in self._queues:
            run = partial(self._run, order, request.what, request.run, timeout, nearby)
            self._queues[order].run_call(run)
        else:
            self._run(order, request.what, request.run, timeout, nearby)
        if device.type == "cpu":
            return EndedWork(request.results)
        if (lanes := lanes_of(device)) is not None:
            return LaunchedWork(request.what, request.results, lanes)
        work = CarriedWork(request.what, request.results)
        work.complete(None)
        return work

    def submit_call(self, request: Request, timeout: float) -> QueuedWork:
        """Queue a collective for a thread, which moves all of it through host memory."""
        order = self._choose_order(request.device)
        run = request.run
        if (lanes := lanes_of(request.device)) is not None:
            run = partial(_run_behind, lanes, lanes.record_event(), run)
        if order not in self._queues:
            with self._queues_lock:
                if order not in self._queues:
                    self._queues[order] = CallQueue(TRANSFER_THREAD)
        work = QueuedWork(request.what, request.results)
        self._queues[order].submit_call(
            partial(self._run, order, request.what, run, timeout, None), work
        )
        return work

    @raises_runtime_errors
    @hidden_from_modes
    def _run(
        self,
        order: str,
        what: str,
        run: Callable[[Collectives], None],
        timeout: float,
        nearby: Nearby | None,
    ) -> None:
        self._client.session.mark_active()  # or a job without all-reduces would seem stalled
        group = self._groups[order]
        # One thread at a time runs the calls of an order. Only a signal handler can enter twice.
        with self._locks[order]:
            if order in self._running:
                raise UsageError(
                    f"{what} has interrupted another call of its process group",
                    hint="let a signal handler only set a flag, and act on that after the step",
                )
            self._running.add(order)
            try:
                with writing_any_tensor():
                    group.run_call(what, timeout, partial(run, group), nearby)
            finally:
                self._running.discard(order)

    @raises_runtime_errors
    def require_results(self) -> None:
        """Wait for the asynchronous collectives on CPU tensors, and raise if one has failed."""
        if (queue := self._queues.get("cpu")) is not None:
            queue.wait_for_calls()
            if queue.failure is not None:
                raise queue.failure

    def abandon(self, error: GradsumError) -> None:
        """Make the running and later calls raise, since their group has been aborted."""
        for order, group in self._groups.items():
            group.transfers.abandon(error)
            self._sends[order].transfers.abandon(error)

    def prepare_to_leave(self, timeout: float) -> None:
        for queue in list(self._queues.values()):
            queue.wait_for_calls()  # as long as Gloo would, since a late rank needs them
        for sends in self._sends.values():
            sends.finish_sends(self._client.session.settings.shutdown_timeout)

    def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        if self._obstacle is not None:
            return
        self._obstacle = _LEFT
        self._client.features.remove(self)
        timeout = self._client.session.settings.shutdown_timeout
        for queue in list(self._queues.values()):
            queue.close(timeout)
        for sends in self._sends.values():
            sends.close(timeout)


def _run_behind(
    lanes: Lanes, start: DeviceEvent, run: Callable[[Collectives], None], group: Collectives
) -> None:
    """Run a call after an event, on a stream that waits for no other, and wait for its kernels."""
    group.wait_for_device(start)
    with lanes.upload_stream():
        run(group)
        lanes.record_event().wait()
