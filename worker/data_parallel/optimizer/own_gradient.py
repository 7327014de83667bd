"""Keeps a gradient this rank's own while it is summed, and finds every write to it (V4).

A version counter misses writes through ``.data`` and ``numpy()``. So a gradient that the script can
reach during its sum gets a *twin*, which keeps the values that are sent.

- The twin is a lazy clone, which shares the gradient's memory. torch moves the gradient to a copy
  before anything can write to it. Values are compared only if it has moved, which a read such as
  ``numpy()`` also causes.
- The twin is a real copy, and is always compared, if the gradient must not move: autograd still
  adds to other parts of its storage, or something outside of torch has its address. torch also
  makes a real copy if the gradient was allocated on another CUDA stream than the current one.
- torch ignores ``record_stream`` for shared memory, so the twin lives until the sum has arrived.
"""

from __future__ import annotations

import functools

import numpy as np
import torch

from gradsum.errors import UsageError
from gradsum.worker.compat.tensors import (
    count_storage_users,
    foreach_copy_,
    get_sparse_values,
    get_storage_address,
    get_storage_id,
    get_version,
    is_copy_on_write,
    lazy_clone,
    suspend_debugging,
)
from gradsum.worker.tensors.wire_bytes import changed_error, is_zero_copy, reals

_Place = tuple[int, object, tuple[int, ...]]


class OwnGradient:
    """A gradient whose sum is in flight.

    Attributes:
        buffer: The tensor that receives the mean, if the sink knows only an alias of it.
        is_movable: Whether only torch refers to the gradient's memory, so that it may get another.
    """

    def __init__(self, grad: torch.Tensor) -> None:
        self.grad = grad
        self.buffer: torch.Tensor | None = None
        self.is_movable = False
        self._version = -1 if grad.is_inference() else get_version(grad)
        self._twin: torch.Tensor | None = None
        self._place: _Place | None = None  # None if the twin is a real copy
        self._loan: _Loan | None = None
        self._is_changed = False

    def watch(self, *, is_fresh: bool) -> None:
        """Create the twin. ``is_fresh`` says that autograd has just allocated the gradient."""
        values = self._read_values()
        if _may_move(values, is_fresh):
            try:
                self._twin = lazy_clone(values.data)
            except RuntimeError:  # torch does not own the memory
                pass
            else:
                if _locate(self._twin) == _locate(values):
                    self._place = _locate(values)
                return
        self.watch_copy()

    def watch_copy(self) -> None:
        """Create the twin as a real copy."""
        self._twin = self._read_values().data.clone()
        self._version = -1  # views of one tensor share their counter

    def lend_values(self) -> torch.Tensor:
        """Return a tensor with the values to send, which stay valid if the gradient is written."""
        twin = self._twin
        if twin is None or self._place is None:
            return self.grad if twin is None else twin
        if not is_zero_copy(twin) or not twin.numel():
            return self.grad  # its copy starts at once
        self._loan = _Loan(twin)
        return self._loan.view_like(twin)

    def end_watch(self) -> None:
        """Look for writes and release the twin. Call it once the sum has arrived."""
        twin = self._twin
        if twin is None:
            return
        self._twin = None
        values = self._read_values()
        if self._place is None or self._place != _locate(values):
            self._is_changed = not _have_same_bits(values.data, twin)
            return
        self.is_movable = True
        if self._loan is not None:  # a live twin would make the next write copy the gradient
            self._loan.owner = values.untyped_storage()

    def require_same(self, current: torch.Tensor | None, name: str) -> None:
        """Raise UsageError if ``current`` is another tensor, or if the gradient was written."""
        if current is not self.grad or self._is_changed:
            raise changed_error(name)
        if self._version >= 0 and get_version(current) != self._version:
            raise changed_error(name)

    def _read_values(self) -> torch.Tensor:
        return get_sparse_values(self.grad) if self.grad.is_sparse else self.grad


class _Loan:
    """The memory of a contiguous CPU tensor, which ``owner`` keeps allocated."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.owner = tensor.untyped_storage()
        address = get_storage_address(tensor) + tensor.storage_offset() * tensor.element_size()
        self.__array_interface__ = {
            "version": 3,
            "typestr": "|u1",
            "shape": (tensor.nbytes,),
            "data": (address, False),
        }

    def view_like(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a tensor on this memory, with the shape and dtype of ``tensor``."""
        return torch.from_numpy(np.asarray(self)).view(tensor.dtype).view(tensor.shape)


def lend_memory(tensor: torch.Tensor) -> torch.Tensor:
    """Return an alias to send from or receive in, which leaves no trace on the tensor's storage.

    ``numpy()`` would mark the storage forever as one that must not move.
    """
    if type(tensor) is not torch.Tensor or not is_zero_copy(tensor) or not tensor.numel():
        return tensor
    if not _can_clone_lazily(tensor.device):
        return tensor
    tensor.data_ptr()  # ends any sharing with a lazy clone
    return _Loan(tensor).view_like(tensor)


def count_holders(tensor: torch.Tensor) -> int:
    """Return how many tensors use the storage of ``tensor``, including itself."""
    storage = tensor.untyped_storage()
    return int(count_storage_users(get_storage_id(storage))) - 1


def _may_move(values: torch.Tensor, is_fresh: bool) -> bool:
    if type(values) is not torch.Tensor or not _can_clone_lazily(values.device):
        return False
    storage = values.untyped_storage()
    if not storage.resizable():  # numpy has its address
        return False
    if is_fresh:
        return True
    return count_holders(values) == 1 if values.is_cpu else storage.nbytes() == values.nbytes


def _locate(tensor: torch.Tensor) -> _Place:
    return get_storage_address(tensor), tensor.storage_offset(), tensor.stride()


def _have_same_bits(first: torch.Tensor, second: torch.Tensor) -> bool:
    if (first.shape, first.dtype, first.device) != (second.shape, second.dtype, second.device):
        return False
    dense = (tensor.resolve_conj().resolve_neg().contiguous() for tensor in (first, second))
    return not first.numel() or torch.equal(*(reals(each).view(torch.uint8) for each in dense))


@functools.cache
def _can_clone_lazily(device: torch.device) -> bool:
    """Return whether a lazy clone shares memory while it is read, and until it is written.

    The values are checked on the CPU only, since reading them would wait for a device.
    """
    with suspend_debugging(device):
        try:
            return _keeps_values() and _shares_until_written(device)
        except RuntimeError, UsageError:  # this release or this device lacks a function
            return False


def _keeps_values() -> bool:
    tensor = torch.ones(2, dtype=torch.float32, device="cpu")
    twin = lazy_clone(tensor)
    tensor.data.add_(1)
    has_moved = _locate(tensor) != _locate(twin)
    return has_moved and tensor.tolist() == [2, 2] and twin.tolist() == [1, 1]


def _shares_until_written(device: torch.device) -> bool:
    tensor = torch.ones(2, dtype=torch.float32, device=device)
    twin = lazy_clone(tensor)
    foreach_copy_([torch.empty_like(tensor)], [tensor])
    torch.empty_like(tensor).copy_(tensor)
    tensor.half()
    was_shared = _locate(tensor) == _locate(twin)
    del twin  # or the write would make a copy, which CUDA does on the default stream
    tensor.data.add_(1)
    return was_shared and not is_copy_on_write(tensor)
