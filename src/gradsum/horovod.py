"""Horovod's torch interface over gradsum: ``import gradsum.horovod as hvd`` instead of
``import horovod.torch as hvd``.

Names, argument order and meaning are Horovod's. Rules: calls without a name are matched by kind,
dtype, shape and order, so all ranks must make them in the same order, as with Horovod's generated
names. Features without a counterpart (Adasum, minima, process sets) raise an error that names the
alternative.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

import torch

from gradsum.errors import UsageError
from gradsum.worker import api
from gradsum.worker.api import broadcast_object as broadcast_object
from gradsum.worker.api import broadcast_optimizer_state as broadcast_optimizer_state
from gradsum.worker.api import broadcast_parameters as broadcast_parameters
from gradsum.worker.api import is_initialized as is_initialized
from gradsum.worker.api import local_rank as local_rank
from gradsum.worker.api import local_size as local_size
from gradsum.worker.api import rank as rank
from gradsum.worker.api import shutdown as shutdown
from gradsum.worker.api import size as size
from gradsum.worker.calls import allgather as gathers
from gradsum.worker.calls import broadcast as broadcasts
from gradsum.worker.calls.allreduce import MAX_IN_FLIGHT
from gradsum.worker.calls.pushpull import PushPullHandle
from gradsum.worker.calls.same_names import entries, require_same_once
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.compression import Compression as Compression
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.dynamo import untraced
from gradsum.worker.tensors.serialization import decode, encode
from gradsum.worker.tensors.wire_bytes import dtype_name, require_writable, wire_bytes
from gradsum.worker.training.optimizer.distributed import Distributed, wrap


class ReduceOp(enum.Enum):
    """How an allreduce combines the ranks' tensors; only AVERAGE and SUM are supported."""

    AVERAGE = "Average"
    SUM = "Sum"
    ADASUM = "Adasum"
    MIN = "Min"
    MAX = "Max"
    PRODUCT = "Product"


Average, Sum, Adasum = ReduceOp.AVERAGE, ReduceOp.SUM, ReduceOp.ADASUM
Min, Max, Product = ReduceOp.MIN, ReduceOp.MAX, ReduceOp.PRODUCT


class Handle(Protocol):
    """The result of an asynchronous call."""

    def poll(self) -> bool:
        """Whether ``wait`` would return at once."""

    def wait(self) -> Any:
        """The result."""


class _Scaled:
    """Handle of an allreduce whose result is multiplied by ``factor``."""

    def __init__(self, handle: PushPullHandle, factor: float) -> None:
        self._handle = handle
        self._factor = factor
        self._result: Any = None

    def poll(self) -> bool:
        return self._handle.poll()

    def wait(self) -> Any:
        if self._result is None:
            self._result = self._handle.wait()
            if self._factor != 1.0:
                many = isinstance(self._result, list)
                for tensor in self._result if many else [self._result]:
                    tensor.mul_(self._factor)
        return self._result


class _Broadcast:
    """Handle of a broadcast."""

    def __init__(self, flight: broadcasts.BroadcastHandle, tensor: torch.Tensor) -> None:
        self._flight = flight
        self._tensor = tensor

    def poll(self) -> bool:
        return self._flight.done()

    def wait(self) -> torch.Tensor:
        self._flight.wait()
        return self._tensor


# -- membership ------------------------------------------------------------------------------


def init(*_: Any, **settings: Any) -> None:
    """Join the job that the environment names."""
    _refuse_process_set(settings.pop("process_sets", None))
    api.init(**settings)


def cross_size() -> int:
    """Machines of the job, if all have as many workers as this one."""
    return size() // local_size()


def cross_rank() -> int:
    """This machine's number, if all have as many workers."""
    return rank() // local_size()


def is_homogeneous() -> bool:
    """Whether all machines have as many workers as this one."""
    seen = default.get().session.gather("horovod: local size", local_size())
    return len(set(seen.values())) == 1


def _not_built() -> bool:
    """False: gradsum uses none of Horovod's transports."""
    return False


mpi_built = mpi_enabled = mpi_threads_supported = gloo_enabled = gloo_built = _not_built
nccl_built = ccl_built = ddl_built = cuda_built = rocm_built = _not_built


def barrier(process_set: None = None) -> None:
    """Wait until all ranks have called it."""
    _refuse_process_set(process_set)
    api.barrier()


def join(device: int = -1) -> int:
    """This rank has no more batches: wait for the others.

    Returns the rank that took the most steps, whose weights all ranks then have.
    """
    return api.join()


# -- sums ------------------------------------------------------------------------------------


class _Collective(torch.autograd.Function):
    """A differentiable call; ``back`` computes the gradient of its input."""

    @staticmethod
    def forward(
        ctx: Any,
        tensor: torch.Tensor,
        there: Callable[[torch.Tensor], Any],
        back: Callable[[torch.Tensor], Any],
    ) -> Any:
        ctx.back = back
        return there(tensor)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        return ctx.back(grads[0].contiguous()), None, None


@untraced
def _differentiable(
    tensor: torch.Tensor, there: Callable[[torch.Tensor], Any], back: Callable[[torch.Tensor], Any]
) -> torch.Tensor:
    followed = tensor.requires_grad and torch.is_grad_enabled()
    call: Any = _Collective.apply if followed else lambda given, there, _: there(given)
    result: torch.Tensor = call(tensor, there, back)
    return result


def allreduce(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: Compressor = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,
) -> torch.Tensor:
    """The mean (``op=Sum``: the sum) over all ranks, as a new tensor; differentiable."""

    def how(given: torch.Tensor) -> Any:
        scale = (prescale_factor, postscale_factor, process_set)
        return synchronize(_reduce(given, average, name, op, *scale, compression, inplace=False))

    return _differentiable(tensor, how, how)


def allreduce_async(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,
) -> Handle:
    """Begin an allreduce; do not change the tensor before ``synchronize``."""
    scale = (prescale_factor, postscale_factor, process_set)
    return _reduce(tensor, average, name, op, *scale, Compression.none, inplace=False)


def allreduce_(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,
) -> torch.Tensor:
    """``allreduce`` with the result in the tensor."""
    scale = (prescale_factor, postscale_factor, process_set)
    result: torch.Tensor = synchronize(allreduce_async_(tensor, average, name, op, *scale))
    return result


def allreduce_async_(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,
) -> Handle:
    """Begin an ``allreduce_``; neither read nor change the tensor before ``synchronize``."""
    scale = (prescale_factor, postscale_factor, process_set)
    return _reduce(tensor, average, name, op, *scale, Compression.none, inplace=True)


def grouped_allreduce(
    tensors: Sequence[torch.Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: Compressor = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,
) -> list[torch.Tensor]:
    """``allreduce`` of a list; small tensors share a buffer."""
    scale = (prescale_factor, postscale_factor, process_set)
    handle = _reduce(list(tensors), average, name, op, *scale, compression, inplace=False)
    result: list[torch.Tensor] = synchronize(handle)
    return result


def grouped_allreduce_async(
    tensors: Sequence[torch.Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,
) -> Handle:
    """Begin a ``grouped_allreduce``; do not change the tensors before ``synchronize``."""
    scale = (prescale_factor, postscale_factor, process_set)
    return _reduce(list(tensors), average, name, op, *scale, Compression.none, inplace=False)


@untraced
def _reduce(
    tensor: Any,
    average: bool | None,
    name: str | None,
    op: ReduceOp | None,
    before: float,
    after: float,
    process_set: None,
    compression: Compressor,
    *,
    inplace: bool,
) -> Handle:
    _refuse_process_set(process_set)
    mean = _means(average, op)
    many = isinstance(tensor, list)
    scaled = tensor
    if before != 1.0:
        if inplace:
            tensor.mul_(before)
        else:
            scaled = [each * before for each in tensor] if many else tensor * before
    start = api.push_pull_async_inplace if inplace else api.push_pull_async
    label = f"allreduce.{name}" if name else _unnamed("allreduce", tensor if many else [tensor])
    handle = start(scaled, mean, label, compression=compression)
    return _Scaled(handle, after)


def _means(average: bool | None, op: ReduceOp | None) -> bool:
    if average is not None and op is not None:
        raise ValueError("pass average= or op=, not both: op=Sum is average=False")
    if op not in (None, Average, Sum):
        raise UsageError(
            f"op={getattr(op, 'value', op)} is not supported: the service only sums",
            hint="use op=hvd.Average or op=hvd.Sum, or hvd.allgather() and reduce its rows",
        )
    return op is not Sum if average is None else average


def _unnamed(kind: str, tensors: Sequence[torch.Tensor]) -> str:
    """A generated name, equal on all ranks that make the same calls."""
    shapes = ",".join(f"{dtype_name(t.dtype)}{list(t.shape)}" for t in tensors)
    if len(tensors) > 1:
        shapes = hashlib.blake2b(shapes.encode(), digest_size=8).hexdigest()
    what = f"{kind}.noname.{shapes}"
    return f"{what}.{default.get().turn(what) % MAX_IN_FLIGHT}"


# -- gathers and broadcasts --------------------------------------------------------------------


@untraced
def allgather(
    tensor: torch.Tensor, name: str | None = None, process_set: None = None
) -> torch.Tensor:
    """The rows of all ranks, concatenated; ranks may differ in the first dimension.

    Differentiable: the gradient of a rank's rows is the mean of all ranks' gradients for them.
    """
    gathering = allgather_async(tensor, name, process_set)

    def back(grad: torch.Tensor) -> torch.Tensor:
        return allreduce(grad)[gathering.own].reshape(tensor.shape)

    return _differentiable(tensor, lambda _: gathering.wait(), back)


@untraced
def allgather_async(
    tensor: torch.Tensor, name: str | None = None, process_set: None = None
) -> gathers.AllGatherHandle:
    """Begin an allgather; returns when the shapes of all ranks are known."""
    _refuse_process_set(process_set)
    return gathers.begin(default.get(), tensor, name or "noname")


@untraced
def allgather_object(obj: Any, name: str | None = None) -> list[Any]:
    """Every rank's value, in rank order; the types are those of ``broadcast_object``."""
    data = torch.frombuffer(bytearray(encode(obj)), dtype=torch.uint8)
    length = torch.tensor([data.numel()], device="cpu")
    lengths = allgather(length, f"{name or 'object'}/size").tolist()
    whole = allgather(data, name or "object")
    return [decode(bytes(wire_bytes(part.contiguous()))) for part in whole.split(lengths)]


def broadcast(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> torch.Tensor:
    """The root's tensor, as a new one; differentiable: the root gets the mean gradient."""

    def there(given: torch.Tensor) -> torch.Tensor:
        return broadcast_(given.detach().clone(), root_rank, name, process_set)

    def back(grad: torch.Tensor) -> torch.Tensor:
        mean = allreduce(grad)
        return mean if rank() == root_rank else torch.zeros_like(mean)

    return _differentiable(tensor, there, back)


def broadcast_(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> torch.Tensor:
    """Overwrite the tensor with the root's."""
    _refuse_process_set(process_set)
    return _begin_broadcast(tensor, root_rank, name, wait=True).wait()


def broadcast_async(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> Handle:
    """Begin a ``broadcast``."""
    return broadcast_async_(tensor.detach().clone(), root_rank, name, process_set)


def broadcast_async_(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> Handle:
    """Begin a ``broadcast_``."""
    _refuse_process_set(process_set)
    return _begin_broadcast(tensor, root_rank, name, wait=False)


@untraced
def _begin_broadcast(
    tensor: torch.Tensor, root_rank: int, name: str | None, *, wait: bool
) -> _Broadcast:
    """wait: the caller waits at once, so a mismatch between ranks can be raised here."""
    client = default.get()
    root = broadcasts.require_rank(client, root_rank)
    label = name or _unnamed("broadcast", [tensor])
    require_writable(tensor, label)
    if name is None:  # what it is called depends on its shape, and the others have to know it
        call = "a broadcast without a name"
        require_same_once(client, call, entries([("the tensor", tensor)]), root, wait=wait)
    return _Broadcast(broadcasts.begin(client, [(label, tensor)], root), tensor)


@untraced
def poll(handle: Handle) -> bool:
    """Whether ``synchronize(handle)`` would return at once."""
    return handle.poll()


@untraced
def synchronize(handle: Handle) -> Any:
    """Wait for a handle's result."""
    return handle.wait()


# -- training --------------------------------------------------------------------------------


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
    process_set: None = None,
) -> Distributed:
    """The same optimizer, whose ``step()`` uses the mean (``op=Sum``: the sum) of the gradients.

    These arguments are accepted and ignored: gradient_predivide_factor (the service divides once,
    after the sum, and a mean that fits its dtype never overflows), num_groups and groups (small
    gradients are always packed), sparse_as_dense (gradients are always sent dense).
    """
    _refuse_process_set(process_set)
    chosen = None if compression is Compression.none else compression  # else the setting counts
    return wrap(
        default.get(),
        optimizer,
        named_parameters,
        chosen,
        backward_passes_per_step,
        average=_means(None, op),
    )


def _refuse_process_set(process_set: object) -> None:
    if process_set is not None and getattr(process_set, "process_set_id", 1) != 0:
        raise UsageError(
            "process sets are not supported", hint="leave out process_set=: all ranks take part"
        )
