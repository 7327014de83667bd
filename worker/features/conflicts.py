"""The features of a worker, and the table of those that cannot be combined.

A feature calls ``require_compatible`` when it is set up. That checks each of its rows in
``CONFLICTS``, so neither feature refers to the other. The manual's table is generated from these.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn, Protocol

from gradsum.errors import GradsumError, UsageError

if TYPE_CHECKING:
    import torch


class Use(NamedTuple):
    """How a feature is used: text that follows its title in an error, and a tensor's name."""

    detail: str = ""
    tensor: str | None = None


Detector = Callable[[Iterable["torch.Tensor"]], Use | None]


@dataclass(eq=False)
class Feature:
    """A feature, with its title in errors and in the manual."""

    title: str
    detector: Detector | None = None

    def set_detector(self, detector: Detector) -> Detector:
        """Decorate the function that recognizes this feature's tensors, also outside of a job."""
        self.detector = detector
        return detector


class Scope(Enum):
    """Where two features must meet to be refused."""

    JOB = "in one job"
    MODEL = "on the same parameters"
    CALL = "in one call"  # the caller detects it, and calls ``refuse``


class Conflict(NamedTuple):
    """A row of the table: ``feature`` cannot be set up where ``other`` is in use."""

    feature: Feature
    other: Feature
    scope: Scope
    hint: str
    message: str = "{feature} does not support {other}"


ALL_REDUCES: Final = Feature("the torch.distributed backend or a communication hook")
BALANCER: Final = Feature("LossFreeBalancer")
CAPACITY: Final = Feature("a MoE capacity over the global batch")
CROSS_BARRIER: Final = Feature("cross_barrier=True")
DDP: Final = Feature("DistributedDataParallel")
DDP_SUBGROUP: Final = Feature("DistributedDataParallel with another process group, job or thread")
DEEPSPEED: Final = Feature("DeepSpeed ZeRO")
ELASTIC: Final = Feature("an elastic job")
ELASTIC_RANKS: Final = Feature("an elastic job without init_node_group()")
EXPERT_SHARDS: Final = Feature("shard()")
FIXED_PARTS: Final = Feature("Horovod's alltoall or reducescatter")
FREEZING: Final = Feature("AutoFreeze")
FSDP: Final = Feature("FSDP")
GLOBAL_BATCH: Final = Feature("a MoE statistic over the global batch")
JOIN: Final = Feature("join()")
LOCAL_NORM: Final = Feature("clipping by one rank's gradients")
LOCAL_STEPS: Final = Feature("local steps (LocalSGD, DiLoCo, slack or window)")
LOSSY: Final = Feature("lossy compression")
MACHINE_GROUPS: Final = Feature("GRADSUM_LOCAL=group")
NODES: Final = Feature("init_node_group()")
OPTIMIZER: Final = Feature("DistributedOptimizer")
OVERRIDE: Final = Feature("--override-backend")
PIPELINE: Final = Feature("Pipeline")
PROCESS_GROUPS: Final = Feature("torch.distributed")
PROCESS_SETS: Final = Feature("a process set")
RUNNING_VALUES: Final = Feature("running values (slack=None)")
SITES: Final = Feature("sites")
SKIPPED_BUCKETS: Final = Feature("skip_all_reduce_unused_params=True")
SPARSE: Final = Feature("sparse_gradients=True")
SPLIT: Final = Feature("a model that is split over the ranks")
STATEFUL_COMPRESSION: Final = Feature("+ef, +nesterov")
SUMS_AFTER_JOIN: Final = Feature("a sum after join()")
SUSPEND: Final = Feature("suspend()")
TABLES: Final = Feature("hosted tables")
TORCH_DDP: Final = Feature("torch's DistributedDataParallel")
TRAINER: Final = Feature("the elastic Trainer")
VERIFY: Final = Feature("--verify")
WAVES: Final = Feature("a Pipeline with in_flight or slack")
ZERO: Final = Feature("ZeroRedundancyOptimizer")

_JOB, _MODEL, _CALL = Scope
_FIXED: Final = "{feature} has fixed members, but this job is elastic (--min-workers)"
_NEEDS_FIXED: Final = "{feature} needs fixed members, but this job is elastic (--min-workers)"
_PIPELINED: Final = "{feature} does not support the model or optimizer of a Pipeline"
_OR_FIXED: Final = "or start the job without --min-workers"
_NODES: Final = "call gradsum.torch.init_node_group() instead of init_process_group()"
_RESTART: Final = "start the job without --min-workers, and restart it from a checkpoint"
_RELAY: Final = "set GRADSUM_LOCAL=relay, or off, for all workers"
_SAME_BATCHES: Final = "give all ranks the same number of batches"
_PIPE_STEPS: Final = "pipe.step() already averages the gradients and steps pipe.optimizer"
_LOCK_STEP: Final = "use gradsum.DistributedOptimizer without slack and window, or DDP"
_DENSE: Final = "omit one of them; without sparse_gradients, gradients are made dense"
_CLIP: Final = "call gradsum.clip_grad_norm_ on all ranks"
_SUM_FIRST: Final = f"sum before join(), or {_SAME_BATCHES} and omit it"
_NO_SITES: Final = "set GRADSUM_SITE=off in place of --site, and"

# fmt: off
CONFLICTS: Final = (
    Conflict(BALANCER, PIPELINE, _MODEL, _PIPE_STEPS, _PIPELINED),
    Conflict(CAPACITY, ELASTIC, _JOB, "pass global_batch=False to the layer",
             "{other} does not support {feature}"),
    Conflict(CROSS_BARRIER, LOCAL_STEPS, _CALL, "omit cross_barrier: step() does not wait anyway",
             "{feature} cannot be combined with {other}"),
    Conflict(DDP, PIPELINE, _MODEL, _PIPE_STEPS, _PIPELINED),
    Conflict(DDP_SUBGROUP, SPLIT, _MODEL,
             "omit process_group=, and wrap the model where it was split"),
    Conflict(EXPERT_SHARDS, ELASTIC, _JOB, _RESTART, _NEEDS_FIXED),
    Conflict(EXPERT_SHARDS, SPLIT, _MODEL, "use one kind of model parallelism at a time"),
    Conflict(FIXED_PARTS, ELASTIC, _JOB, f"use allreduce() or allgather(), {_OR_FIXED}",
             "{feature} has a fixed part for each rank, but this job is elastic (--min-workers)"),
    Conflict(FREEZING, DEEPSPEED, _CALL, _LOCK_STEP),
    Conflict(FREEZING, FSDP, _CALL, _LOCK_STEP),
    Conflict(FREEZING, LOCAL_STEPS, _MODEL, _LOCK_STEP),
    Conflict(FREEZING, PIPELINE, _CALL, "pass the pipeline itself: AutoFreeze(pipe)",
             "{feature} does not support the model of a Pipeline"),
    Conflict(FREEZING, WAVES, _CALL, "use microbatches= instead"),
    Conflict(FREEZING, ZERO, _CALL, _LOCK_STEP),
    Conflict(FSDP, ELASTIC_RANKS, _JOB, f"{_NODES}, use DistributedOptimizer, {_OR_FIXED}", _FIXED),
    Conflict(FSDP, SPLIT, _MODEL, "use gradsum.DistributedOptimizer"),
    Conflict(FSDP, TABLES, _CALL, "use DistributedOptimizer or DDP"),
    Conflict(GLOBAL_BATCH, LOCAL_STEPS, _JOB,
             "pass global_batch=False to the layers, and use balance_loss() rather than "
             "LossFreeBalancer",
             "{feature} covers the global batch, but ranks step independently with {other}"),
    Conflict(JOIN, TABLES, _JOB, f"{_SAME_BATCHES}, which may be empty"),
    Conflict(JOIN, SPLIT, _JOB, f"the other ranks need this rank's part: {_SAME_BATCHES}"),
    Conflict(JOIN, MACHINE_GROUPS, _JOB, f"{_RELAY}; or {_SAME_BATCHES} and omit join()",
             "{feature} with {other}: every sum requires all ranks of a machine"),
    Conflict(JOIN, VERIFY, _JOB, "take more steps before join(), or omit --verify"),
    Conflict(LOCAL_NORM, TABLES, _MODEL, f"{_CLIP}, or leave the table's anchor out"),
    Conflict(LOCAL_NORM, SPLIT, _MODEL, f"{_CLIP}: it computes the norm of the whole model"),
    Conflict(LOCAL_STEPS, TABLES, _MODEL, _LOCK_STEP),
    Conflict(LOCAL_STEPS, SPLIT, _CALL, _LOCK_STEP),
    Conflict(MACHINE_GROUPS, ELASTIC_RANKS, _JOB, f"{_NODES}, {_RELAY}, {_OR_FIXED}", _NEEDS_FIXED),
    Conflict(OPTIMIZER, PIPELINE, _MODEL, _PIPE_STEPS, _PIPELINED),
    Conflict(OVERRIDE, ELASTIC, _JOB, f"{_NODES}, and attach() the model, {_OR_FIXED}",
             _NEEDS_FIXED),
    Conflict(PIPELINE, SPLIT, _MODEL, "pass a whole model, without sharded experts"),
    Conflict(PIPELINE, TABLES, _MODEL, "use DistributedOptimizer or DDP"),
    Conflict(PIPELINE, PIPELINE, _MODEL, _PIPE_STEPS, f"a second {_PIPELINED}"),
    Conflict(PROCESS_GROUPS, ELASTIC, _JOB, f"{_NODES}, use DistributedOptimizer, {_OR_FIXED}",
             _FIXED),
    Conflict(PROCESS_SETS, ELASTIC, _JOB, f"omit process_set=, {_OR_FIXED}", _FIXED),
    Conflict(RUNNING_VALUES, SITES, _CALL,
             f"pass a number as slack, or omit op to sum synchronously; or {_NO_SITES} "
             "GRADSUM_LOCAL=off, on all machines",
             "{feature} is not supported with {other}, which sum their ranks' pushes first"),
    Conflict(SKIPPED_BUCKETS, NODES, _CALL, "omit it: other nodes may have used the parameters"),
    Conflict(SPARSE, CROSS_BARRIER, _CALL, _DENSE),
    Conflict(SPARSE, FSDP, _CALL, _DENSE, "{feature} does not support fully_shard()"),
    Conflict(SPARSE, LOCAL_STEPS, _CALL, _DENSE),
    Conflict(SPARSE, MACHINE_GROUPS, _CALL, _DENSE),
    Conflict(SPARSE, SPLIT, _JOB, _DENSE),
    Conflict(SPLIT, ELASTIC, _JOB, _RESTART, _NEEDS_FIXED),
    Conflict(STATEFUL_COMPRESSION, SITES, _CALL,
             f"leave out +ef and +nesterov; or {_NO_SITES} GRADSUM_LOCAL=group or off, on all "
             "machines", "{feature} keeps state on each rank, but {other} sum their ranks first"),
    *(Conflict(SUMS_AFTER_JOIN, other, _JOB, _SUM_FIRST)
      for other in (ELASTIC, LOCAL_STEPS, DDP, ALL_REDUCES, SPARSE, BALANCER, FREEZING)),
    Conflict(SUSPEND, TABLES, _JOB,
             "save and close() the table, then create and load it in the next job"),
    Conflict(SUSPEND, SPLIT, _JOB,
             "call gradsum.save_checkpoint(), then split a new model in the next job"),
    Conflict(TABLES, ELASTIC, _JOB, _RESTART, _NEEDS_FIXED),
    Conflict(TORCH_DDP, ELASTIC_RANKS, _JOB, f"{_NODES}, use DistributedOptimizer, {_OR_FIXED}",
             _FIXED),
    *(Conflict(TRAINER, other, _JOB, "use the stock Trainer, or a loop with gradsum.State")
      for other in (FREEZING, LOCAL_STEPS, SPLIT, TABLES)),
    Conflict(TRAINER, OPTIMIZER, _CALL, "pass the plain optimizer"),
    Conflict(VERIFY, LOSSY, _CALL, "verify the job without compression, or omit --verify",
             "{feature} does not support {other}, whose sums are meant to differ"),
    Conflict(ZERO, SPLIT, _MODEL, "use a plain optimizer for split parameters"),
)
# fmt: on


class Uses(Protocol):
    """What a job's registry tells about the features in use."""

    def find_use(self, feature: Feature, tensors: Sequence[torch.Tensor] | None) -> Use | None:
        """Return how ``feature`` is used on any of ``tensors``, or with None anywhere."""

    def announce(self, feature: Feature) -> None:
        """Record that ``feature`` is being set up."""


def find_conflict(
    feature: Feature, job: Uses | None, tensors: Iterable[torch.Tensor] = ()
) -> tuple[Conflict, Use] | None:
    """Return the first conflict of ``feature`` with what ``job`` and ``tensors`` use, or None."""
    tensors = list(tensors)
    for conflict in CONFLICTS:
        if conflict.feature is not feature or conflict.scope is Scope.CALL:
            continue
        other, within = conflict.other, tensors if conflict.scope is Scope.MODEL else None
        use = other.detector(within) if within and other.detector else None
        if use is None and job is not None:
            use = job.find_use(other, within)
        if use is not None:
            return conflict, use
    return None


def require_compatible(
    feature: Feature,
    job: Uses | None = None,
    tensors: Iterable[torch.Tensor] = (),
    *,
    caller: str = "",
    error: type[GradsumError] = UsageError,
) -> None:
    """Raise ``error`` if ``feature`` conflicts with one that ``job`` or ``tensors`` use.

    Otherwise, announce it to ``job``.

    Args:
        caller: Replaces the feature's title in the message.
    """
    if found := find_conflict(feature, job, tensors):
        refuse(feature, found[0].other, found[1], caller=caller, error=error)
    if job is not None:
        job.announce(feature)


def refuse(
    feature: Feature,
    other: Feature,
    use: Use | None = None,
    *,
    caller: str = "",
    error: type[GradsumError] = UsageError,
) -> NoReturn:
    """Raise the error of a row of ``CONFLICTS``."""
    conflict = next(row for row in CONFLICTS if row[:2] == (feature, other))
    detail, tensor = use or Use()
    message = conflict.message.format(feature=caller or feature.title, other=other.title + detail)
    raise error(message, tensor=tensor, hint=conflict.hint)
