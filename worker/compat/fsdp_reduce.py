"""Reads FSDP2's running call of ``foreach_reduce``, and repeats it without communication."""

from __future__ import annotations

import copy
from collections.abc import Callable
from types import FrameType, FunctionType, SimpleNamespace
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gradsum.worker.compat.fsdp import get_local_shard, shard_like
from gradsum.worker.compat.stack import FSDP_COLLECTIVES, Conversion, find_frame

_FUNCTION: Final = "foreach_reduce"
NO_FUNCTION: Final = f"the function {_FUNCTION}()"
_VARIABLES: Final = (
    "fsdp_params",
    "postdivide_factor",
    "reduce_dtype",
    "all_reduce_group",
    "all_reduce_hook",
    "reduce_scatter_comm",
)


def find_fsdp_conversion() -> Conversion:
    """Return what FSDP2 will do to the running collective's result."""
    if (frame := find_frame(_FUNCTION)) is None:
        return Conversion(missing=NO_FUNCTION)
    values = frame.f_locals
    for name in _VARIABLES:
        if name not in values:
            return Conversion(missing=f"the variable {name} of {_FUNCTION}()")
    records = tuple(values["fsdp_params"])
    if not all(hasattr(record, "sharded_grad_dtype") for record in records):
        return Conversion(missing="the attribute sharded_grad_dtype of its parameters")
    dtypes = [record.sharded_grad_dtype for record in records]
    is_stock = type(values["reduce_scatter_comm"]).__module__.endswith(FSDP_COLLECTIVES)
    return Conversion(
        values["postdivide_factor"] or 1,
        records,
        tuple(None if dtype == values["reduce_dtype"] else dtype for dtype in dtypes),
        has_hook=values["all_reduce_hook"] is not None,
        has_all_reduce=values["all_reduce_group"] is not None,
        is_custom=not is_stock,
    )


class UnknownArgument(Exception):
    """Names an argument through which a repeated call could reach the script or other ranks."""


class ReduceCall(NamedTuple):
    """A call of ``foreach_reduce``."""

    function: Callable[..., Any]
    arguments: dict[str, Any]

    def make_stand_ins(self, size: int) -> tuple[Any, ...]:
        """Return copies of FSDP2's records, with new flat shards of about ``size`` elements."""
        records = self.arguments["fsdp_params"]
        return tuple(_shrink_record(it, size + 8 * (n % 3)) for n, it in enumerate(records))

    def repeat(
        self, records: tuple[Any, ...], like: Tensor, deliver: Callable[[Tensor], None]
    ) -> object:
        """Call the function for stand-ins, and return what must outlive its kernels.

        Args:
            like: A tensor with the dtype and the device of the buffer.
            deliver: Takes the place of the last collective or hook, and gets its buffer.

        Raises:
            UnknownArgument: Before the call, if it might have effects on more than the stand-ins.
        """
        given = self.arguments
        has_hook = given["all_reduce_hook"] is not None
        has_all_reduce = given["all_reduce_group"] is not None
        scatter = _Collective(Tensor.zero_ if has_hook or has_all_reduce else deliver)
        all_reduce = _Collective(Tensor.zero_ if has_hook else deliver)
        scatter_group = given["reduce_scatter_group"]
        ranks = 1 if scatter_group is None else scatter_group.size()
        sizes = [ranks * record.padded_sharded_param_size.numel() for record in records]
        gradients = [like.new_zeros(size) for size in sizes]
        scope = self.function.__globals__
        replaced = {
            "fsdp_params": list(records),
            "unsharded_grads": list(gradients),
            "reduce_scatter_group": _imitate_group(scatter_group),
            "all_reduce_group": _imitate_group(given["all_reduce_group"]),
            "reduce_scatter_comm": scatter,
            "all_reduce_comm": all_reduce,
            "all_reduce_hook": deliver if has_hook else None,
            "partial_reduce_output": None,
            "prepare_reduce_scatter_inputs": scope.get("_default_reduce_scatter_input_fn"),
        }
        for name, value in given.items():
            is_shared = callable(value) or isinstance(value, Tensor | list | dist.ProcessGroup)
            if is_shared and name not in replaced:
                raise UnknownArgument(f"{name} of {_FUNCTION}()")
        scope = scope | {"dist": _Distributed(scatter, all_reduce)}
        function = FunctionType(self.function.__code__, scope)
        with torch.no_grad():
            result = function(**{name: replaced.get(name, it) for name, it in given.items()})
        return result, gradients, scatter, all_reduce


def find_reduce_call() -> ReduceCall | None:
    """Return the running call of ``foreach_reduce``, if any."""
    frame: FrameType | None = find_frame(_FUNCTION)
    if frame is None:
        return None
    code = frame.f_code
    values = frame.f_locals
    names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return ReduceCall(FunctionType(code, frame.f_globals), {it: values[it] for it in names})


def _shrink_record(record: Any, size: int) -> Any:
    """Copy the record of a parameter, and give it another one. A padded shard stays padded."""
    real = record.sharded_param
    is_padded = record.sharded_size != record.padded_sharded_param_size
    local = get_local_shard(real).new_zeros(size - 3 * is_padded)
    parameter = shard_like(local, real).requires_grad_()
    if hasattr(real, "grad_dtype"):
        parameter.grad_dtype = real.grad_dtype
    stand_in = copy.copy(record)
    vars(stand_in).update(
        sharded_param=parameter,
        sharded_size=local.shape,
        contiguous_sharded_stride=(1,),
        padded_sharded_param_size=torch.Size([size]),
        needs_nonzero_dim_padding=False,
    )
    stand_in.fsdp_placement = type(record.fsdp_placement)(0)
    return stand_in


def _imitate_group(group: Any) -> Any:
    """Return an object with the rank and size of a process group, which cannot communicate."""
    return None if group is None else SimpleNamespace(rank=group.rank, size=group.size)


class _Collective:
    """Passes the output of a collective to a function. It keeps those tensors alive."""

    def __init__(self, write: Callable[[Tensor], object]) -> None:
        self._write = write
        self._tensors: list[Tensor] = []

    def allocate(self, size: tuple[int, ...], *, device: torch.device, **options: Any) -> Tensor:
        self._tensors.append(torch.empty(*size, device=device, **options))
        return self._tensors[-1]

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        named = [kwargs[it] for it in ("output_tensor", "output", "tensor") if it in kwargs]
        output = (*args, *named)[0]
        self._tensors.append(output)
        self._write(output)


class _Distributed:
    """Takes the place of torch.distributed. Only its types and queries are the real ones."""

    def __init__(self, scatter: _Collective, all_reduce: _Collective) -> None:
        self.reduce_scatter_tensor = scatter
        self.reduce_scatter_single = scatter
        self.all_reduce = all_reduce

    def __getattr__(self, name: str) -> Any:
        if name[0].isupper() or name.startswith(("get_", "is_")):
            return getattr(dist, name)
        raise AttributeError(f"a repeated call cannot use torch.distributed.{name}")
