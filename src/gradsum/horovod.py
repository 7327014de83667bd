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
    """The handle of an asynchronous collective."""

    def poll(self) -> bool:
        """Return whether ``wait`` would return without blocking."""

    def wait(self) -> Any:
        """Block until the operation completes, and return its result."""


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

    def __init__(self, handle: broadcasts.BroadcastHandle, tensor: torch.Tensor) -> None:
        self._handle = handle
        self._tensor = tensor

    def poll(self) -> bool:
        return self._handle.done()

    def wait(self) -> torch.Tensor:
        self._handle.wait()
        return self._tensor


# -- membership ------------------------------------------------------------------------------


def init(*_: Any, **settings: Any) -> None:
    """Join the job configured in the environment; see ``gradsum.init``."""
    _refuse_process_set(settings.pop("process_sets", None))
    api.init(**settings)


def cross_size() -> int:
    """Return the number of machines, assuming that all have the same number of workers."""
    return size() // local_size()


def cross_rank() -> int:
    """Return this machine's index, assuming that all have the same number of workers."""
    return rank() // local_size()


def is_homogeneous() -> bool:
    """Return whether all machines have as many workers as this one."""
    seen = default.get().session.gather("horovod: local size", local_size())
    return len(set(seen.values())) == 1


def _not_built() -> bool:
    """Return False, since gradsum uses none of Horovod's transports."""
    return False


mpi_built = mpi_enabled = mpi_threads_supported = gloo_enabled = gloo_built = _not_built
nccl_built = ccl_built = ddl_built = cuda_built = rocm_built = _not_built


def barrier(process_set: None = None) -> None:
    """Block until all ranks have reached the barrier."""
    _refuse_process_set(process_set)
    api.barrier()


def join(device: int = -1) -> int:
    """Wait for the other ranks after exhausting this rank's data.

    Returns:
        The rank that took the most steps, whose weights all ranks receive.
    """
    return api.join()


# -- sums ------------------------------------------------------------------------------------


class _Collective(torch.autograd.Function):
    """A differentiable collective, defined by a forward and a backward function."""

    @staticmethod
    def forward(
        ctx: Any,
        tensor: torch.Tensor,
        forward_fn: Callable[[torch.Tensor], Any],
        backward_fn: Callable[[torch.Tensor], Any],
    ) -> Any:
        ctx.backward_fn = backward_fn
        return forward_fn(tensor)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        return ctx.backward_fn(grads[0].contiguous()), None, None


@untraced
def _differentiable(
    tensor: torch.Tensor,
    forward_fn: Callable[[torch.Tensor], Any],
    backward_fn: Callable[[torch.Tensor], Any],
) -> torch.Tensor:
    followed = tensor.requires_grad and torch.is_grad_enabled()
    call: Any = _Collective.apply if followed else lambda given, forward_fn, _: forward_fn(given)
    result: torch.Tensor = call(tensor, forward_fn, backward_fn)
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
    """Return the mean or sum of a tensor over all ranks as a new tensor. Differentiable.

    Args:
        tensor: The input, with the same dtype and shape on all ranks.
        average: An alternative to ``op``; False means ``Sum``.
        name: Identifies the tensor across ranks. Unnamed calls are matched by their order.
        compression: How to compress the tensor for the network.
        op: ``Average`` (the default) or ``Sum``.
        prescale_factor: Multiplies the input.
        postscale_factor: Multiplies the result.
        process_set: Only the global process set is supported.

    Raises:
        ValueError: If both ``average`` and ``op`` are given.
        UsageError: If ``op`` or ``process_set`` is not supported.
    """

    def reduce(given: torch.Tensor) -> Any:
        scale = (prescale_factor, postscale_factor, process_set)
        return synchronize(_reduce(given, average, name, op, *scale, compression, inplace=False))

    return _differentiable(tensor, reduce, reduce)


def allreduce_async(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,
) -> Handle:
    """Start an ``allreduce`` and return its handle. Do not modify the tensor until it is done."""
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
    """Run ``allreduce`` in place and return the tensor."""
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
    """Start an ``allreduce_`` and return its handle. Do not access the tensor until it is done."""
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
    """Run ``allreduce`` on a list of tensors, fusing the small ones into one buffer."""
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
    """Generate a tensor name that is equal on all ranks that make the same calls."""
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
    """Concatenate the tensors of all ranks along the first dimension, whose size may differ.

    Differentiable: the gradient of a rank's rows is the mean of all ranks' gradients for them.
    """
    gathering = allgather_async(tensor, name, process_set)

    def backward_fn(grad: torch.Tensor) -> torch.Tensor:
        return allreduce(grad)[gathering.own].reshape(tensor.shape)

    return _differentiable(tensor, lambda _: gathering.wait(), backward_fn)


@untraced
def allgather_async(
    tensor: torch.Tensor, name: str | None = None, process_set: None = None
) -> gathers.AllGatherHandle:
    """Start an ``allgather`` and return its handle. Blocks until all ranks' shapes are known."""
    _refuse_process_set(process_set)
    return gathers.begin(default.get(), tensor, name or "noname")


@untraced
def allgather_object(obj: Any, name: str | None = None) -> list[Any]:
    """Return every rank's ``obj`` in rank order. See ``broadcast_object`` for supported types."""
    data = torch.frombuffer(bytearray(encode(obj)), dtype=torch.uint8)
    length = torch.tensor([data.numel()], device="cpu")
    lengths = allgather(length, f"{name or 'object'}/size").tolist()
    whole = allgather(data, name or "object")
    return [decode(bytes(wire_bytes(part.contiguous()))) for part in whole.split(lengths)]


def broadcast(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> torch.Tensor:
    """Return a copy of the root rank's tensor. Differentiable: the root gets the mean gradient."""

    def forward_fn(given: torch.Tensor) -> torch.Tensor:
        return broadcast_(given.detach().clone(), root_rank, name, process_set)

    def backward_fn(grad: torch.Tensor) -> torch.Tensor:
        mean = allreduce(grad)
        return mean if rank() == root_rank else torch.zeros_like(mean)

    return _differentiable(tensor, forward_fn, backward_fn)


def broadcast_(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> torch.Tensor:
    """Overwrite the tensor in place with that of the root rank, and return it."""
    _refuse_process_set(process_set)
    return _begin_broadcast(tensor, root_rank, name, wait=True).wait()


def broadcast_async(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> Handle:
    """Start a ``broadcast`` and return its handle."""
    return broadcast_async_(tensor.detach().clone(), root_rank, name, process_set)


def broadcast_async_(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: None = None
) -> Handle:
    """Start an in-place broadcast and return its handle."""
    _refuse_process_set(process_set)
    return _begin_broadcast(tensor, root_rank, name, wait=False)


@untraced
def _begin_broadcast(
    tensor: torch.Tensor, root_rank: int, name: str | None, *, wait: bool
) -> _Broadcast:
    """Start an in-place broadcast. If ``wait``, block briefly to detect mismatched arguments."""
    client = default.get()
    root = broadcasts.require_rank(client, root_rank)
    label = name or _unnamed("broadcast", [tensor])
    require_writable(tensor, label)
    if name is None:  # the generated name depends on the shape, so ranks must agree on it
        call = "a broadcast without a name"
        require_same_once(client, call, entries([("the tensor", tensor)]), root, wait=wait)
    return _Broadcast(broadcasts.begin(client, [(label, tensor)], root), tensor)


@untraced
def poll(handle: Handle) -> bool:
    """Return whether ``synchronize(handle)`` would return without blocking."""
    return handle.poll()


def sparse_allreduce_async(
    tensor: torch.Tensor, name: str, op: ReduceOp = Average, process_set: None = None
) -> Callable[[], torch.Tensor]:
    """Start reducing a sparse tensor, and return a function that waits for the sparse result."""
    _refuse_process_set(process_set)
    handle = api.push_pull_async(tensor, _means(None, op), name, sparse_gradients=True)
    return lambda: api.synchronize(handle)


@untraced
def synchronize(handle: Handle) -> Any:
    """Block until the asynchronous collective behind ``handle`` completes, and return its
    result.
    """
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
    *,
    model: torch.nn.Module | None = None,
    sparse_gradients: bool = False,
) -> Distributed:
    """Make ``optimizer.step()`` use gradients reduced over all ranks, and return the optimizer.

    See ``gradsum.DistributedOptimizer`` for the first four and the last two arguments.

    Args:
        op: ``Average`` or ``Sum``.
        gradient_predivide_factor: Ignored. The service divides once, after the sum, and a mean that
            fits its dtype never overflows.
        num_groups: Ignored; small gradients are always packed.
        groups: Ignored, like ``num_groups``.
        sparse_as_dense: Ignored; gradients are made dense unless ``sparse_gradients`` is set.
        process_set: Only the global process set is supported.
    """
    _refuse_process_set(process_set)
    chosen = None if compression is Compression.none else compression  # None selects the setting
    return wrap(
        default.get(),
        optimizer,
        named_parameters,
        chosen,
        backward_passes_per_step,
        model=model,
        average=_means(None, op),
        sparse_gradients=sparse_gradients,
    )


def _refuse_process_set(process_set: object) -> None:
    if process_set is not None and getattr(process_set, "process_set_id", 1) != 0:
        raise UsageError(
            "process sets are not supported", hint="omit process_set=: all ranks take part"
        )
