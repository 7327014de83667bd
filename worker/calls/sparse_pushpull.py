"""push_pull with ``sparse_gradients=True``: sums of tensors that may be sparse on any rank."""

from __future__ import annotations

import time
from typing import Any, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY, PushPullHandle, Tensors
from gradsum.worker.calls.row_sums import RowSum, RowSums, extract_rows, header_spec
from gradsum.worker.features.components import Component
from gradsum.worker.features.conflicts import SPARSE
from gradsum.worker.tensors.compression import Compression, Compressor
from gradsum.worker.tensors.wire_bytes import VersionGuard, require_dense, require_writable, spec_of


class _Part(NamedTuple):
    tensor: torch.Tensor
    watch: VersionGuard
    sum: RowSum


class SparseHandle(PushPullHandle):
    """A sparse push_pull in flight, for ``poll`` and ``synchronize``."""

    def __init__(self, parts: list[_Part], many: bool, inplace: bool) -> None:
        super().__init__([], [], many)
        self._sparse = parts
        self._inplace = inplace

    def poll(self) -> bool:
        return all(part.sum.future.done() for part in self._sparse) and super().poll()

    def _finish(self, timeout: float | None) -> list[torch.Tensor]:
        deadline = None if timeout is None else time.monotonic() + timeout
        for part in self._sparse:
            part.sum.wait(None if deadline is None else max(0.0, deadline - time.monotonic()))
        for part in self._sparse:
            part.watch.require_same(part.tensor, part.sum.name)
        # The copy blocks, because a later call may take the same result on another stream.
        host = torch.device("cpu")
        results = [part.sum.result(host).to(part.tensor.device) for part in self._sparse]
        if self._inplace:
            tensors = (part.tensor for part in self._sparse)
            results = list(map(_overwrite, tensors, results, strict=True))
        self._sparse = []
        return results


def _overwrite(tensor: torch.Tensor, result: torch.Tensor) -> torch.Tensor:
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        return tensor.copy_(result.to_sparse(1) if tensor.is_sparse else result)


def start(
    client: Client,
    tensors: Tensors,
    *,
    name: str | None,
    average: bool,
    priority: int | None,
    compression: Compressor,
    inplace: bool,
    waits: bool = False,
) -> SparseHandle:
    """Start a sparse push_pull and return its handle; see ``api.push_pull`` for the arguments.

    ``waits`` is True if the caller blocks on the handle immediately.
    """
    if not name:
        raise UsageError(
            "push_pull needs a name",
            hint="the name identifies the tensor on all ranks: push_pull(grad, name='table')",
        )
    if compression is not Compression.none or client.policy(name) != Policy():
        feature = "a declared policy" if compression is Compression.none else "compression"
        raise UsageError(
            f"push_pull of {name!r}: sparse_gradients=True does not support {feature}",
            tensor=name,
            hint="omit it, or pass a dense tensor without sparse_gradients",
        )
    many = isinstance(tensors, list | tuple)
    given: list[Any] = list(tensors) if isinstance(tensors, list | tuple) else [tensors]
    names = [f"{name}.{i}" for i in range(len(given))] if many else [name]
    for label, tensor in zip(names, given, strict=True):
        _require_rows(tensor, label)
    if inplace:
        require_writable(tensors, name)
    order = HIGHEST_PRIORITY if priority is None else -require_int(priority, "priority")
    session = client.session
    session.check()
    dense = [pair for pair in zip(names, given, strict=True) if not pair[1].is_sparse]
    client.memory.require_free(dense, inplace)
    owns = [extract_rows(t, label, session.rank) for label, t in zip(names, given, strict=True)]
    if waits:
        session.mark_step(call=True)
    headers = client.enter([header_spec(label) for label in names])
    tables = [_find_sums(client, label, t) for label, t in zip(names, given, strict=True)]
    inline = waits and len(given) == 1
    parts = [
        _Part(
            tensor,
            VersionGuard(tensor),
            sums.start(header, own, average=average, priority=order, waits=inline),
        )
        for tensor, sums, header, own in zip(given, tables, headers, owns, strict=True)
    ]
    return SparseHandle(parts, many, inplace)


def _require_rows(tensor: object, name: str) -> None:
    if not isinstance(tensor, torch.Tensor) or not tensor.is_sparse:
        require_dense(tensor, name)
    elif tensor.sparse_dim() != 1:
        raise TypeError(
            f"{name!r:.300} has {tensor.sparse_dim()} sparse dimensions, but only whole rows "
            "can be sparse: create it with to_sparse(1)"
        )


class _SparseSums(Component):
    """The sums of a job's sparse ``push_pull`` calls."""

    feature = SPARSE

    def __init__(self) -> None:
        self.by_name: dict[str, RowSums] = {}

    def settle(self) -> None:
        for sums in list(self.by_name.values()):
            sums.settle()


def _find_sums(client: Client, name: str, tensor: torch.Tensor) -> RowSums:
    """Return the sums of a name. Raise MismatchError if it had another shape or dtype."""
    by_name = client.features.get(_SparseSums).by_name
    sums = by_name.get(name) or by_name.setdefault(name, RowSums(client, name, tensor))
    empty = torch.empty((0, *tensor.shape), dtype=tensor.dtype, device="cpu")
    client.enter([spec_of(sums.spec.name, empty, Policy())])
    return sums
