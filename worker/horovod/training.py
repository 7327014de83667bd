"""Horovod's functions for optimizers, parameters and Python objects."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from gradsum.worker.calls import broadcast
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.optimizer.distributed import Distributed, wrap
from gradsum.worker.horovod.collectives import allgather
from gradsum.worker.horovod.errors import Unsupported
from gradsum.worker.horovod.gathers import root_of
from gradsum.worker.horovod.membership import (
    ProcessSet,
    domain_of,
    is_global,
    job_rank,
    rank_after_join,
)
from gradsum.worker.horovod.reductions import Average, ReduceOp, choose_op
from gradsum.worker.model_parallel.split.marking import mark_if_split
from gradsum.worker.public import api
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.compression import Compression, Compressor
from gradsum.worker.tensors.serialization import decode, encode
from gradsum.worker.tensors.wire_bytes import wire_bytes


def DistributedOptimizer(
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
    compression: Compressor = Compression.none,
    backward_passes_per_step: int = 1,
    op: ReduceOp = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet | None = None,
    *,
    model: torch.nn.Module | None = None,
    sparse_gradients: bool = False,
) -> Distributed:
    """Make ``optimizer.step()`` use gradients reduced over all ranks, and return the optimizer.

    See ``gradsum.DistributedOptimizer`` for the first four and the last two arguments.

    Args:
        op: ``Average`` or ``Sum``.
        gradient_predivide_factor: Ignored. The service divides once, after the sum, and a mean that
            fits its dtype never overflows.
        num_groups: Ignored; small gradients are always packed.
        groups: Ignored, like ``num_groups``.
        sparse_as_dense: Ignored; gradients are made dense unless ``sparse_gradients`` is set.
        process_set: Only the global process set is supported.
    """
    if not is_global(process_set):
        raise Unsupported(
            "DistributedOptimizer does not support process sets",
            hint="omit process_set=, or keep the plain optimizer and call grouped_allreduce_() on "
            "the gradients before step()",
        )
    chosen = None if compression is Compression.none else compression  # None selects the setting
    mark_if_split(default.get(), optimizer)
    return wrap(
        default.get(),
        optimizer,
        named_parameters,
        chosen,
        backward_passes_per_step,
        model=model,
        average=choose_op(None, op, "DistributedOptimizer") is Average,
        sparse_gradients=sparse_gradients,
    )


def broadcast_parameters(
    params: broadcast.Named, root_rank: int = 0, prefix: str = "Parameter."
) -> None:
    """Overwrite tensors with those of the root rank; see ``gradsum.broadcast_parameters``."""
    if not default.get().session.outside:  # such a rank receives them with its State
        api.broadcast_parameters(params, job_rank(root_rank), prefix)


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer, root_rank: int = 0, model: torch.nn.Module | None = None
) -> None:
    """Copy the root rank's optimizer state to all ranks. ``model`` is not needed, and ignored."""
    if not default.get().session.outside:
        api.broadcast_optimizer_state(optimizer, job_rank(root_rank))


@untraced
def broadcast_object(
    obj: Any, root_rank: int = 0, name: str | None = None, process_set: ProcessSet | None = None
) -> Any:
    """Return the root rank's ``obj``. See ``gradsum.broadcast_object`` for the supported types."""
    domain = domain_of(process_set)
    root = root_of(root_rank, domain)
    return broadcast.value(domain.client, obj, root, name, domain.policy.ranks)


@untraced
def allgather_object(
    obj: Any, name: str | None = None, process_set: ProcessSet | None = None
) -> list[Any]:
    """Return every rank's ``obj`` in rank order. See ``broadcast_object`` for supported types."""
    data = encode(obj)
    framed = torch.frombuffer(bytearray(len(data).to_bytes(8) + data), dtype=torch.uint8)
    rest = wire_bytes(allgather(framed, f"object/{name or 'value'}", process_set))
    found = []
    while rest:
        end = 8 + int.from_bytes(rest[:8])
        found.append(decode(bytes(rest[8:end])))
        rest = rest[end:]
    return found


def join(device: int = -1) -> int:
    """Wait for the other ranks after exhausting this rank's data; see ``gradsum.join``.

    Returns:
        The rank that took the most steps, whose weights all ranks receive.
    """
    return rank_after_join(api.join())
