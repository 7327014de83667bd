"""The classes of ``import gradsum`` that wrap a user's model, optimizer or training state."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, cast

import torch

from gradsum.integers import require_int
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.worker.calls.auto_compression import resolve_compression
from gradsum.worker.data_parallel.ddp.byteps_ddp import Parallel
from gradsum.worker.data_parallel.local_sgd.frontends import LocalSteps, Stale, wrap_stale
from gradsum.worker.data_parallel.optimizer.distributed import Distributed, flush_in_step, wrap
from gradsum.worker.elastic.state import State as _State
from gradsum.worker.features.conflicts import CROSS_BARRIER, LOCAL_STEPS, SPARSE, Use, refuse
from gradsum.worker.model_parallel.split.marking import mark_if_split
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.tensors.compression import Compressor


class _InPlaceWrapper(type):
    """The type of a class that modifies an optimizer in place, and counts that as its instance."""

    def __init__(cls, name: str, bases: tuple[type, ...], body: dict[str, Any]) -> None:
        if bases:
            raise TypeError(
                f"{bases[0].__name__} modifies an optimizer in place, so {name} would have no "
                "effect: subclass the optimizer instead, and wrap an instance of that"
            )
        super().__init__(name, bases, body)

    def __instancecheck__(cls, instance: object) -> bool:
        inner = unwrap_optimizer(instance) if isinstance(instance, torch.optim.Optimizer) else None
        if cls is CrossBarrier:
            return isinstance(inner, Distributed) and inner._delayed is not None
        return isinstance(inner, Distributed | Stale)


class DistributedOptimizer(metaclass=_InPlaceWrapper):
    """Make ``optimizer.step()`` use gradients averaged over all ranks.

    This blocks until all ranks have called it. Gradients are sent while the backward pass is still
    running, and ``step()`` waits for their means.

    With a non-default ``slack`` or ``window``, each rank steps with its own gradients, and
    parameter updates are averaged in the background. Call ``optimizer.flush()`` after the last
    step.

    Args:
        optimizer: The optimizer to wrap.
        named_parameters: ``model.named_parameters()``. By default names come from ``model``, or
            else from positions in the parameter groups.
        compression: A cast such as ``Compression.fp16``, or a string such as "int8" or
            "topk:0.01+ef". Defaults to the ``compression`` setting.
        backward_passes_per_step: The number of backward passes before each ``step()``. Gradients
            accumulate locally and are then averaged over the ranks.
        model: If given, gradients are prioritized in the order of the forward pass.
        cross_barrier: If True, ``step()`` returns immediately, and each parameter is updated when
            the next forward pass needs it. Requires ``model``.
        slack: The staleness bound: how many rounds a rank may run ahead of the slowest one. None
            means unbounded.
        window: The number of local steps in each round.
        sparse_gradients: If True, the gradients of the embeddings in ``model`` that have
            ``sparse=True`` stay sparse, and only the rows in use are sent, without compression.
            Otherwise they are converted to dense tensors. Requires ``model``.

    Returns:
        The same optimizer, modified in place.

    Raises:
        UsageError: If the optimizer is already wrapped, or a parameter has no name.
        TypeError: If the optimizer is LBFGS.
    """

    def __new__(  # type: ignore[misc]
        cls,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
        compression: Compressor | str | None = None,
        backward_passes_per_step: int = 1,
        *,
        model: torch.nn.Module | None = None,
        cross_barrier: bool = False,
        slack: int | None = 0,
        window: int = 1,
        sparse_gradients: bool = False,
    ) -> Distributed:
        ahead = None if slack is None else require_int(slack, "slack", 0)
        steps = require_int(window, "window", 1)
        if ahead != 0 or steps > 1:
            use = Use(f": slack={ahead}, window={steps}")
            if sparse_gradients:
                refuse(SPARSE, LOCAL_STEPS, use)
            if cross_barrier:
                refuse(CROSS_BARRIER, LOCAL_STEPS, use)
            return cast(
                Distributed,
                wrap_stale(
                    default.get(),
                    optimizer,
                    named_parameters,
                    model,
                    compression,
                    slack=ahead,
                    window=steps,
                ),
            )
        mark_if_split(default.get(), optimizer)
        return wrap(
            default.get(),
            optimizer,
            named_parameters,
            compression,
            backward_passes_per_step,
            model=model,
            cross_barrier=cross_barrier,
            sparse_gradients=sparse_gradients,
        )


class DistributedDataParallel(Parallel):
    """Wrap a model as BytePS does, so that ``backward()`` averages gradients over all ranks.

    It works with any optimizer. Inside ``no_sync()``, gradients accumulate locally. For torch's own
    DistributedDataParallel, use ``gradsum.torch.attach``. The keys of its state dict begin with
    "module.".

    Args:
        module: The model to wrap.
        device_ids: Ignored; the module stays on its device.
        broadcast_buffers: Whether to copy rank 0's buffers, such as running means, to all ranks
            before each forward pass in training mode.
        compression: See ``DistributedOptimizer``.

    Raises:
        UsageError: If no parameter requires a gradient.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        device_ids: Sequence[int] | None = None,
        broadcast_buffers: bool = True,
        compression: Compressor | str | None = None,
    ) -> None:
        client = default.get()
        compressor = resolve_compression(client, compression, client.session.settings.compression)
        super().__init__(client, module, broadcast_buffers, compressor)


class CrossBarrier(metaclass=_InPlaceWrapper):
    """Return ``DistributedOptimizer(..., model=model, cross_barrier=True)``, as in BytePS.

    Call number ``num_steps`` of ``step()`` waits for its sums, so that the parameters then have
    their last update. Later steps cross the barrier again.
    """

    def __new__(  # type: ignore[misc]
        cls,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
        compression: Compressor | str | None = None,
        backward_passes_per_step: int = 1,
        num_steps: int = 10**6,
    ) -> Distributed:
        wrapped = DistributedOptimizer.__new__(
            DistributedOptimizer,
            optimizer,
            named_parameters,
            compression,
            backward_passes_per_step,
            model=model,
            cross_barrier=True,
        )
        flush_in_step(wrapped, num_steps)
        return wrapped


class LocalSGD(LocalSteps):
    """Train each rank independently, and average the parameters every ``sync_every`` steps.

    Leaving the block, or calling ``flush()``, synchronizes the parameters. All ranks must pass the
    same arguments. Example::

        with gradsum.LocalSGD(model, optimizer, sync_every=20):
            for x, y in loader:
                ...
                optimizer.step()

    Args:
        model: All ranks start with rank 0's parameters and buffers. Buffers, such as running means,
            are not synchronized afterward.
        optimizer: Any unwrapped torch optimizer. Its state stays local to each rank.
        sync_every: The number of steps between averages.
        compression: See ``DistributedOptimizer``.
        offload: Whether to keep the global parameters, communication buffers and outer optimizer
            state in host memory.

    Raises:
        UsageError: If the arguments are incompatible.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        sync_every: int,
        *,
        compression: Compressor | str | None = None,
        offload: bool = False,
    ) -> None:
        super().__init__(
            default.get(), model, optimizer, sync_every, compression=compression, offload=offload
        )


class DiLoCo(LocalSteps):
    """Train each rank independently, and periodically apply an outer optimizer step.

    The outer optimizer uses the mean parameter change of all ranks as its gradient. Other
    arguments and errors are as for ``LocalSGD``. Example::

        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        with gradsum.DiLoCo(model, inner, outer, sync_every=100, fragments=4, overlap=20):
            ...

    Args:
        inner: The optimizer for the local steps.
        outer: The optimizer for the global parameters.
        fragments: The number of model partitions, which are synchronized at staggered steps to
            spread the network load.
        overlap: The number of local steps to run while a fragment is summed; their updates are
            kept. 0 waits for the sum.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        inner: torch.optim.Optimizer,
        outer: torch.optim.Optimizer,
        sync_every: int,
        *,
        fragments: int = 1,
        overlap: int = 0,
        compression: Compressor | str | None = None,
        offload: bool = False,
    ) -> None:
        super().__init__(
            default.get(),
            model,
            inner,
            sync_every,
            outer=outer,
            fragments=fragments,
            overlap=overlap,
            compression=compression,
            offload=offload,
        )


class State(_State):
    """Track the state of an elastic training loop, so that workers can join and leave.

    All ranks of a new job start with the lowest rank's state. In an elastic job
    (``--min-workers``), workers join and leave between iterations of ``for step in
    state.steps(10_000)``, and a new worker receives the current state from a peer.

    Args:
        **parts: Models, optimizers, schedulers, samplers and plain values, by name.
    """

    def __init__(self, /, **parts: Any) -> None:
        super().__init__(default.get(), parts)

    def autosave(self, directory: str | os.PathLike[str], every: int | None = None) -> None:
        """Resume from a directory, and keep a checkpoint there. Call it before the loop.

        The State is saved at intervals, at the end of the loop, before SIGTERM or ``gradsum stop``
        ends the job, and by the nodes that survive a failed job. All ranks must call this; those
        that join a running job load nothing.

        Args:
            directory: A directory that all ranks share or, in a job of nodes, one on each disk.
            every: The number of steps between two saves, or None for no saves at intervals.
        """
        from gradsum.worker.elastic.checkpoint.autosave_directory import AutosaveDirectory
        from gradsum.worker.elastic.checkpoint.directory import require_savable

        client, path = self._client, Path(directory).absolute()
        checkpoints = AutosaveDirectory(
            client, path, self, lambda: self._parts().trained, self._follow_boundaries()
        )
        require_savable(client, checkpoints.name_parts())  # the first save may be the preemption
        self._autosave.enable(checkpoints, 0 if every is None else require_int(every, "every", 1))
        self._autosave.tracker = checkpoints.tracker
        session, logger = client.session, logging.getLogger("gradsum.worker")
        loaded = None if session.outside else checkpoints.load()  # a joiner gets the job's state
        is_quiet = FAILOVER_VARIABLE in os.environ and session.local_rank
        if loaded and not is_quiet:
            logger.info("loaded step %d from %s", self.step, loaded)
