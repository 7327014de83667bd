"""Reads the arguments of a process group's all-gathers and reduce-scatters, in all their forms."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.distributed import ReduceOp

from gradsum.worker.compat.c10d import FLAT_COLLECTIVES, read_reduction, unwrap_result
from gradsum.worker.tensors.wire_bytes import dtype_name

GATHERS: Final = frozenset(
    f"""{FLAT_COLLECTIVES[0]} all_gather_single all_gather_single_coalesced allgather
    allgather_coalesced allgather_into_tensor_coalesced""".split()
)
SCATTERS: Final = frozenset(
    f"""{FLAT_COLLECTIVES[1]} reduce_scatter reduce_scatter_single reduce_scatter_single_coalesced
    reduce_scatter_tensor_coalesced""".split()
)
"""The names of the methods in all supported versions of torch."""

MIN_GATHER_BYTES: Final = 64 << 10
"""Gathers with a smaller output are metrics or sizes, for which latency matters more than bytes."""

_SUMS: Final = ("SUM", "AVG", "PREMUL_SUM")
_INTEGERS: Final = (torch.int8, torch.uint8, torch.int32, torch.int64)  # as in Gloo and NCCL


class Pair(NamedTuple):
    """This rank's shard, and the shards of all ranks: in one tensor, or in one for each rank."""

    shard: Tensor
    full: list[Tensor]


class Call(NamedTuple):
    """An all-gather or reduce-scatter. A coalesced call has several ``pairs``.

    Attributes:
        op: The name of the reduction, or "" for a gather.
        factor: The factor of PREMUL_SUM, which may differ between ranks.
    """

    pairs: list[Pair]
    op: str = ""
    factor: float | Tensor = 1.0
    timeout: timedelta | None = None
    is_async: bool = True

    @property
    def name(self) -> str:
        return "reduce_scatter" if self.op else "all_gather"

    @property
    def device(self) -> torch.device:
        return self.pairs[0].shard.device

    @property
    def inputs(self) -> list[Tensor]:
        if self.op:
            return [tensor for pair in self.pairs for tensor in pair.full]
        return [pair.shard for pair in self.pairs]

    @property
    def outputs(self) -> list[Tensor]:
        if self.op:
            return [pair.shard for pair in self.pairs]
        return [tensor for pair in self.pairs for tensor in pair.full]

    @property
    def nbytes(self) -> int:
        """The size of the shards of all ranks."""
        return sum(it.numel() * it.itemsize for pair in self.pairs for it in pair.full)

    @property
    def shard_bytes(self) -> int:
        """The size of the largest shard."""
        return max(pair.shard.nbytes for pair in self.pairs)

    def describe_pair(self, index: int) -> str:
        """Return what must be equal on all ranks about one pair, in words."""
        shard = self.pairs[index].shard
        text = f"{self.name} of {shard.numel()} x {dtype_name(shard.dtype)} per rank"
        if self.op:
            text += f" with {self.op}"
        return text if len(self.pairs) == 1 else f"{text}, {index + 1} of {len(self.pairs)}"

    def detach(self) -> Call:
        """Return the call on plain aliases, which autograd does not see being written."""
        pairs = [Pair(_alias(shard), list(map(_alias, full))) for shard, full in self.pairs]
        return self._replace(pairs=pairs)

    def find_obstacle(self) -> str:
        """Return why the exchange cannot carry this call, or "". All ranks find the same."""
        if self.op and self.op not in _SUMS:
            return f"{self.op} is not a sum"
        for shard, full in self.pairs:
            for kind in dict.fromkeys(type(tensor) for tensor in (shard, *full)):
                if kind.__torch_dispatch__ is not Tensor.__torch_dispatch__:
                    return f"its tensors are of the class {kind.__name__}"
            if len({tensor.numel() for tensor in full}) > 1:
                return "its shards differ in size"
            if self.op and not _can_reduce(shard.dtype, self.op):
                return f"gradsum has no {self.op} of {dtype_name(shard.dtype)}"
        return ""


def _alias(tensor: Tensor) -> Tensor:
    return tensor.data.as_subclass(Tensor)


def _can_reduce(dtype: torch.dtype, op: str) -> bool:
    if dtype.is_floating_point or dtype.is_complex:
        return dtype.itemsize > 1
    return dtype in _INTEGERS and op != "PREMUL_SUM"


def read_call(
    method: str, args: Sequence[Any], kwargs: dict[str, Any], rank: int, size: int
) -> Call | None:
    """Return the call of a group's ``method``, or None if Gloo or NCCL is to refuse it."""
    prefixes = "output", "input", "op", "timeout"  # of the keywords in all overloads
    named = [value for it in prefixes for key, value in kwargs.items() if key.startswith(it)]
    try:
        outputs, inputs, *options = *args, *named
        shards, full = (inputs, outputs) if method in GATHERS else (outputs, inputs)
        if method == "allgather_coalesced":  # it has a list for each rank
            full = list(zip(*full, strict=True))
        call = Call(list(_list_pairs(shards, full, rank, size)))
    except TypeError, ValueError:
        return None
    if len({pair.shard.device for pair in call.pairs}) != 1:
        return None
    op, timeout = ReduceOp.SUM, None
    for option in options:
        if option is None or isinstance(option, timedelta):
            timeout = option
        else:
            op, timeout = getattr(option, "reduceOp", option), getattr(option, "timeout", None)
    is_async = all(getattr(option, "asyncOp", True) for option in options)
    reduction, factor = ("", 1.0) if method in GATHERS else read_reduction(op)
    return Call(call.pairs, reduction, factor, timeout, is_async)


def _list_pairs(shards: Any, fulls: Any, rank: int, size: int) -> Iterator[Pair]:
    """Yield the pairs of a call. Raise TypeError or ValueError if its tensors do not match."""
    if isinstance(shards, Tensor):
        shards, fulls = [shards], [fulls]
    for shard, given in zip(shards, fulls, strict=True):
        full = [given] if isinstance(given, Tensor) else list(given)
        for tensor in (shard, *full):
            if not isinstance(tensor, Tensor) or tensor.layout != torch.strided:
                raise TypeError
            if (tensor.dtype, tensor.device) != (shard.dtype, shard.device) or tensor.is_quantized:
                raise ValueError
        if isinstance(given, Tensor):
            fits = given.numel() == size * shard.numel()
        else:
            fits = len(full) == size and full[rank].numel() == shard.numel()
        if not fits:
            raise ValueError
        yield Pair(unwrap_result(shard), list(map(unwrap_result, full)))
