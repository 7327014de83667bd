"""The functions behind ``import gradsum``, under BytePS's names.

They act on the one session of this process. Before ``init()`` and after ``shutdown()`` they raise
UsageError. No other module of the client reads the environment for settings.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, overload

import torch
from torch.autograd import profiler

from gradsum import config
from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.scheduler.plan.policy import Policy
from gradsum.settings.table import Settings
from gradsum.worker.calls import broadcast, join_call, pushpull
from gradsum.worker.calls.auto_compression import resolve_compression
from gradsum.worker.calls.pushpull import PushPullHandle
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.compression import Compression, Compressor
from gradsum.worker.tensors.dynamo import untraced
from gradsum.worker.training.steps.tracker import observe_state_dicts


def __getattr__(name: str) -> Any:
    """What is in wrappers.py now: saved objects may refer to it here."""
    if name in ("CrossBarrier", "DistributedDataParallel", "DistributedOptimizer", "State"):
        return getattr(import_module("gradsum.worker.wrappers"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def init(settings: Settings | None = None, **overrides: Any) -> None:
    """Join the job, and wait until all its workers have joined.

    settings: all settings; by default they come from ``GRADSUM_`` variables, the launcher and
    ``gradsum.toml``. overrides: single settings by name, as in ``init(rank=0, world_size=2)``;
    ``config=FILE`` names another TOML file. Without a coordinator, a world size of 1 means that the
    process trains alone. A second call with the same settings does nothing.

    Raises ConfigError for invalid settings, Refused if the coordinator does not accept this
    process, Unreachable if it does not answer, and StallTimeout if other workers are missing.
    """
    overrides.pop("lazy", None)
    if settings is not None and overrides:
        raise UsageError("init() takes settings or overrides, not both")
    if settings is None:
        file = overrides.pop("config", None)
        config.require_known(overrides)
        settings = config.load(overrides, os.environ, Path(file) if file else None)
    observe_state_dicts()
    default.open(settings)


def shutdown() -> None:
    """Leave the job. Results of earlier calls stay valid. A second call does nothing."""
    default.close()


def is_initialized() -> bool:
    """Return True between ``init()`` and ``shutdown()``."""
    return default.client is not None


def alone() -> bool:
    """Return True if this process is the only worker of its job, and no other can join. Unlike
    ``init()`` it does not wait for other workers."""
    if default.client is not None:
        return default.client.session.size == 1 and not default.client.session.elastic
    settings = config.load({}, os.environ)
    return settings.world_size == 1 or settings.alone()


def rank() -> int:
    """Return this worker's rank in the job, from 0."""
    return default.get().session.rank


def size() -> int:
    """Return the number of workers in the job."""
    return default.get().session.size


def local_rank() -> int:
    """Return this worker's rank on its machine, from 0."""
    return default.get().session.local_rank


def local_size() -> int:
    """Return the number of workers on this machine."""
    return default.get().session.local_size


def declare(name: str, policy: Policy | None = None) -> None:
    """Set the policy of a tensor name before its first ``push_pull``. All ranks must agree.

    policy: by default all ranks contribute to the sum and receive it. Raises MismatchError if the
    name already has another policy, and UsageError for a policy that ``push_pull`` cannot follow.
    """
    default.get().declare(name, policy)


@overload
def push_pull(
    tensor: torch.Tensor,
    average: bool = True,
    name: str | None = None,
    version: int = 0,
    priority: int | None = None,
    compression: Compressor | str = Compression.none,
) -> torch.Tensor: ...


@overload
def push_pull(
    tensor: Sequence[torch.Tensor],
    average: bool = True,
    name: str | None = None,
    version: int = 0,
    priority: int | None = None,
    compression: Compressor | str = Compression.none,
) -> list[torch.Tensor]: ...


def push_pull(
    tensor: Any,
    average: bool = True,
    name: str | None = None,
    version: int = 0,
    priority: int | None = None,
    compression: Compressor | str = Compression.none,
) -> Any:
    """Return the mean of a tensor over all ranks, or the sum with ``average=False``.

    All ranks call it with the same name, dtype and shape. The result is a new tensor; means of
    integers are rounded down.

    tensor: a tensor, or a list of tensors, which get the names ``name.0``, ``name.1`` and so on.
    name: required; identifies the tensor on all ranks. version: accepted for BytePS scripts and
    ignored. priority: larger values are sent first; by default the tensor is sent before all
    gradients. compression: a cast for the network, such as ``Compression.fp16``, or a text
    such as "int8" or "topk:0.01+ef".

    Raises TypeError for a dtype that has no sum, MismatchError if ranks disagree about the tensor,
    and StallTimeout if a rank does not call it within the setting ``stall_timeout``.
    """
    return _run(tensor, average, name, priority, compression, inplace=False)


def push_pull_inplace(
    tensor: Any,
    average: bool = True,
    name: str | None = None,
    version: int = 0,
    priority: int | None = None,
    compression: Compressor | str = Compression.none,
) -> Any:
    """Like ``push_pull``, but overwrite the given tensors with the result, and return them."""
    return _run(tensor, average, name, priority, compression, inplace=True)


def push_pull_async(
    tensor: pushpull.Tensors,
    average: bool = True,
    name: str | None = None,
    version: int = 0,
    priority: int | None = None,
    compression: Compressor | str = Compression.none,
) -> PushPullHandle:
    """Start a ``push_pull`` and return a handle for ``poll`` and ``synchronize``.

    Do not modify the tensor before ``synchronize(handle)`` returns.
    """
    return _start(tensor, average, name, priority, compression, inplace=False)


def push_pull_async_inplace(
    tensor: pushpull.Tensors,
    average: bool = True,
    name: str | None = None,
    version: int = 0,
    priority: int | None = None,
    compression: Compressor | str = Compression.none,
) -> PushPullHandle:
    """Start a ``push_pull_inplace`` and return a handle for ``poll`` and ``synchronize``.

    Neither read nor modify the tensor before ``synchronize(handle)`` returns.
    """
    return _start(tensor, average, name, priority, compression, inplace=True)


@untraced
def _run(
    tensor: pushpull.Tensors,
    average: bool,
    name: str | None,
    priority: int | None,
    compression: Compressor | str,
    *,
    inplace: bool,
) -> Any:
    """Run a blocking call, on the fast path if it repeats an earlier one."""
    repeated = default.get().repeated.get(name)
    plain = compression in (Compression.none, "none")
    if repeated is not None and plain and not profiler._is_profiler_enabled:
        priority = (
            pushpull.HIGHEST_PRIORITY if priority is None else -require_int(priority, "priority")
        )
        result = repeated.run(tensor, average, priority, inplace)
        if result is not None:
            return result
    return _start(tensor, average, name, priority, compression, inplace=inplace, waits=True).wait()


@untraced
def _start(
    tensor: pushpull.Tensors,
    average: bool,
    name: str | None,
    priority: int | None,
    compression: Compressor | str,
    *,
    inplace: bool,
    waits: bool = False,
) -> PushPullHandle:
    return pushpull.start(
        default.get(),
        tensor,
        name=name,
        average=average,
        priority=priority,
        compression=resolve_compression(default.get(), compression),
        inplace=inplace,
        waits=waits,
    )


def _handle(handle: object) -> PushPullHandle:
    if isinstance(handle, PushPullHandle):
        return handle
    raise TypeError(f"{type(handle).__name__} is no handle: pass what push_pull_async returned")


@untraced
def poll(handle: PushPullHandle) -> bool:
    """Return True if the result is ready, so that ``synchronize(handle)`` does not block.

    Raises the error that ended the operation, if one did.
    """
    return _handle(handle).poll()


@untraced
def synchronize(handle: PushPullHandle) -> Any:
    """Wait for an operation and return its result. A second call returns the same tensor.

    Raises the error that ended the operation, or StallTimeout.
    """
    return _handle(handle).wait()


@untraced
def broadcast_parameters(
    params: broadcast.Named, root_rank: int = 0, prefix: str = "Parameter."
) -> None:
    """Overwrite tensors, in place, with those of the root rank.

    params: ``model.state_dict()``, ``model.named_parameters()``, a dict, or a list of (name,
    tensor) pairs. prefix: put before each name. Raises MismatchError if names, dtypes or shapes
    differ between ranks.
    """
    broadcast.parameters(default.get(), params, root_rank, prefix)


@untraced
def broadcast_optimizer_state(optimizer: torch.optim.Optimizer, root_rank: int = 0) -> None:
    """Give all ranks the optimizer state of the root rank, learning rates included.

    Model parameters do not change. Raises MismatchError if the parameter groups differ.
    """
    broadcast.optimizer_state(default.get(), optimizer, root_rank)


@untraced
def broadcast_object(obj: Any, root_rank: int = 0, name: str | None = None) -> Any:
    """Return the root rank's ``obj`` on all ranks; the argument of other ranks is ignored.

    It may consist of None, numbers, strings, bytes, lists, tuples, dicts, tensors and numpy arrays;
    other types raise TypeError on the root rank. name: optional, the same on all ranks.
    """
    return broadcast.value(default.get(), obj, root_rank, name)


def get_pushpull_speed() -> tuple[int, float]:
    """Return the time in ms since the epoch, and the rate in MB/s (10^6 bytes) at which this rank
    has pushed data since the last call."""
    return default.get().session.speed()


@untraced
def barrier() -> None:
    """Wait until all ranks have called it. Raises StallTimeout if one does not."""
    default.get().session.barrier()


@untraced
def mark_step() -> None:
    """Mark the end of a training step, in programs without ``DistributedOptimizer``.

    The coordinator can change the job's plan, for example the slice size, between two steps. Until
    the first call it does so at blocking calls. All ranks must call it equally often.
    """
    default.get().session.mark_step()


@untraced
def flush() -> None:
    """Finish pending work of all wrapped optimizers: gradients that no ``step()`` has used are
    averaged, and updates that ``cross_barrier`` has delayed are made. Where ranks train alone for a
    while, all of them get the same parameters."""
    default.get().flush()


@untraced
def join(*states: Any) -> int:
    """Call this when a rank runs out of batches: wait for the others, then take the final weights.

    Meanwhile the other ranks continue, and their sums are still divided by the number of all ranks.
    The final weights are those of the rank that took the most steps, which is returned.

    states: modules, wrapped optimizers or dicts of tensors to overwrite; by default the parameters
    of all wrapped optimizers.
    """
    return join_call.join(default.get(), states)


@untraced
def assert_in_sync(model: torch.nn.Module | Mapping[str, Any]) -> None:
    """Raise MismatchError on all ranks unless the model is identical on them, bit for bit.

    model: a module or a dict of tensors. Running statistics of a module's norm layers may differ,
    since each rank computes them from its own batches; ``assert_in_sync(model.state_dict())``
    compares them too.
    """
    join_call.require_in_sync(default.get(), model)
