"""Horovod's collectives on tensors, with its arguments and its gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradsum.worker.calls import differentiable as autograd
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.features.conflicts import FIXED_PARTS, require_compatible
from gradsum.worker.horovod import gathers, reductions
from gradsum.worker.horovod.errors import InvalidArgument, Unsupported
from gradsum.worker.horovod.handles import Combined, Handle
from gradsum.worker.horovod.membership import ProcessSet, domain_of, is_global, job_rank
from gradsum.worker.horovod.reductions import (
    GATHERED,
    Average,
    ReduceOp,
    Reduction,
    Sum,
    choose_op,
    scale,
)
from gradsum.worker.public import api
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.compression import Compression, Compressor

Tensors = list[torch.Tensor]


def _first(handle: Handle) -> Handle:
    """Return a handle for the first item of another one's result."""
    return Combined([handle], lambda results: results[0][0])


def _start_reduction(
    given: torch.Tensor | Tensors, how: Reduction, *, inplace: bool = False, waits: bool = False
) -> Handle:
    """Start an allreduce of a tensor, or of a list, for which the result is a list too."""
    if isinstance(given, list):
        return reductions.start(given, how, inplace=inplace, waits=waits)
    return _first(reductions.start([given], how, inplace=inplace, waits=waits))


def _gradient_name(name: str | None) -> str | None:
    return f"{name}/gradient" if name else None


# -- allreduce -------------------------------------------------------------------------------


@untraced
def _reduce(tensors: Sequence[torch.Tensor], how: Reduction) -> Tensors:
    """Run a blocking, differentiable allreduce."""
    if how.op in GATHERED and autograd.needs_gradient(list(tensors)):
        return _reduce_gathered(tensors, how)

    def forward(given: Tensors) -> Any:
        return reductions.start(given, how, waits=True).wait()

    def backward(grads: Tensors) -> Tensors:
        name = _gradient_name(how.name)
        return _reduce(grads, how._replace(name=name, compression=Compression.none))

    return autograd.apply(tensors, forward, backward)


def _reduce_gathered(tensors: Sequence[torch.Tensor], how: Reduction) -> Tensors:
    """Run a Min, Max or Product that autograd records.

    The forward pass is the same call as on a rank whose tensors do not require grad.
    """
    inputs = [each.detach().clone() for each in autograd.with_gradient(tensors, tensors)]

    def forward(given: Tensors) -> Any:
        return reductions.start(given, how, waits=True).wait()

    def backward(grads: Tensors) -> Tensors:
        name, found = _gradient_name(how.name), []
        totals = _reduce(grads, Reduction(Sum, name, how.process_set))
        for tensor, total in zip(inputs, totals, strict=True):
            mine = scale(tensor, how.prescale)[None]
            rows, own = gathers.start_allgather(mine, name, how.process_set, waits=True).wait()
            with torch.enable_grad():
                result = GATHERED[how.op](rows.requires_grad_())
                (grad,) = torch.autograd.grad(result, rows, total)
            found.append(scale(grad[own.start], how.prescale * how.postscale))
        return found

    return autograd.apply(tensors, forward, backward)


def allreduce(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: Compressor = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> torch.Tensor:
    """Return the reduction of a tensor over all ranks as a new tensor. Differentiable.

    Args:
        tensor: The input, with the same dtype and shape on all ranks.
        average: An alternative to ``op``; False means ``Sum``.
        name: Identifies the tensor across ranks. Unnamed calls are matched by their order.
        compression: How to compress the tensor of a ``Sum`` or ``Average`` for the network.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: Multiplies the input.
        postscale_factor: Multiplies the result.
        process_set: The ranks that take part; all by default.

    Raises:
        ValueError: If both ``average`` and ``op`` are given.
        UsageError: If ``op`` is not supported, or this rank is not in ``process_set``.
        MismatchError: On all ranks, if they disagree about the operation, dtype or shape.
    """
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    return _reduce([tensor], how._replace(compression=compression))[0]


def allreduce_async(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start an ``allreduce`` and return its handle. Do not modify the tensor until it is done."""
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    return _start_reduction(tensor, how)


@untraced
def allreduce_(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> torch.Tensor:
    """Run ``allreduce`` in place and return the tensor."""
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    result: torch.Tensor = _start_reduction(tensor, how, inplace=True, waits=True).wait()
    return result


def allreduce_async_(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start an ``allreduce_`` and return its handle. Do not access the tensor until it is done."""
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    return _start_reduction(tensor, how, inplace=True)


def grouped_allreduce(
    tensors: Sequence[torch.Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: Compressor = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
    *,
    differentiable: bool | None = None,
) -> list[torch.Tensor]:
    """Run ``allreduce`` on a list of tensors, fusing the small ones.

    Differentiable, unless ``differentiable``, or by default the setting of that name, is False.
    """
    if not autograd.resolve_choice(differentiable, default.get().session.settings):
        tensors = [each.detach() if autograd.needs_gradient(each) else each for each in tensors]
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    results = _reduce(list(tensors), how._replace(compression=compression))
    return [autograd.convertible(each) for each in results]


def grouped_allreduce_async(
    tensors: Sequence[torch.Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start a ``grouped_allreduce``. Do not modify the tensors until it is done."""
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    return reductions.start(tensors, how)


@untraced
def grouped_allreduce_(
    tensors: Sequence[torch.Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> list[torch.Tensor]:
    """Run ``grouped_allreduce`` in place and return the tensors."""
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    return list(reductions.start(tensors, how, inplace=True, waits=True).wait())


def grouped_allreduce_async_(
    tensors: Sequence[torch.Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start a ``grouped_allreduce_``. Do not access the tensors until it is done."""
    how = Reduction(choose_op(average, op), name, process_set, prescale_factor, postscale_factor)
    return reductions.start(tensors, how, inplace=True)


def sparse_allreduce_async(
    tensor: torch.Tensor, name: str, op: ReduceOp = Average, process_set: ProcessSet | None = None
) -> Callable[[], torch.Tensor]:
    """Start reducing a sparse tensor, and return a function that waits for the sparse result.

    The tensor is sent dense in a process set, or if it has several sparse dimensions.
    """
    op = choose_op(None, op, "sparse_allreduce_async")
    dimensions = tensor.sparse_dim() if tensor.is_sparse else 1
    if is_global(process_set) and dimensions == 1:
        rows = api.push_pull_async(tensor, op is Average, name, sparse_gradients=True)
        return lambda: api.synchronize(rows)
    dense = allreduce_async(tensor.to_dense(), name=name, op=op, process_set=process_set)
    return lambda: dense.wait().to_sparse(dimensions)


# -- reducescatter ---------------------------------------------------------------------------


def _scattering(
    op: ReduceOp,
    name: str | None,
    process_set: ProcessSet | None,
    prescale: float,
    postscale: float,
) -> Reduction:
    op = choose_op(None, op, "reducescatter")
    return Reduction(op, name, process_set, prescale, postscale, kind="reducescatter")


def _start_scatter(
    tensors: Sequence[torch.Tensor], how: Reduction, *, waits: bool = False
) -> Handle:
    domain = domain_of(how.process_set)
    features = domain.client.features
    require_compatible(FIXED_PARTS, features, caller="reducescatter", error=Unsupported)
    if any(tensor.dim() == 0 for tensor in tensors):
        raise InvalidArgument("reducescatter cannot split a scalar", hint="use allreduce()")

    def own_rows(results: list[Tensors]) -> Tensors:
        return [each.tensor_split(len(domain.ranks))[domain.place].clone() for each in results[0]]

    return Combined([reductions.start(tensors, how, waits=waits)], own_rows)


@untraced
def _scatter(tensors: Sequence[torch.Tensor], how: Reduction) -> Tensors:
    ranks = len(domain_of(how.process_set).ranks)
    factor = how.prescale * how.postscale * (ranks if how.op is Sum else 1)

    def forward(given: Tensors) -> Any:
        return _start_scatter(given, how, waits=True).wait()

    def backward(grads: Tensors) -> Tensors:
        name = _gradient_name(how.name and f"reducescatter.{how.name}")
        return grouped_allgather([scale(grad, factor) for grad in grads], name, how.process_set)

    return autograd.apply(tensors, forward, backward)


def reducescatter(
    tensor: torch.Tensor,
    name: str | None = None,
    compression: Compressor = Compression.none,
    op: ReduceOp = Average,
    process_set: ProcessSet | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> torch.Tensor:
    """Return this rank's rows of the mean or sum over all ranks. Differentiable.

    If the rows do not divide evenly, the first ranks get one more. See ``allreduce`` for the
    arguments.
    """
    how = _scattering(op, name, process_set, prescale_factor, postscale_factor)
    return _scatter([tensor], how._replace(compression=compression))[0]


def reducescatter_async(
    tensor: torch.Tensor,
    name: str | None = None,
    op: ReduceOp = Average,
    process_set: ProcessSet | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start a ``reducescatter`` and return its handle."""
    how = _scattering(op, name, process_set, prescale_factor, postscale_factor)
    return _first(_start_scatter([tensor], how))


def grouped_reducescatter(
    tensors: Sequence[torch.Tensor],
    name: str | None = None,
    compression: Compressor = Compression.none,
    op: ReduceOp = Average,
    process_set: ProcessSet | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[torch.Tensor]:
    """Run ``reducescatter`` on a list of tensors. Differentiable."""
    how = _scattering(op, name, process_set, prescale_factor, postscale_factor)
    return _scatter(list(tensors), how._replace(compression=compression))


def grouped_reducescatter_async(
    tensors: Sequence[torch.Tensor],
    name: str | None = None,
    op: ReduceOp = Average,
    process_set: ProcessSet | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start a ``grouped_reducescatter`` and return its handle."""
    how = _scattering(op, name, process_set, prescale_factor, postscale_factor)
    return _start_scatter(list(tensors), how)


# -- allgather and alltoall ------------------------------------------------------------------


def allgather(
    tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet | None = None
) -> torch.Tensor:
    """Concatenate the tensors of all ranks along the first dimension, whose size may differ.

    Differentiable: the gradient of a rank's rows is the mean of all ranks' gradients for them.
    """
    return _allgather([tensor], [name], _gradient_name(name), process_set)[0]


def allgather_async(
    tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Start an ``allgather`` of a copy of the tensor, and return its handle."""
    return _first(gathers.start_allgather(tensor.detach().clone(), name, process_set))


def grouped_allgather(
    tensors: Sequence[torch.Tensor], name: str | None = None, process_set: ProcessSet | None = None
) -> list[torch.Tensor]:
    """Run ``allgather`` on a list of tensors. Differentiable."""
    names = gathers.member_names(name, len(tensors))
    return _allgather(tensors, names, _gradient_name(name), process_set)


def grouped_allgather_async(
    tensors: Sequence[torch.Tensor], name: str | None = None, process_set: ProcessSet | None = None
) -> Handle:
    """Start a ``grouped_allgather`` and return its handle."""
    pairs = zip(tensors, gathers.member_names(name, len(tensors)), strict=True)
    return Combined([allgather_async(tensor, each, process_set) for tensor, each in pairs], list)


@untraced
def _allgather(
    tensors: Sequence[torch.Tensor],
    names: Sequence[str | None],
    gradient_name: str | None,
    process_set: ProcessSet | None,
) -> Tensors:
    own: list[tuple[slice, torch.Size]] = []

    def forward(given: Tensors) -> Tensors:
        handles = [
            gathers.start_allgather(tensor, name, process_set, waits=len(given) == 1)
            for tensor, name in zip(given, names, strict=True)
        ]
        results = [handle.wait() for handle in handles]
        places = [(rows, t.shape) for (_, rows), t in zip(results, given, strict=True)]
        own.extend(autograd.with_gradient(places, given))
        return [whole for whole, _ in results]

    def backward(grads: Tensors) -> Tensors:
        means = _reduce(grads, Reduction(Average, gradient_name, process_set))
        return [mean[rows].reshape(shape) for mean, (rows, shape) in zip(means, own, strict=True)]

    return autograd.apply(tensors, forward, backward)


@untraced
def alltoall(
    tensor: torch.Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> Any:
    """Send consecutive rows to each rank, and concatenate the received ones. Differentiable.

    Args:
        tensor: The rows to send.
        splits: The number of rows for each rank, as a list or a tensor. Equal by default.
        name: Identifies the tensor across ranks. Unnamed calls are matched by their order.
        process_set: The ranks that take part; all by default.

    Returns:
        The received rows. If ``splits`` is given, also a tensor with their number from each rank.
    """
    received: list[torch.Tensor] = []
    sent = len(tensor) if tensor.dim() else 0

    def forward(given: Tensors) -> Tensors:
        rows, counts = gathers.start_alltoall(
            given[0], splits, name, process_set, waits=True
        ).wait()
        received.append(counts)
        return [rows]

    def backward(grads: Tensors) -> Tensors:
        rows, _ = alltoall(grads[0], received[0], _gradient_name(name), process_set)
        return [torch.cat([rows, rows.new_zeros(sent - len(rows), *rows.shape[1:])])]

    (result,) = autograd.apply([tensor], forward, backward)
    return result if splits is None else (result, received[0].clone())


def alltoall_async(
    tensor: torch.Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start an ``alltoall`` and return its handle. Do not modify the tensor until it is done."""
    handle = gathers.start_alltoall(tensor, splits, name, process_set)
    return _first(handle) if splits is None else handle


# -- broadcast -------------------------------------------------------------------------------


@untraced
def broadcast(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> torch.Tensor:
    """Return a copy of the root rank's tensor. Differentiable: the root gets the mean gradient."""
    is_root = job_rank(root_rank) == api.rank()

    def forward(given: Tensors) -> Tensors:
        return [broadcast_(given[0].detach().clone(), root_rank, name, process_set)]

    def backward(grads: Tensors) -> Tensors:
        (mean,) = _reduce(grads, Reduction(Average, _gradient_name(name), process_set))
        return [mean if is_root else torch.zeros_like(mean)]

    return autograd.apply([tensor], forward, backward)[0]


@untraced
def broadcast_(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> torch.Tensor:
    """Overwrite the tensor in place with that of the root rank, and return it."""
    gathers.start_broadcast(tensor, root_rank, name, process_set, waits=True).wait()
    return tensor


def broadcast_async(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start a ``broadcast`` and return its handle."""
    return broadcast_async_(tensor.detach().clone(), root_rank, name, process_set)


def broadcast_async_(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet | None = None,
) -> Handle:
    """Start an in-place broadcast and return its handle."""
    return gathers.start_broadcast(tensor, root_rank, name, process_set)
