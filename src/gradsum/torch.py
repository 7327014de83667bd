"""gradsum for stock torch training.

``gradsum.torch.attach(model)`` joins the job configured in the environment, if necessary, and lets
the service sum the gradients of a DistributedDataParallel model. For an FSDP2 model that is sharded
within each node, it sums them between the nodes.

``init_process_group("gradsum")`` joins the job, ``destroy_process_group()`` leaves it, and
all-reduces go through the service. Torch finds this backend through an entry point. If those are
disabled, importing this module registers it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from gradsum import config
from gradsum.errors import UsageError
from gradsum.worker.calls.auto_compression import resolve_compression
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.fsdp import is_fsdp_module
from gradsum.worker.data_parallel import node_group
from gradsum.worker.data_parallel import sparse_option as sparse
from gradsum.worker.data_parallel.backend import creation, override, plain_groups, process_group
from gradsum.worker.data_parallel.backend.timeouts import find_script_timeout
from gradsum.worker.data_parallel.ddp import ddp_hook
from gradsum.worker.data_parallel.fsdp import fsdp_hook
from gradsum.worker.features.conflicts import FSDP, SPARSE, refuse
from gradsum.worker.public import api
from gradsum.worker.session.exit_report import exit_report
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.clip_grad import mark_sparse
from gradsum.worker.steps.state_entry import observe_state_dicts
from gradsum.worker.tensors.compression import Compressor, require_compressor


def init_node_group(backend: str | None = None, **options: Any) -> None:
    """Create torch's default process group from the ranks of this node only.

    Call it instead of ``init_process_group``; it joins the job if necessary. A node is the workers
    of one launcher. After ``attach``, DistributedDataParallel and FSDP2 use this group within the
    node, and the service between nodes. In an elastic job, a node fails, leaves and joins whole.

    Args:
        backend: As for ``init_process_group``. By default, Gloo for CPU tensors and the
            accelerator's backend, such as NCCL, for its tensors.
        **options: Further arguments of ``init_process_group``, such as ``device_id``.

    Raises:
        UsageError: If a process group exists, or this node is unlike those of the running job.
            With keys, also if the node has ranks on several machines.
        MismatchError: If the nodes that start the job have different numbers of ranks.
    """
    if not api.is_initialized():
        api.init()
    with override.suspend_override():
        node_group.init_node_group(default.get(), backend, options)
    plain_groups.require_local_node(default.get())


def attach[Model: Module](
    model: Model, compression: Compressor | str | None = None, *, sparse_gradients: bool = False
) -> Model:
    """Reduce a model's gradients through the service.

    Call it once, before the first backward pass. If a sum fails, the backward pass raises its error
    (with DDP, as a RuntimeError with the same message).

    - The gradients of a DistributedDataParallel model are averaged over all workers of the job.
    - Those of a ``fully_shard`` model are summed over the ranks with the same shard, after FSDP has
      reduced them within its mesh. Shard over one node, not over all of them.
    - After ``init_node_group``, the process group or mesh has the ranks of this node. The nodes
      that start the job get the weights of the first one, and later ones those of their State.
    - In a single-process job, a plain model is returned unchanged, since accelerate and Trainer do
      not wrap it.

    Args:
        model: A DistributedDataParallel or ``fully_shard`` model.
        compression: See ``DistributedOptimizer``. With FSDP, use MixedPrecisionPolicy instead.
        sparse_gradients: If True, only the rows in use of embeddings with ``sparse=True`` are sent,
            without compression. Otherwise each table is summed as a dense tensor.

    Returns:
        The same model.

    Raises:
        TypeError: If the model is of another type.
        UsageError: If the process group does not contain all workers of the job, or after
            ``init_node_group`` exactly those of this node. With keys, also if it spans machines
            and gradsum has not taken it over, since its calls would be in plain text.
        MismatchError: If ranks have meshes of different shapes, or nodes have different models.
    """
    require_compressor(compression)
    shards = is_fsdp_module(model)
    if shards and sparse_gradients:
        refuse(SPARSE, FSDP)
    wrapped = shards or isinstance(model, DistributedDataParallel)
    if not wrapped and not api.alone():  # init() might wait for workers that were never started
        raise TypeError(
            f"attach() takes a DistributedDataParallel or fully_shard() model, not a "
            f"{type(model).__name__}: wrap the model first, or use gradsum.DistributedOptimizer; "
            "accelerate and Trainer wrap it if gradsum launch or torchrun has started the processes"
        )
    if not api.is_initialized():
        api.init()
    if isinstance(model, DistributedDataParallel):
        client = default.get()
        plain_groups.require_encrypted_group(client, model.process_group)
        chosen = resolve_compression(client, compression, client.session.settings.compression)
        ddp_hook.attach(client, model, chosen, sparse_gradients)
        if sparse_gradients:
            mark_sparse(client, sparse.find_tables(model))
    if not shards:
        return model
    if compression is not None:
        raise UsageError(
            "attach(compression=) is not supported for a sharded model",
            hint="call fully_shard() with mp_policy=MixedPrecisionPolicy(reduce_dtype=...)",
        )
    plain_groups.require_encrypted_group(default.get(), dist.group.WORLD)
    fsdp_hook.attach(default.get(), model)
    return model


def _join(
    rank: int, size: int, timeout: timedelta | None
) -> tuple[Client, Callable[[], None] | None]:
    if api.is_initialized():
        return default.get(), None
    exit_report.begin()
    settings = config.load({"rank": rank, "world_size": size}, os.environ)
    default.join_timeout = find_script_timeout(timeout, settings)
    try:
        api.init(settings)
    finally:
        default.join_timeout = 0.0
    return default.get(), api.shutdown


def _create_group(options: Any, pg_options: Any) -> process_group.GradsumGroup:
    """Create a process group for torch; also called by ``_gradsum_autoload``."""
    group = creation.create_group(options, pg_options, _override.join_job)
    if group.parts.sealed is not None:  # Gloo and NCCL cannot take its calls once the job is left
        default.stay_for_exit_handlers()
    return group


_override = override.BackendOverride(api.load_settings, _join)  # for ``_gradsum_autoload``
creation.register(_create_group)
observe_state_dicts()  # a script may load its optimizer before attach() calls init()
