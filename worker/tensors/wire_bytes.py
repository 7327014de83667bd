"""Converts torch tensors to the flat bytes that are sent, and back.

Rules:

- Elements are sent in row-major order whatever the strides, so ranks may use different memory
  layouts.
- Torch's lazy conjugation and negation are applied first.
- Complex numbers are sent as pairs of reals.
- A dense CPU tensor is not copied: its own memory is sent and written to.
- Memory is accessed through ``.data``, so that writing a sum does not look like an in-place change
  by the user (V4).
"""

from __future__ import annotations

import ctypes
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import torch
from torch.utils.dlpack import to_dlpack  # type: ignore[attr-defined]

from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import BROADCAST, Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.tensors.foreign import require_values


class DtypeNames(NamedTuple):
    """The name of a dtype in the tensor table, and that of the element type that is sent."""

    table: str
    wire: str


SUMMABLE: Final[Mapping[torch.dtype, DtypeNames]] = {
    torch.float64: DtypeNames("float64", "float64"),
    torch.float32: DtypeNames("float32", "float32"),
    torch.float16: DtypeNames("float16", "float16"),
    torch.bfloat16: DtypeNames("bfloat16", "bfloat16"),
    torch.int8: DtypeNames("int8", "int8"),
    torch.uint8: DtypeNames("uint8", "uint8"),
    torch.int16: DtypeNames("int16", "int16"),
    torch.int32: DtypeNames("int32", "int32"),
    torch.int64: DtypeNames("int64", "int64"),
    torch.complex32: DtypeNames("complex32", "float16"),
    torch.complex64: DtypeNames("complex64", "float32"),
    torch.complex128: DtypeNames("complex128", "float64"),
}
"""The dtypes that can be summed."""

WIRE: Final[Mapping[str, torch.dtype]] = {
    name: dtype for dtype, (name, wire) in SUMMABLE.items() if name == wire
}
"""Element type that is sent -> torch dtype."""

_OPAQUE: Final = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}
"""Element size in bytes -> the integer type used to broadcast a dtype that cannot be summed."""

_WRITABLE: Final = 0x200  # PyBUF_WRITE
_view_memory: Final = ctypes.PYFUNCTYPE(
    ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int
)(("PyMemoryView_FromMemory", ctypes.pythonapi))


def dtype_name(dtype: torch.dtype) -> str:
    """Return the dtype's name without "torch.", such as "float32"."""
    return str(dtype).removeprefix("torch.")


def require_dense(tensor: object, name: str) -> torch.Tensor:
    """Return the tensor. Raise TypeError for non-tensors and sparse, quantized or meta tensors."""
    if not isinstance(tensor, torch.Tensor):
        raise TypeError(
            f"{name!r:.300} is a {type(tensor).__name__}, not a tensor: convert a number or array "
            "with torch.tensor(); to copy a Python value from one rank to all, use "
            "broadcast_object()"
        )
    if tensor.layout != torch.strided:
        raise TypeError(f"{name!r:.300} is a {tensor.layout} tensor: call .to_dense() first")
    if tensor.is_quantized:
        raise TypeError(f"{name!r:.300} is a quantized tensor: call .dequantize() first")
    if tensor.is_meta:
        raise TypeError(
            f"{name!r:.300} is on the meta device and holds no values: materialize it first"
        )
    return tensor


def is_expanded(tensor: torch.Tensor) -> bool:
    """Return whether several elements share memory, as after ``expand``.

    Torch refuses to write to such a tensor.
    """
    if tensor.is_contiguous() or not tensor.numel():
        return False
    extents = zip(tensor.stride(), tensor.shape, strict=True)
    return any(step == 0 and extent > 1 for step, extent in extents)


def require_writable(given: object, name: str) -> None:
    """Raise UsageError if a tensor, or any tensor of a list, cannot be written in place.

    Call it before sending anything: a later error would leave ranks with different values.
    """
    many = isinstance(given, list | tuple)
    for position, tensor in enumerate(given if isinstance(given, list | tuple) else (given,)):
        if isinstance(tensor, torch.Tensor) and tensor.layout == torch.strided:
            if is_expanded(tensor):
                which = f"{name}.{position}" if many else name
                raise UsageError(
                    f"{which!r} cannot be written in place: some of its elements share memory",
                    tensor=which,
                    hint="it comes from expand() or broadcasting: pass its .contiguous()",
                )


def spec_of(
    name: str, tensor: torch.Tensor, policy: Policy, first: int = 1, wire: str | None = None
) -> TensorSpec:
    """Build the TensorSpec that registers a tensor, sent as ``wire`` or else in its own dtype.

    Broadcasts support every dtype. For sums, bool and unsigned types of more than 8 bits raise
    TypeError.
    """
    require_dense(tensor, name)
    shape = tuple(tensor.shape)
    if tensor.dtype in SUMMABLE:
        own, natural = SUMMABLE[tensor.dtype]
        return TensorSpec(name, own, wire or natural, shape, policy, first)
    if policy.kind == BROADCAST:
        return TensorSpec(
            name, dtype_name(tensor.dtype), _OPAQUE[tensor.element_size()], shape, policy, first
        )
    remedy = "uint8 to count True values" if tensor.dtype == torch.bool else "float32 or int64"
    raise TypeError(
        f"tensor {name!r:.300} is {dtype_name(tensor.dtype)}, which cannot be summed: "
        f"convert it with .to(torch.{remedy.split()[0]}) ({remedy})"
    )


def is_zero_copy(tensor: torch.Tensor) -> bool:
    """Return whether the tensor's own memory can be sent and written to without a copy."""
    return tensor.is_cpu and tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


def borrow_memory(tensor: torch.Tensor) -> torch.Tensor:
    """Return an alias to send in a tensor's place, since ``numpy()`` forbids resizing forever."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or not is_zero_copy(tensor):
        return tensor
    return torch.asarray(to_dlpack(tensor.data), device="cpu")


def host_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Return a contiguous CPU tensor with the same values, without a copy if possible.

    This blocks for a GPU tensor. Gradients and sums are copied by staging.py instead.
    """
    source = require_values(tensor).data
    if is_zero_copy(source):
        return source
    return torch.empty(source.shape, dtype=source.dtype, device="cpu").copy_(source)


def reals(dense: torch.Tensor) -> torch.Tensor:
    """Return a flat view of a dense CPU tensor; complex numbers become pairs of reals."""
    flat = torch.view_as_real(dense) if dense.is_complex() else dense
    return flat.as_strided((flat.numel(),), (1,))  # an extent of 1 may have any stride


def wire_bytes(dense: torch.Tensor) -> memoryview:
    """Return a writable byte view of a contiguous CPU tensor."""
    return reals(dense.data).view(torch.uint8).numpy().data


def view_bytes(dense: torch.Tensor) -> Any:
    """Return a memoryview that is valid while a tensor lives. ``numpy()`` would forbid resizing."""
    return _view_memory(dense.data_ptr(), dense.nbytes, _WRITABLE)


def source_bytes(tensor: torch.Tensor, spec: TensorSpec) -> memoryview:
    """Return the bytes to send: the tensor's own memory, or a copy.

    It is copied if it is strided, on another device, or must be cast.
    """
    dense = host_copy(tensor)
    if spec.wire != spec.dtype and not dense.is_complex():
        dense = dense.to(WIRE[spec.wire])
    return wire_bytes(dense)


class VersionGuard:
    """Detects in-place changes to a tensor while it is being sent, by its version counter (V4)."""

    __slots__ = ("_tensor", "_version")

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor
        self._version = -1 if tensor.is_inference() else get_version(tensor)

    def require_same(self, tensor: torch.Tensor | None, name: str) -> None:
        """Raise UsageError if ``tensor`` is not the recorded tensor, or was modified in place."""
        if tensor is self._tensor and (self._version < 0 or get_version(tensor) == self._version):
            return
        raise changed_error(name)


def changed_error(name: str) -> UsageError:
    """Return the error for a tensor that was modified or replaced while it was being summed."""
    return UsageError(
        f"tensor {name!r} was modified while it was being summed",
        tensor=name,
        hint="call synchronize() before you change, clip or replace it",
    )
