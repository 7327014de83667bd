"""Streams the bytes of many tensors from one rank to others, through a few fixed buffers.

- Tensors lie back to back in the stream, which is cut into chunks of one size. Each chunk is a
  broadcast under one of ``BUFFERS`` names, so no name depends on the tensors.
- The names of a route are used again by later streams, and all share one reservation of the
  servers' memory.
- A chunk is copied to or from a device while the other buffers cross the network.
- One rank of a node may pass each chunk on to the others, through torch's default process group.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import torch
import torch.distributed as dist

from gradsum.errors import PeerLost
from gradsum.scheduler.plan.policy import BROADCAST, Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.interfaces import Handle
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.host_buffers import block_size
from gradsum.worker.tensors.sinks import BitSink
from gradsum.worker.tensors.wire_bytes import reals, wire_bytes

BUFFERS: Final = 3
"""Chunks in flight: one is copied, one goes to the servers, and one comes from them."""

MIN_CHUNK: Final = 1 << 20
MAX_CHUNK: Final = 16 << 20


class Route(NamedTuple):
    """A stream of ``nbytes`` from ``root`` to ``readers``.

    After a stream has failed, only processes that join later may use its ``purpose`` again: they
    take the counts of rounds from the plan (V3).
    """

    purpose: str
    root: int
    readers: tuple[int, ...]
    nbytes: int

    @property
    def chunk_bytes(self) -> int:
        """A power of two, so that few sizes occur. The last chunk of a long stream wastes 6%."""
        least = min(block_size(self.nbytes), MIN_CHUNK)
        return min(max(block_size(self.nbytes // 32), least), MAX_CHUNK)

    @property
    def chunks(self) -> int:
        """The number of chunks."""
        return -(-self.nbytes // self.chunk_bytes)


class _Buffers:
    """The host buffers of one end of a route, with the broadcast that each is part of."""

    def __init__(self, client: Client, route: Route, device: torch.device) -> None:
        self._session, self._route = client.session, route
        self._lanes = lanes = devices.lanes_of(device)
        size, count = route.chunk_bytes, min(BUFFERS, route.chunks)
        self._buffers = [
            lanes.allocate_pinned(size).zero_() if lanes else _allocate(size, torch.device("cpu"))
            for _ in range(count)
        ]
        self._handles: dict[int, Handle] = {}
        ranks = tuple(sorted((route.root, *route.readers)))
        digest = hashlib.blake2b(repr(ranks).encode(), digest_size=6).hexdigest()
        prefix = f"broadcast/{route.root}.{digest}/{route.purpose}/{size}"
        policy = Policy(kind=BROADCAST, root=route.root, ranks=ranks)
        specs = [
            TensorSpec(f"{prefix}.{index}", "uint8", "uint8", (size,), policy)
            for index in range(count)
        ]
        pool = f"state/{route.root % self._session.local_size}", count * size
        self._entries = client.enter(specs, pool) if route.readers else []

    def wait_for(self, number: int) -> torch.Tensor:
        """Return the buffer of a chunk, once its last broadcast is complete."""
        if (handle := self._handles.pop(number % BUFFERS, None)) is not None:
            handle.wait()
        return self._buffers[number % BUFFERS]

    def start_broadcast(self, number: int) -> None:
        """Start to send or receive a chunk, after the device's copies from or to its buffer."""
        index, priority = number % BUFFERS, HIGHEST_PRIORITY + number
        entry, buffer = self._entries[index], self._buffers[index]
        copied = self._lanes.record_event() if self._lanes else None
        if self._session.rank == self._route.root:
            handle = entry.submit(self._session, wire_bytes(buffer), None, priority, copied)
        else:
            if copied is not None:
                copied.wait()
            handle = entry.submit(self._session, None, BitSink(buffer), priority)
        self._handles[index] = handle


class NodeRelay:
    """Passes the chunks of a stream from the local rank ``source`` to the rest of its node."""

    def __init__(self, source: int, route: Route, device: torch.device) -> None:
        self._source, self._route = source, route
        self._buffer = _allocate(route.chunk_bytes, _find_group_device(device))

    def send_chunk(self, chunk: torch.Tensor) -> None:
        """Pass on one chunk."""
        self._announce(True)
        dist.broadcast(chunk if self._buffer.is_cpu else self._buffer.copy_(chunk), self._source)

    def forward_chunks(self, chunks: Iterator[torch.Tensor]) -> Iterator[torch.Tensor]:
        """Yield each chunk after passing it on. If the root is lost, the whole node raises."""
        try:
            for chunk in chunks:
                self.send_chunk(chunk)
                yield chunk if self._buffer.is_cpu else self._buffer
        except PeerLost:
            self._announce(False)
            raise

    def receive_chunks(self) -> Iterator[torch.Tensor]:
        """Yield the chunks that ``source`` passes on."""
        for _ in range(self._route.chunks):
            if not self._announce(False):
                raise PeerLost(f"rank {self._route.root} was lost while it sent its state")
            dist.broadcast(self._buffer, self._source)
            yield self._buffer

    def _announce(self, has_chunk: bool) -> bool:
        """Return whether ``source`` has another chunk."""
        flag = self._buffer.new_full((1,), has_chunk)
        dist.broadcast(flag, self._source)
        return bool(flag)


class Cursor:
    """Reads consecutive bytes from a sequence of flat uint8 tensors.

    A tensor is used up before the next one is requested, so they may share memory.
    """

    def __init__(self, pieces: Iterator[torch.Tensor], device: torch.device) -> None:
        self._pieces, self._device = pieces, device
        self._rest = _allocate(0, torch.device("cpu"))

    def read_into(self, tensor: torch.Tensor) -> None:
        """Overwrite a tensor with the next bytes, as far as there are any."""
        is_dense = tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())
        dense = tensor.data if is_dense else tensor.new_empty(tensor.shape)
        unfilled = _view_bytes(dense)
        while unfilled.numel():
            if not self._rest.numel():
                if (piece := next(self._pieces, None)) is None:
                    break
                self._rest = piece
            count = min(unfilled.numel(), self._rest.numel())
            source = self._rest[:count]
            unfilled[:count].copy_(source, non_blocking=self._can_overlap(source, dense))
            unfilled, self._rest = unfilled[count:], self._rest[count:]
        if not is_dense:
            tensor.data.copy_(dense)

    def _can_overlap(self, source: torch.Tensor, target: torch.Tensor) -> bool:
        """Return whether a copy is between the device and a buffer, which awaits its events."""
        host, other = (source, target) if source.is_cpu else (target, source)
        is_buffer = host.is_cpu and other.device == self._device and not other.is_cpu
        return is_buffer and accelerators.has_streams(self._device) and host.is_pinned()


def send_tensors(
    client: Client,
    route: Route,
    tensors: Iterable[torch.Tensor],
    device: torch.device,
    relay: NodeRelay | None = None,
) -> None:
    """Send tensors as the root of a route. Stop early if no rank is left to read them."""
    dense = (tensor.data.resolve_conj().resolve_neg().contiguous() for tensor in tensors)
    cursor, buffers = Cursor(map(_view_bytes, dense), device), _Buffers(client, route, device)
    for number in range(route.chunks):
        has_readers = not set(route.readers).isdisjoint(client.session.ranks)
        if not has_readers and relay is None:
            break
        cursor.read_into(buffer := buffers.wait_for(number))
        if has_readers:
            buffers.start_broadcast(number)
        if relay is not None:
            wait_for_copies(device)
            relay.send_chunk(buffer)
    for number in range(min(BUFFERS, route.chunks)):
        buffers.wait_for(number)


def receive_chunks(client: Client, route: Route, device: torch.device) -> Iterator[torch.Tensor]:
    """Yield the chunks of a route as a reader. Raise PeerLost if its root is lost."""
    buffers = _Buffers(client, route, device)
    for number in range(min(BUFFERS, route.chunks)):
        buffers.start_broadcast(number)
    for number in range(route.chunks):
        yield buffers.wait_for(number)
        if number + BUFFERS < route.chunks:
            buffers.start_broadcast(number + BUFFERS)


def wait_for_copies(device: torch.device) -> None:
    """Block until the device has completed the work that this thread has started."""
    if (lanes := devices.lanes_of(device)) is not None:
        lanes.record_event().wait()


def _allocate(nbytes: int, device: torch.device) -> torch.Tensor:
    return torch.zeros(nbytes, dtype=torch.uint8, device=device)


def _view_bytes(dense: torch.Tensor) -> torch.Tensor:
    return reals(dense).view(torch.uint8)


def _find_group_device(preferred: torch.device) -> torch.device:
    """Return ``preferred`` or, if the node's process group lacks it, a device that it has."""
    kinds = [pair.partition(":")[0] for pair in str(dist.get_backend_config()).split(",")]
    if preferred.type in kinds:
        return preferred
    return torch.device("cpu" if "cpu" in kinds else kinds[0])
