"""Horovod's torch interface over gradsum: ``import gradsum.horovod as hvd`` instead of
``import horovod.torch as hvd``.

Names, argument order and meaning are Horovod's. All ranks must make calls without a name in the
same order. Features without a counterpart raise an error that names the alternative.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from gradsum.horovod import elastic
from gradsum.horovod.collectives import (
    allgather,
    allgather_async,
    allreduce,
    allreduce_,
    allreduce_async,
    allreduce_async_,
    alltoall,
    alltoall_async,
    broadcast,
    broadcast_,
    broadcast_async,
    broadcast_async_,
    grouped_allgather,
    grouped_allgather_async,
    grouped_allreduce,
    grouped_allreduce_,
    grouped_allreduce_async,
    grouped_allreduce_async_,
    grouped_reducescatter,
    grouped_reducescatter_async,
    reducescatter,
    reducescatter_async,
    sparse_allreduce_async,
)
from gradsum.horovod.errors import HorovodInternalError
from gradsum.horovod.gathers import barrier
from gradsum.horovod.handles import Handle, poll, synchronize
from gradsum.horovod.membership import (
    ProcessSet,
    add_process_set,
    cross_rank,
    cross_size,
    global_process_set,
    init,
    is_homogeneous,
    rank,
    remove_process_set,
    size,
)
from gradsum.horovod.reductions import Adasum, Average, Max, Min, Product, ReduceOp, Sum
from gradsum.horovod.training import (
    DistributedOptimizer,
    allgather_object,
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_parameters,
    join,
)
from gradsum.worker.api import is_initialized, local_rank, local_size, shutdown
from gradsum.worker.tensors.compression import Compression

__all__ = [
    "Adasum",
    "Average",
    "Compression",
    "DistributedOptimizer",
    "Handle",
    "HorovodInternalError",
    "Max",
    "Min",
    "ProcessSet",
    "Product",
    "ReduceOp",
    "Sum",
    "add_process_set",
    "allgather",
    "allgather_async",
    "allgather_object",
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
    "alltoall",
    "alltoall_async",
    "barrier",
    "broadcast",
    "broadcast_",
    "broadcast_async",
    "broadcast_async_",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "ccl_built",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "ddl_built",
    "elastic",
    "global_process_set",
    "gloo_built",
    "gloo_enabled",
    "grouped_allgather",
    "grouped_allgather_async",
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allreduce_async_",
    "grouped_reducescatter",
    "grouped_reducescatter_async",
    "init",
    "is_homogeneous",
    "is_initialized",
    "join",
    "local_rank",
    "local_size",
    "mpi_built",
    "mpi_enabled",
    "mpi_threads_supported",
    "nccl_built",
    "poll",
    "rank",
    "reducescatter",
    "reducescatter_async",
    "remove_process_set",
    "rocm_built",
    "shutdown",
    "size",
    "sparse_allreduce_async",
    "synchronize",
]

_ALTERNATIVES: Final = {
    "SyncBatchNorm": "use torch.nn.SyncBatchNorm with a torch.distributed process group",
    "start_timeline": "set GRADSUM_TRACE to record a timeline",
    "stop_timeline": "set GRADSUM_TRACE; the timeline is written at shutdown()",
}


def _not_built() -> bool:
    """Return False, since gradsum uses none of Horovod's transports."""
    return False


mpi_built = mpi_enabled = mpi_threads_supported = gloo_enabled = gloo_built = _not_built
nccl_built = ccl_built = ddl_built = cuda_built = rocm_built = _not_built

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        remedy = f": {_ALTERNATIVES[name]}" if name in _ALTERNATIVES else ""
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}{remedy}")
