"""gradsum sums the gradients of a torch training job, on its own machines or on CPU machines.

Modules are loaded when they are first used: servers and the coordinator need no torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from gradsum import former_names as _former_names
from gradsum.system import paths as _paths  # noqa: F401  (records the start directory)

__version__: Final = "0.10.0"
_former_names.install()

if TYPE_CHECKING:
    from gradsum.errors import GradsumError as GradsumError
    from gradsum.scheduler.plan.policy import Policy as Policy
    from gradsum.worker.elastic.sample_stream import ElasticStream as ElasticStream
    from gradsum.worker.elastic.sampler import ElasticSampler as ElasticSampler
    from gradsum.worker.freezing.feature_cache import FeatureCache as FeatureCache
    from gradsum.worker.model_parallel.pipeline.microbatches import Microbatches as Microbatches
    from gradsum.worker.public.api import assert_in_sync as assert_in_sync
    from gradsum.worker.public.api import barrier as barrier
    from gradsum.worker.public.api import broadcast_object as broadcast_object
    from gradsum.worker.public.api import broadcast_optimizer_state as broadcast_optimizer_state
    from gradsum.worker.public.api import broadcast_parameters as broadcast_parameters
    from gradsum.worker.public.api import clip_grad_norm_ as clip_grad_norm_
    from gradsum.worker.public.api import declare as declare
    from gradsum.worker.public.api import flush as flush
    from gradsum.worker.public.api import get_pushpull_speed as get_pushpull_speed
    from gradsum.worker.public.api import init as init
    from gradsum.worker.public.api import is_initialized as is_initialized
    from gradsum.worker.public.api import is_leader as is_leader
    from gradsum.worker.public.api import join as join
    from gradsum.worker.public.api import local_rank as local_rank
    from gradsum.worker.public.api import local_size as local_size
    from gradsum.worker.public.api import mark_step as mark_step
    from gradsum.worker.public.api import poll as poll
    from gradsum.worker.public.api import push_pull as push_pull
    from gradsum.worker.public.api import push_pull_async as push_pull_async
    from gradsum.worker.public.api import push_pull_async_inplace as push_pull_async_inplace
    from gradsum.worker.public.api import push_pull_inplace as push_pull_inplace
    from gradsum.worker.public.api import rank as rank
    from gradsum.worker.public.api import shutdown as shutdown
    from gradsum.worker.public.api import size as size
    from gradsum.worker.public.api import synchronize as synchronize
    from gradsum.worker.public.block_wrappers import AutoFreeze as AutoFreeze
    from gradsum.worker.public.block_wrappers import Pipeline as Pipeline
    from gradsum.worker.public.checkpoints import full_state_dict as full_state_dict
    from gradsum.worker.public.checkpoints import load_checkpoint as load_checkpoint
    from gradsum.worker.public.checkpoints import load_pretrained as load_pretrained
    from gradsum.worker.public.checkpoints import save_checkpoint as save_checkpoint
    from gradsum.worker.public.hosted_tables import HostedEmbedding as HostedEmbedding
    from gradsum.worker.public.hosted_tables import HostedEmbeddingBag as HostedEmbeddingBag
    from gradsum.worker.public.lifecycle import resume as resume
    from gradsum.worker.public.lifecycle import run as run
    from gradsum.worker.public.lifecycle import suspend as suspend
    from gradsum.worker.public.wrappers import CrossBarrier as CrossBarrier
    from gradsum.worker.public.wrappers import DiLoCo as DiLoCo
    from gradsum.worker.public.wrappers import DistributedDataParallel as DistributedDataParallel
    from gradsum.worker.public.wrappers import DistributedOptimizer as DistributedOptimizer
    from gradsum.worker.public.wrappers import LocalSGD as LocalSGD
    from gradsum.worker.public.wrappers import State as State
    from gradsum.worker.tensors.compression import Compression as Compression

# Type checkers read the imports above, and Python this table. A test keeps them equal.
_NAMES: Final = {
    "errors": "GradsumError",
    "scheduler.plan.policy": "Policy",
    "worker.elastic.sample_stream": "ElasticStream",
    "worker.elastic.sampler": "ElasticSampler",
    "worker.freezing.feature_cache": "FeatureCache",
    "worker.model_parallel.pipeline.microbatches": "Microbatches",
    "worker.public.api": """assert_in_sync barrier broadcast_object broadcast_optimizer_state
        broadcast_parameters clip_grad_norm_ declare flush get_pushpull_speed init is_initialized
        is_leader join local_rank local_size mark_step poll push_pull push_pull_async
        push_pull_async_inplace push_pull_inplace rank shutdown size synchronize""",
    "worker.public.block_wrappers": "AutoFreeze Pipeline",
    "worker.public.checkpoints": "full_state_dict load_checkpoint load_pretrained save_checkpoint",
    "worker.public.hosted_tables": "HostedEmbedding HostedEmbeddingBag",
    "worker.public.lifecycle": "resume run suspend",
    "worker.public.wrappers": """CrossBarrier DiLoCo DistributedDataParallel DistributedOptimizer
        LocalSGD State""",
    "worker.tensors.compression": "Compression",
}
_DEFINING_MODULES: Final = {
    name: f"gradsum.{module}" for module, names in _NAMES.items() for name in names.split()
}
_MODULES: Final = ("horovod", "huggingface", "moe", "torch")


def __getattr__(name: str) -> Any:
    if name in _DEFINING_MODULES:
        value = globals()[name] = getattr(import_module(_DEFINING_MODULES[name]), name)
        return value
    if name in _MODULES:
        return import_module(f"gradsum.{name}")
    raise AttributeError(f"module 'gradsum' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *_DEFINING_MODULES, *_MODULES})
