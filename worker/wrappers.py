"""The classes of ``import gradsum`` that wrap a user's model, optimizer or training state."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, cast

import torch

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.worker.calls.auto_compression import resolve_compression
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.training.ddp.byteps_ddp import Parallel
from gradsum.worker.training.elastic.state import State as _State
from gradsum.worker.training.local_sgd.frontends import LocalSteps, wrap_stale
from gradsum.worker.training.optimizer.distributed import Distributed, wrap


def DistributedOptimizer(
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
    compression: Compressor | str | None = None,
    backward_passes_per_step: int = 1,
    *,
    model: torch.nn.Module | None = None,
    cross_barrier: bool = False,
    slack: int | None = 0,
    window: int = 1,
) -> Distributed:
    """Make ``optimizer.step()`` use the mean of all ranks' gradients. Returns the same optimizer.

    All ranks must call it; it blocks until they have. Gradients are sent while the backward pass is
    still running, and ``step()`` waits for their means.

    named_parameters: ``model.named_parameters()``; without it, names come from ``model``, else from
    the position in the parameter groups. compression: a cast for the network, such as
    ``Compression.fp16``, or a text such as "int8" or "topk:0.01+ef"; by default the setting.
    backward_passes_per_step: how many backward passes accumulate gradients
    before each ``step()``; they are summed on each rank, then averaged over the ranks. model: lets
    gradsum send first what the next forward pass needs first. cross_barrier: ``step()`` returns at
    once, and each parameter is updated when the next forward pass needs it; requires ``model``.

    slack, window: with other values than 0 and 1 a rank steps with its own gradients, and the mean
    change of the parameters follows in the background. It is sent after every ``window`` steps, and
    a rank may be up to ``slack`` such rounds ahead of the slowest one, or with None as far as it
    likes. Call ``optimizer.flush()`` after the last step.

    Raises UsageError for an optimizer that is already wrapped or parameters without a name, and
    TypeError for LBFGS.
    """
    ahead = None if slack is None else require_int(slack, "slack", 0)
    steps = require_int(window, "window", 1)
    if ahead != 0 or steps > 1:
        if cross_barrier:
            raise UsageError(
                f"cross_barrier=True with slack={ahead} and window={steps}",
                hint="leave out cross_barrier: step() does not wait for sums anyway",
            )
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
    return wrap(
        default.get(),
        optimizer,
        named_parameters,
        compression,
        backward_passes_per_step,
        model=model,
        cross_barrier=cross_barrier,
    )


def DistributedDataParallel(
    module: torch.nn.Module,
    device_ids: Sequence[int] | None = None,
    broadcast_buffers: bool = True,
    compression: Compressor | str | None = None,
) -> Parallel:
    """Wrap a model as BytePS does: after ``backward()`` gradients are means over all ranks.

    It works with any optimizer. Gradients of passes inside ``no_sync()`` accumulate on each rank.
    Names in the state_dict begin with "module.". For torch's own DistributedDataParallel use
    ``gradsum.torch.attach``.

    device_ids: accepted and ignored; the module stays on its device. broadcast_buffers: copy rank
    0's buffers, such as running means, to all ranks before each forward pass in training mode.
    compression: as for ``DistributedOptimizer``. Raises UsageError if no parameter requires a
    gradient.
    """
    client = default.get()
    compressor = resolve_compression(client, compression, client.session.settings.compression)
    return Parallel(client, module, broadcast_buffers, compressor)


def CrossBarrier(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
    compression: Compressor | str | None = None,
    backward_passes_per_step: int = 1,
    num_steps: int = 10**6,
) -> Distributed:
    """BytePS's name for ``DistributedOptimizer(..., model=model, cross_barrier=True)``.

    num_steps: accepted and ignored; call ``optimizer.flush()`` after the last step.
    """
    return DistributedOptimizer(
        optimizer,
        named_parameters,
        compression,
        backward_passes_per_step,
        model=model,
        cross_barrier=True,
    )


def LocalSGD(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    sync_every: int,
    *,
    compression: Compressor | str | None = None,
    offload: bool = False,
) -> LocalSteps:
    """Let each rank train alone, and average the parameters of all ranks every few steps::

        with gradsum.LocalSGD(model, optimizer, sync_every=20):
            for x, y in loader:
                ...
                optimizer.step()

    model: all ranks start with rank 0's parameters and buffers. Later each rank has its own
    buffers, such as running means. optimizer: any torch optimizer that is not wrapped; its state
    stays this rank's own. sync_every: steps between two averages. compression: as for
    ``DistributedOptimizer``. offload: keep the common parameters, the buffers in flight and the
    outer optimizer's state in host memory. Arguments must be the same on all ranks.

    At the end of the block all ranks get the same parameters, and at ``flush()`` of what ``with``
    returns. Raises UsageError for arguments that do not fit together.
    """
    return LocalSteps(
        default.get(), model, optimizer, sync_every, compression=compression, offload=offload
    )


def DiLoCo(
    model: torch.nn.Module,
    inner: torch.optim.Optimizer,
    outer: torch.optim.Optimizer,
    sync_every: int,
    *,
    fragments: int = 1,
    overlap: int = 0,
    compression: Compressor | str | None = None,
    offload: bool = False,
) -> LocalSteps:
    """Let each rank train alone, and every few steps move the common parameters by an outer
    optimizer, which takes the mean change of all ranks for a gradient::

        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        with gradsum.DiLoCo(model, inner, outer, sync_every=100, fragments=4, overlap=20):
            ...

    fragments: parts of the model that take turns, so that the network is used evenly. overlap:
    steps that a rank goes on while the changes of a fragment are summed; 0 waits for the sum. What
    the rank learns meanwhile is kept. Everything else is as for ``LocalSGD``.
    """
    return LocalSteps(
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


def State(**parts: Any) -> _State:
    """Collect the state of an elastic training loop, so that workers can join and leave.

    parts: models, optimizers, schedulers, samplers and plain values, by name. All ranks of a new
    job start with the lowest rank's state. In an elastic job (``--min-workers``) workers join and
    leave between two iterations of ``for step in state.steps(10_000)``, and a worker that joins
    receives the current state from another one.
    """
    return _State(default.get(), parts)
