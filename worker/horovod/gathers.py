"""allgather, alltoall, broadcast and barrier: the collectives that move data without changing it.

Each is a negotiated call whose second stage is a packed gather.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from gradsum.errors import PeerLost
from gradsum.worker.calls import allgather as service_gathers
from gradsum.worker.calls import broadcast as broadcasts
from gradsum.worker.calls.negotiation import Call, Domain, Header, Stage
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.features.conflicts import FIXED_PARTS, require_compatible
from gradsum.worker.horovod.errors import InvalidArgument, Unsupported
from gradsum.worker.horovod.handles import Combined, Handle, describe, label_of
from gradsum.worker.horovod.membership import ProcessSet, domain_of, job_rank
from gradsum.worker.tensors.foreign import prepare_broadcast
from gradsum.worker.tensors.wire_bytes import VersionGuard, require_dense, require_writable


def _require_all(domain: Domain, header: Header, label: str) -> None:
    """Raise UsageError if a rank has called ``join()`` instead of making the call."""
    absent = len(domain.ranks) - header.present
    if absent and not domain.client.session.elastic:
        raise Unsupported(
            f"{label} needs all ranks, but {absent} of {len(domain.ranks)} have called join()",
            tensor=label,
            hint="make the call after join() on all ranks; only reductions run without a rank",
        )


def _gather(
    domain: Domain,
    label: str,
    header: Header,
    tensor: torch.Tensor,
    guard: VersionGuard,
    shapes: Mapping[int, Sequence[int]],
    finish: Callable[[dict[int, torch.Tensor]], Any],
) -> Stage:
    """Start the second stage of a call that needs all ranks."""
    _require_all(domain, header, label)
    handle, unpack = service_gathers.start_packed(domain, header.channel, tensor, shapes)

    def result() -> Any:
        guard.require_same(tensor, label)
        return finish(unpack())

    return [handle], result


@untraced
def start_allgather(
    tensor: torch.Tensor, name: str | None, process_set: ProcessSet | None, *, waits: bool = False
) -> Handle:
    """Start an allgather whose result is the concatenation and the slice of this rank's rows."""
    domain, label = domain_of(process_set), label_of("allgather", name)
    local = require_dense(tensor, label).detach()
    if domain.client.session.joined and not domain.subset:  # sums have ended, broadcasts have not
        handles, collect = service_gathers.start_rows(domain.client, local, name or "noname")
        return Combined([_Broadcast(handle, local) for handle in handles], lambda _: collect())
    local = local.reshape(1) if local.dim() == 0 else local
    guard = VersionGuard(local)

    def concatenate(parts: dict[int, torch.Tensor]) -> tuple[torch.Tensor, slice]:
        before = sum(len(part) for place, part in parts.items() if place < domain.place)
        return torch.cat(list(parts.values())).to(local.device), slice(before, before + len(local))

    def send(header: Header) -> Stage:
        shapes = {place: (rows, *local.shape[1:]) for place, (rows,) in header.sizes.items()}
        return _gather(domain, label, header, local, guard, shapes, concatenate)

    rows = f"rows of {describe(local, 1)}"
    return Call(domain, label, rows, send, sizes=[len(local)], waits=waits, device=local.device)


def _require_splits(tensor: torch.Tensor, splits: Any, ranks: int, label: str) -> list[int]:
    if tensor.dim() == 0:
        raise InvalidArgument(f"{label}: a scalar cannot be split", hint="pass one dimension")
    if splits is None:
        if len(tensor) % ranks:
            raise InvalidArgument(
                f"{label}: {len(tensor)} rows cannot be split evenly among {ranks} ranks",
                hint="pass splits=",
            )
        return [len(tensor) // ranks] * ranks
    given = torch.as_tensor(splits, device="cpu")
    counts: list[int] = given.flatten().tolist()
    if given.is_floating_point() or len(counts) != ranks or min(counts) < 0:
        raise InvalidArgument(f"{label}: splits={counts} must be {ranks} non-negative integers")
    if sum(counts) > len(tensor):
        raise InvalidArgument(f"{label}: splits={counts} exceeds the tensor's {len(tensor)} rows")
    return counts


@untraced
def start_alltoall(
    tensor: torch.Tensor,
    splits: Any,
    name: str | None,
    process_set: ProcessSet | None,
    *,
    waits: bool = False,
) -> Handle:
    """Start an alltoall whose result is the received rows and their number from each rank."""
    domain, label = domain_of(process_set), label_of("alltoall", name)
    require_compatible(FIXED_PARTS, domain.client.features, caller=label, error=Unsupported)
    local = require_dense(tensor, label).detach()
    counts = _require_splits(local, splits, len(domain.ranks), label)
    local = local[: sum(counts)]
    guard = VersionGuard(local)

    def send(header: Header) -> Stage:
        def select(parts: dict[int, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
            mine = [part.split(header.sizes[place])[domain.place] for place, part in parts.items()]
            received = torch.tensor([len(part) for part in mine], dtype=torch.int32, device="cpu")
            return torch.cat(mine).to(local.device), received.to(getattr(splits, "device", "cpu"))

        shapes = {place: (sum(sent), *local.shape[1:]) for place, sent in header.sizes.items()}
        return _gather(domain, label, header, local, guard, shapes, select)

    rows = f"rows of {describe(local, 1)}"
    return Call(domain, label, rows, send, sizes=counts, waits=waits, device=local.device)


class _Broadcast:
    """The handle of a broadcast that is not negotiated."""

    def __init__(self, handle: broadcasts.BroadcastHandle, tensor: torch.Tensor) -> None:
        self._handle = handle
        self._tensor = tensor

    def poll(self) -> bool:
        return self._handle.done()

    def wait(self) -> torch.Tensor:
        self._handle.wait()
        return self._tensor


class _RootBroadcast:
    """The root's handle of a broadcast, which needs nothing from ranks that are late."""

    def __init__(self, call: Call, tensor: torch.Tensor, keep_copy: Callable[[], None]) -> None:
        self._call = call
        self._tensor = tensor
        self._keep_copy = keep_copy
        self._deadline = time.monotonic() + call.patience
        self._detached = False

    def poll(self) -> bool:
        if not self._detached and time.monotonic() >= self._deadline:
            self._detached = self._call.detach_if_late(0.0, self._keep_copy)
        return self._detached or self._call.poll()

    def wait(self) -> torch.Tensor:
        if not self._detached:
            self._detached = self._call.detach_if_late(self._call.patience, self._keep_copy)
        if not self._detached:
            self._call.wait()
        return self._tensor


def root_of(root_rank: int, domain: Domain) -> int:
    """Return gradsum's rank for ``root_rank``. Raise UsageError if it is outside the domain."""
    root = job_rank(root_rank)
    if root not in domain.ranks:
        raise InvalidArgument(f"root_rank={root_rank} is not in the process set {domain.ranks}")
    return root


@untraced
def start_broadcast(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None,
    process_set: ProcessSet | None,
    *,
    waits: bool = False,
) -> Handle:
    """Start an in-place broadcast."""
    domain, label = domain_of(process_set), label_of("broadcast", name)
    root = root_of(root_rank, domain)
    tensor = prepare_broadcast(tensor, root == domain.client.session.rank)
    require_writable(require_dense(tensor, label), label)
    if domain.client.session.joined:  # sums have ended, broadcasts have not
        pending = broadcasts.begin(domain.client, [(label, tensor)], root, domain.policy.ranks)
        return _Broadcast(pending, tensor)
    source, sent, guard = domain.ranks.index(root), tensor, VersionGuard(tensor)

    def overwrite(parts: dict[int, torch.Tensor]) -> torch.Tensor:
        if source not in parts:
            raise PeerLost(
                f"{label}: rank {root} has left the job",
                peer=f"rank {root}",
                tensor=label,
                hint="repeat the call with another root",
            )
        if source != domain.place:
            with torch.inference_mode(tensor.is_inference()):
                tensor.data.copy_(parts[source])
        return tensor

    def send(header: Header) -> Stage:
        return _gather(domain, label, header, sent, guard, {source: sent.shape}, overwrite)

    def keep_copy() -> None:
        nonlocal sent
        guard.require_same(tensor, label)
        sent = tensor.detach().to("cpu", copy=True)

    description = f"{describe(tensor)} from root {root}"
    call = Call(
        domain, label, description, send, waits=waits, device=tensor.device, any_order=not name
    )
    return _RootBroadcast(call, tensor, keep_copy) if source == domain.place else call


@untraced
def barrier(process_set: ProcessSet | None = None) -> None:
    """Block until all ranks of the process set have reached the barrier."""
    domain = domain_of(process_set)
    if domain.subset:
        Call(domain, "barrier", "", lambda header: ((), lambda: None), waits=True).wait()
    else:
        domain.client.session.barrier()


def member_names(name: str | None, count: int) -> list[str | None]:
    """Return the names of the tensors of a grouped call."""
    return [f"{name}.{i}" for i in range(count)] if name else list(itertools.repeat(None, count))
