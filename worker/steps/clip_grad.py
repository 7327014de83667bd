"""Clips gradients by the norm of the whole model, which may be split, sparse or hosted."""

from __future__ import annotations

import math
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.linalg import vector_norm
from torch.utils.weak import WeakIdKeyDictionary

from gradsum.worker.calls.allgather import gather_floats
from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import foreach_mul_, foreach_norm, get_sparse_values
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.steps.split_jobs import list_split_clients
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.accelerators import has_streams
from gradsum.worker.tensors.anchors import find_tables, list_tables, rewrite_gradients
from gradsum.worker.tensors.holders import find_holders

sparse_tables: Any = WeakIdKeyDictionary()
"""For each weight whose gradient stays sparse, a weak reference to its client."""


def mark_sparse(client: Client, tables: Iterable[Tensor]) -> None:
    """Make the clipping functions that frameworks call accept these tables' gradients."""
    for table in tables:
        sparse_tables[table] = weakref.ref(client)
    redirect_clipping()


def redirect_clipping() -> None:
    """Make the clipping of torch and of accelerate use the norm of the whole model."""
    patches.CLIP_GRAD_NORM.install(_clip_for_torch)
    patches.ACCELERATE_CLIP.install(_clip_for_accelerate)


@torch.no_grad()
def clip_grad_norm_(
    client: Client,
    parameters: Tensor | Iterable[Tensor],
    max_norm: float,
    norm_type: float | str = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    """Clip the averaged gradients and return their norm; see ``gradsum.clip_grad_norm_``."""
    parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    order = float(norm_type)
    is_limited = float(max_norm) != math.inf  # otherwise a non-finite norm must not spread
    _synchronize(client, parameters)
    has_sparse = _coalesce_gradients(parameters)
    total = _compute_split_norm(client, parameters, order) if client.split else None
    tables = find_tables(parameters)
    if total is None and has_sparse and not tables and not error_if_nonfinite:
        grads = [p.grad for p in parameters if p.grad is not None]
        if _is_on_one_device(grads) and (partials := compute_norms(grads, order)):
            norm: Tensor = vector_norm(torch.cat(partials), order)
            if is_limited:
                clip_by_norm(grads, norm, float(max_norm))
            return norm
    if total is None and (tables or has_sparse):
        partial, is_double = _compute_partial_norm(parameters, [True] * len(parameters), order)
        total = torch.tensor(
            partial, dtype=torch.float64 if is_double else torch.float32, device="cpu"
        )
    if total is None:
        clip = torch.nn.utils.clip_grad.clip_grad_norm_  # this name is not patched
        return clip(parameters, max_norm, order, error_if_nonfinite, foreach)
    if tables:
        requests = [table.start_norm(order) for table in tables]  # one round trip for all
        norms = [float(total), *(wait() for wait in requests)]
        total = vector_norm(total.new_tensor(norms), order)
    if error_if_nonfinite and not total.isfinite():
        raise RuntimeError(f"the total norm of order {order} of the gradients is non-finite")
    factor = float((float(max_norm) / (total + 1e-6)).clamp(max=1.0))
    grads = [to_local(p.grad) for p in parameters if p.grad is not None]
    if is_limited and factor != 1:
        with rewrite_gradients(parameters):
            scale_gradients(grads, factor)
        for table in tables:
            table.multiply(factor)
    return total.to(grads[0].device, non_blocking=has_streams(grads[0].device)) if grads else total


@untraced
def _clip_for_torch(
    original: Callable[..., Tensor],
    parameters: Tensor | Iterable[Tensor],
    *args: Any,
    **kwargs: Any,
) -> Tensor:
    if list_split_clients() or list_tables() or sparse_tables:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if (client := _find_clipping_client(parameters)) is not None:
            return clip_grad_norm_(client, parameters, *args, **kwargs)
    return original(parameters, *args, **kwargs)


@untraced
def _clip_for_accelerate(
    original: Callable[..., Tensor],
    accelerator: Any,
    parameters: Iterable[Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    **options: Any,
) -> Tensor:
    """Replace the part of ``Accelerator.clip_grad_norm_`` that follows the unscaling."""
    parameters = list(parameters)
    if (client := _find_clipping_client(parameters)) is not None:
        return clip_grad_norm_(client, parameters, max_norm, norm_type, **options)
    if any(find_holders(parameters)):  # accelerate's norm of order 0 would evade the refusal
        return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type, **options)
    return original(accelerator, parameters, max_norm, norm_type, **options)


def _find_clipping_client(parameters: list[Tensor]) -> Client | None:
    """Return the client that must clip in place of a library, or None if the library may.

    That is so for hosted and sparse tables, and for a whole wrapped model or optimizer of a split
    job. All ranks make such a call, even those without a split parameter. Calls for fewer
    parameters, such as one for each local expert, need not correspond across ranks.
    """
    for table in find_tables(parameters):
        host: Client = table.client
        return host
    # The weights decide, since a rank may have no sparse gradient in this step.
    owners: Iterable[Client | None] = (sparse_tables[p]() for p in parameters if p in sparse_tables)
    for owner in owners:
        if owner is not None and not owner.session.closed:
            return owner
    given = set(parameters)
    for client in list_split_clients():
        wholes = [set(model.parameters()) for model in client.features.get(ParallelModels).models]
        wholes += [set(parameters_of(optimizer)) for optimizer in client.optimizers()]
        if any(held & given and all(p.grad is None for p in held - given) for held in wholes):
            return client
    return None


def _synchronize(client: Client, parameters: list[Tensor]) -> None:
    """Wait for the averaged gradients, through one wrapped optimizer for each parameter."""
    keys = set(map(id, parameters))
    optimizers: list[Any] = client.optimizers()
    for optimizer in sorted(optimizers, key=lambda wrapped: wrapped._gradients.passive):
        held = set(map(id, parameters_of(optimizer)))
        # A rank that holds none of the clipped parameters still takes part in the other sums.
        if keys & held or (client.split and not parameters and optimizer._gradients.touched):
            optimizer._synchronize_once()
            keys -= held


def _coalesce_gradients(parameters: list[Tensor]) -> bool:
    """Coalesce the sparse gradients, and return whether there are any.

    This also separates the values of two tables, to which autograd may have given the same memory.
    """
    has_sparse = False
    for parameter in parameters:
        if parameter.grad is not None and parameter.grad.is_sparse:
            parameter.grad, has_sparse = parameter.grad.coalesce(), True
    return has_sparse


def _is_on_one_device(grads: list[Tensor]) -> bool:
    """Return whether these are plain tensors of one accelerator, which can clip without a wait."""
    return all(
        type(g) is Tensor and has_streams(g.device) and g.device == grads[0].device for g in grads
    )


def _compute_split_norm(client: Client, parameters: list[Tensor], order: float) -> Tensor | None:
    """Return the total norm, or None if no rank has passed a split parameter.

    Each gradient is counted by its lowest holder, and all ranks combine the same partial norms.
    """
    session, records = client.session, find_holders(parameters)
    counts = [session.rank == (holders or session).ranks[0] for holders in records]
    partial, is_double = _compute_partial_norm(parameters, counts, order)
    mine = [partial, any(records), is_double]
    partials, split, double = gather_floats(client, mine, "clip_grad_norm_").unbind(1)
    if not split.any():
        return None
    if order == 0:
        raise ValueError("norm_type=0 counts tensors, so it depends on how the model is split")
    total: Tensor = vector_norm(partials, order)
    return total if double.any() else total.float()


def _compute_partial_norm(
    parameters: list[Tensor], counts: list[bool], order: float
) -> tuple[float, bool]:
    """Return the norm of the counted parameters' gradients, and whether any is float64."""
    norms = [torch.tensor([math.inf if order < 0 else 0.0], device="cpu")]  # the neutral element
    grads = []
    for parameter, counted in zip(parameters, counts, strict=True):
        if (grad := parameter.grad) is None or not grad.numel():
            continue
        if hasattr(grad, "placements"):  # the norm of a DTensor is a collective call
            norm = vector_norm(grad, order).full_tensor()
            norms += [norm.reshape(1)] if counted else []
        elif counted:
            grads.append(grad)
    norms += compute_norms(grads, order)
    partial = float(vector_norm(torch.cat([norm.cpu().double() for norm in norms]), order))
    return partial, any(norm.dtype == torch.float64 for norm in norms)


def compute_norms(grads: Iterable[Tensor], order: float) -> list[Tensor]:
    """Return the norms of dense or coalesced gradients, as one vector per device and dtype."""
    return [
        torch.stack(foreach_norm(group, order, torch.promote_types(group[0].dtype, torch.float32)))
        for group in _group_values(grads)
    ]


def clip_by_norm(grads: Iterable[Tensor], norm: Tensor, max_norm: float) -> None:
    """Clip gradients by a norm that the host does not know."""
    scale_gradients(grads, (max_norm / (norm + 1e-6)).clamp(max=1.0))


def scale_gradients(grads: Iterable[Tensor], factor: Tensor | float) -> None:
    """Multiply dense and sparse gradients in place, by a number or by a scalar on their device."""
    for group in _group_values(grads):
        wide = torch.promote_types(group[0].dtype, torch.float32)
        scalar = factor.to(wide) if isinstance(factor, Tensor) else factor
        if isinstance(scalar, Tensor) and wide != group[0].dtype:
            for grad in group:  # without dimensions, the factor would be rounded to their dtype
                grad.mul_(scalar.view([1] * grad.ndim))
        else:
            foreach_mul_(group, scalar)


def _group_values(grads: Iterable[Tensor]) -> Iterable[list[Tensor]]:
    """Group the stored elements of gradients by device and dtype, as fused kernels require."""
    groups = defaultdict(list)
    for grad in grads:
        if (values := get_sparse_values(grad) if grad.is_sparse else grad).numel():
            groups[values.device, values.dtype].append(values)
    return groups.values()
