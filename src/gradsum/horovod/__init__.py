"""Horovod's torch interface: ``import gradsum.horovod as hvd`` replaces ``horovod.torch``.

Names, argument order and meaning are Horovod's. All ranks must make calls without a name in the
same order. Features without a counterpart raise an error that names the alternative.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from gradsum.horovod import elastic as elastic
from gradsum.worker.horovod.collectives import allgather as allgather
from gradsum.worker.horovod.collectives import allgather_async as allgather_async
from gradsum.worker.horovod.collectives import allreduce as allreduce
from gradsum.worker.horovod.collectives import allreduce_ as allreduce_
from gradsum.worker.horovod.collectives import allreduce_async as allreduce_async
from gradsum.worker.horovod.collectives import allreduce_async_ as allreduce_async_
from gradsum.worker.horovod.collectives import alltoall as alltoall
from gradsum.worker.horovod.collectives import alltoall_async as alltoall_async
from gradsum.worker.horovod.collectives import broadcast as broadcast
from gradsum.worker.horovod.collectives import broadcast_ as broadcast_
from gradsum.worker.horovod.collectives import broadcast_async as broadcast_async
from gradsum.worker.horovod.collectives import broadcast_async_ as broadcast_async_
from gradsum.worker.horovod.collectives import grouped_allgather as grouped_allgather
from gradsum.worker.horovod.collectives import grouped_allgather_async as grouped_allgather_async
from gradsum.worker.horovod.collectives import grouped_allreduce as grouped_allreduce
from gradsum.worker.horovod.collectives import grouped_allreduce_ as grouped_allreduce_
from gradsum.worker.horovod.collectives import grouped_allreduce_async as grouped_allreduce_async
from gradsum.worker.horovod.collectives import grouped_allreduce_async_ as grouped_allreduce_async_
from gradsum.worker.horovod.collectives import grouped_reducescatter as grouped_reducescatter
from gradsum.worker.horovod.collectives import (
    grouped_reducescatter_async as grouped_reducescatter_async,
)
from gradsum.worker.horovod.collectives import reducescatter as reducescatter
from gradsum.worker.horovod.collectives import reducescatter_async as reducescatter_async
from gradsum.worker.horovod.collectives import sparse_allreduce_async as sparse_allreduce_async
from gradsum.worker.horovod.errors import HorovodInternalError as HorovodInternalError
from gradsum.worker.horovod.gathers import barrier as barrier
from gradsum.worker.horovod.handles import Handle as Handle
from gradsum.worker.horovod.handles import poll as poll
from gradsum.worker.horovod.handles import synchronize as synchronize
from gradsum.worker.horovod.membership import ProcessSet as ProcessSet
from gradsum.worker.horovod.membership import add_process_set as add_process_set
from gradsum.worker.horovod.membership import cross_rank as cross_rank
from gradsum.worker.horovod.membership import cross_size as cross_size
from gradsum.worker.horovod.membership import global_process_set as global_process_set
from gradsum.worker.horovod.membership import init as init
from gradsum.worker.horovod.membership import is_homogeneous as is_homogeneous
from gradsum.worker.horovod.membership import rank as rank
from gradsum.worker.horovod.membership import remove_process_set as remove_process_set
from gradsum.worker.horovod.membership import size as size
from gradsum.worker.horovod.reductions import Adasum as Adasum
from gradsum.worker.horovod.reductions import Average as Average
from gradsum.worker.horovod.reductions import Max as Max
from gradsum.worker.horovod.reductions import Min as Min
from gradsum.worker.horovod.reductions import Product as Product
from gradsum.worker.horovod.reductions import ReduceOp as ReduceOp
from gradsum.worker.horovod.reductions import Sum as Sum
from gradsum.worker.horovod.training import DistributedOptimizer as DistributedOptimizer
from gradsum.worker.horovod.training import allgather_object as allgather_object
from gradsum.worker.horovod.training import broadcast_object as broadcast_object
from gradsum.worker.horovod.training import broadcast_optimizer_state as broadcast_optimizer_state
from gradsum.worker.horovod.training import broadcast_parameters as broadcast_parameters
from gradsum.worker.horovod.training import join as join
from gradsum.worker.public.api import is_initialized as is_initialized
from gradsum.worker.public.api import local_rank as local_rank
from gradsum.worker.public.api import local_size as local_size
from gradsum.worker.public.api import shutdown as shutdown
from gradsum.worker.tensors.compression import Compression as Compression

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
