"""``gradsum.Pipeline`` and ``gradsum.AutoFreeze``, which work on a model's sequence of blocks.

Unlike the classes in wrappers.py, they need torch.distributed and sqlite3.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradsum.worker.freezing.auto_freeze import AutoFreeze as _AutoFreeze
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline as _Pipeline
from gradsum.worker.session.global_session import default


class Pipeline(_Pipeline):
    """Cuts a model into stages, one for each rank, and trains it on one or more pipelines.

    All ranks must make the same calls. The stages of a pipeline pass the same batch, and each
    pipeline its own. A step equals that of one process on all these batches together. Example::

        pipe = gradsum.Pipeline(model, torch.optim.AdamW, example=batch, stages=2)
        sampler = DistributedSampler(dataset, pipe.replicas, pipe.replica)
        for batch in DataLoader(dataset, 32, sampler=sampler):
            loss = pipe.step(**batch)

    Args:
        model: The whole model. It is cut in place, and keeps only this rank's weights.
        make_optimizer: Creates an optimizer from a list of parameters, or a list of optimizers
            for different ones, such as Muon and AdamW.
        example: The arguments of a typical ``step``, as a dict or a tuple. If it is
            ``Microbatches``, the pipeline never splits a batch.
        stages: The number of stages of each pipeline, a list of such numbers, or a list of each
            pipeline's ranks. Defaults to one pipeline of all ranks. "auto" chooses the pipelines,
            their ``plan.shares`` and their micro-batches; ``example`` is then the global batch.
        microbatches: The number of parts into which a batch is split, or "auto" to choose it
            by timing the first steps, and again after each ``rebalance``. With ``stages="auto"``,
            a number is a limit. With ``shares``, it may be a list with one for each pipeline.
        loss_fn: Computes the loss from the output and the last argument of ``step``. Omit it if
            the model returns its loss.
        count_fn: Takes the arguments of ``step``, and returns the number of terms that the loss
            averages. By default, samples or unmasked labels are counted, as the loss requires.
        cut: The first block of each stage but the first. Defaults to the fastest cut that fits.
        grouping: How ranks form pipelines: "node", "equal" or "hybrid".
        device: This rank's device. Defaults to the model's if that is an accelerator, then to the
            local rank's CUDA GPU, then to the CPU. "auto" also chooses other accelerators.
        memory: The memory limit of this rank's device, in bytes or as in "8GiB".
        blocks: The path of the module that contains the blocks. By default it is detected.
        pretrained: A directory or Hub repository from which to load this stage's weights. The
            model may then be on the meta device.
        max_grad_norm: Clip the gradients to this norm over the whole model.
        scaler: A GradScaler for training in float16.
        compression: Compresses gradients; see ``DistributedOptimizer``.
        in_flight: If given, a batch is a wave of this many minibatches, each with its own optimizer
            step, and the pipeline is not flushed between batches. Gradients are then stale, unlike
            in a single process. Overrides ``microbatches``.
        slack: With ``in_flight``, the number of waves by which a pipeline may run ahead.
        adapt: What ``rebalance`` may change: any of "cut", "stages" and "microbatches".
        shares: Each pipeline's part of the global batch, in any unit, to repeat a plan of
            ``stages="auto"``. ``example`` is then the global batch.

    Attributes:
        model: The cut model, for ``gradsum.save_checkpoint`` and ``gradsum.full_state_dict``.
        optimizer: This stage's optimizer, for schedulers and checkpoints. It combines several.
        optimizers: The optimizers that ``make_optimizer`` has returned, for a scheduler each.
        plan: The ranks and blocks of all stages.
        frozen: The number of frozen blocks at the last ``rebalance``.
        replica: The index of this rank's pipeline, and so of its data shard.
        replicas: The number of pipelines.
        stage: The index of this rank's stage.
        stages: The number of stages in this rank's pipeline.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        make_optimizer: Callable[
            [list[Any]], torch.optim.Optimizer | Sequence[torch.optim.Optimizer]
        ],
        **options: Any,
    ) -> None:
        super().__init__(default.get(), model, make_optimizer, **options)


class AutoFreeze(_AutoFreeze):
    """Freezes the blocks of a model from the first one on, as they converge.

    Every ``every`` optimizer steps, the blocks before the one with the smallest gradient norm are
    frozen, and with them the embeddings unless they are tied to the head. Frozen modules stay in
    eval mode and lose their optimizer state. All ranks must pass the same arguments; a single
    process needs no ``gradsum.init()``. Example::

        freezer = gradsum.AutoFreeze(model, optimizer, every=len(loader), cache="features")

    Args:
        model: A model, which may be wrapped before or afterwards, or a ``Pipeline``.
        optimizer: The optimizer of the blocks. Omit it for a ``Pipeline``, or if it is created
            later, as by the Hugging Face Trainer. Its state dict includes this object's state.
        alpha: The largest fraction of the active blocks that one decision freezes, rounded up.
        every: The number of steps between decisions. Steps that GradScaler skips do not count.
        schedule: Replaces the gradient norms: "geometric" always freezes the fraction ``alpha``, a
            list has the number of frozen blocks after each interval, and a dict maps steps to
            such numbers.
        cache: A ``FeatureCache`` or a directory for one, to skip the frozen blocks' forward pass.
        blocks: The path of the module that contains the blocks. By default it is detected.

    Attributes:
        cache: The ``FeatureCache``, or None.

    Raises:
        UsageError: If the model has no blocks, or is trained with local steps, FSDP or ZeRO.
    """

    def __init__(
        self,
        model: torch.nn.Module | _Pipeline,
        optimizer: torch.optim.Optimizer | None = None,
        alpha: float = 1 / 3,
        every: int = 100,
        **options: Any,
    ) -> None:
        super().__init__(lambda: default.client, model, optimizer, alpha, every, **options)
