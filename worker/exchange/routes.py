"""Moves the tensors of a group's collectives, once its members have agreed on the call.

The exchange carries them if the job encrypts and the group spans machines. NCCL then gets only the
part of an all-to-all that lies within a machine. Any other group uses NCCL if each of its ranks has
a GPU of its own, and otherwise host memory: over the exchange with keys, and over Gloo without.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gradsum.errors import UsageError
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.exchange.backends import Backends
from gradsum.worker.exchange.collectives import Collectives
from gradsum.worker.exchange.fallbacks import warn_host_copies
from gradsum.worker.exchange.frames import as_bytes
from gradsum.worker.exchange.peers import Peers
from gradsum.worker.exchange.places import Placement
from gradsum.worker.tensors.accelerators import has_streams, is_capturing
from gradsum.worker.tensors.shared_gpus import leaves_gpu_idle
from gradsum.worker.tensors.stream_copies import allocate_on_host


class Call(NamedTuple):
    """The metadata, GPU IDs and inline payloads that the ranks exchanged to start a collective."""

    what: str
    values: tuple[Any, ...]
    gpus: tuple[str, ...]
    frames: tuple[Sequence[Any], ...]


class Routes:
    """The ways among ``ranks``. All tensors are flat and contiguous.

    Attributes:
        is_sealed: Whether the group spans machines in a job that encrypts.
    """

    def __init__(
        self,
        ranks: tuple[int, ...],
        channel: str,
        links: tuple[Peers, Backends],
        placement: Placement,
    ) -> None:
        self.is_sealed = placement.seals(ranks)
        self._ranks = ranks
        self._channel = channel
        self._peers, self._backends = links
        self._placement = placement
        self._index = ranks.index(self._peers.rank)
        place = placement.places[self._peers.rank]
        self._here = [n for n, rank in enumerate(ranks) if placement.places[rank] == place]

    @cached_property
    def _collectives(self) -> Collectives:
        places, level, staging_bytes, _ = self._placement
        members = {rank: places[rank] for rank in self._ranks}
        return Collectives(self._peers, self._channel, members, level, staging_bytes)

    def require_carriable(self, what: str, device: torch.device) -> None:
        """Raise if a call on a device could only travel in plain text."""
        if self.is_sealed and is_capturing(device):
            raise UsageError(
                f"{what} cannot be encrypted between machines, because it is captured in a CUDA "
                "graph",
                hint="make the call outside of the graph, or start the job with --no-encrypt, "
                "which sends everything in plain text",
            )

    # -- collectives --------------------------------------------------------------------------

    def all_to_all(
        self, call: Call, source: Tensor, target: Tensor, sends: Sequence[int], recvs: Sequence[int]
    ) -> None:
        """Send ``sends[i]`` consecutive elements to member i, and receive ``recvs[i]`` from it."""
        members: Sequence[int] = range(len(self._ranks))

        def carry(given: Tensor, out: Tensor) -> None:
            inputs = given.split_with_sizes(list(sends))
            outputs = out.split_with_sizes(list(recvs))
            self._collectives.all_to_all(
                {member: inputs[member] for member in members},
                {member: outputs[member] for member in members},
            )

        if self.is_sealed and len(self._here) > 1 and _have_own_gpus(call, self._here):
            finish = self._start_nearby(call, source, target, sends, recvs)
            members = sorted(set(members).difference(self._here))
            self._carry(call, carry, source, target)
            finish()
        else:
            self._run(call, source, target, carry, partial(_launch_all_to_all, sends, recvs))

    def _start_nearby(
        self, call: Call, source: Tensor, target: Tensor, sends: Sequence[int], recvs: Sequence[int]
    ) -> Callable[[], None]:
        """Let NCCL move the parts within this machine, while the exchange moves the others.

        Return a function that makes the current stream wait for them.
        """
        here = self._here
        sent = [sends[member] for member in here]
        received = [recvs[member] for member in here]
        is_consecutive = here[-1] - here[0] == len(here) - 1
        if is_consecutive:
            given = source.narrow(0, sum(sends[: here[0]]), sum(sent))
            out = target.narrow(0, sum(recvs[: here[0]]), sum(received))
        else:
            inputs = source.split_with_sizes(list(sends))
            given = torch.cat([inputs[member] for member in here])
            out = target.new_empty(sum(received))
        wait = self._backends.start(
            tuple(self._ranks[member] for member in here),
            tuple(call.gpus[member] for member in here),
            target.device,
            call.what,
            lambda backend: _launch_all_to_all(sent, received, backend, given, out),
        )

        def wait_and_place() -> None:
            wait()
            outputs = target.split_with_sizes(list(recvs))
            for member, part in zip(here, out.split_with_sizes(received), strict=True):
                outputs[member].copy_(part)

        return wait if is_consecutive else wait_and_place

    def all_reduce(self, call: Call, tensor: Tensor, op: str) -> None:
        """Reduce a tensor in place. ``op`` is the name of a ReduceOp."""
        options = dist.AllreduceOptions()
        options.reduceOp = getattr(dist.ReduceOp, op)
        self._run(
            call,
            tensor,
            tensor,
            lambda _, out: self._collectives.all_reduce(out, op),
            lambda backend, _, out: backend.allreduce([out], options),
        )

    def broadcast(self, call: Call, tensor: Tensor, root: int) -> None:
        """Overwrite a tensor with that of the member ``root``."""
        options = dist.BroadcastOptions()
        options.rootRank = root
        source, target = (tensor, None) if root == self._index else (None, tensor)
        self._run(
            call,
            source,
            target,
            lambda _, out: self._collectives.broadcast(out, root),
            lambda backend, _, out: backend.broadcast([as_bytes(out)], options),
        )

    # -- the choice of a route ----------------------------------------------------------------

    def _run(
        self,
        call: Call,
        source: Tensor | None,
        target: Tensor | None,
        carry: Callable[[Tensor, Tensor], None],
        launch: Callable[[Any, Tensor, Tensor], Any],
    ) -> None:
        """Call ``carry(source, target)`` on the exchange, or ``launch(backend, source, target)``.

        If one tensor is None, the other takes its place. If they must be copied to the host as a
        whole, the host waits only for ``source``.
        """
        uses_nccl = _have_own_gpus(call, range(len(self._ranks)))
        given: Any = target if source is None else source
        out: Any = source if target is None else target
        if out.is_cuda and not uses_nccl and self._index == 0:
            self._warn_without_nccl(call)
        if self.is_sealed:
            self._carry(call, carry, given, out)
            return
        if not (uses_nccl or out.is_cpu):
            is_in_place = given is out
            out = allocate_on_host(out)
            given = out if is_in_place else allocate_on_host(given)
            if source is not None:
                given.copy_(source)
        if self._peers.has_keys and not uses_nccl:
            self._carry(call, carry, given, out)
        else:
            gpus = call.gpus if uses_nccl else ()
            self._backends.run(
                self._ranks, gpus, out.device, call.what, lambda it: launch(it, given, out)
            )
        if target is not None and out is not target:
            target.copy_(out, non_blocking=has_streams(target.device))

    @hidden_from_modes
    def _carry(
        self, call: Call, carry: Callable[[Tensor, Tensor], None], given: Tensor, out: Tensor
    ) -> None:
        timeout = self._peers.session.settings.stall_timeout
        self._collectives.run_call(call.what, timeout, partial(carry, given, out))

    def _warn_without_nccl(self, call: Call) -> None:
        users = call.gpus.count(call.gpus[0]) if call.gpus[0] else 0
        if not leaves_gpu_idle(self._peers.session, users):  # which has its own warning
            warn_host_copies()


def _have_own_gpus(call: Call, members: Sequence[int]) -> bool:
    """Return whether each of these members has a different GPU that NCCL can use."""
    return len({call.gpus[member] for member in members} - {""}) == len(members)


def _launch_all_to_all(
    sends: Sequence[int], recvs: Sequence[int], backend: Any, source: Tensor, target: Tensor
) -> Any:
    """Start an all-to-all of bytes, since the backends lack some dtypes."""
    splits = [[count * source.itemsize for count in counts] for counts in (recvs, sends)]
    options = dist.AllToAllOptions()
    return backend.alltoall_base(as_bytes(target), as_bytes(source), *splits, options)
