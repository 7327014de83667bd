"""Reads the arguments of a process group's collectives, in all their forms, and checks them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.distributed import ReduceOp

from gradsum.errors import UsageError
from gradsum.worker.compat.c10d import read_reduction, unwrap_result
from gradsum.worker.data_parallel.backend.sealed import operations
from gradsum.worker.data_parallel.sharded.calls import GATHERS, SCATTERS, read_call
from gradsum.worker.exchange.collectives import Collectives
from gradsum.worker.exchange.reductions import can_reduce
from gradsum.worker.tensors.nested import list_tensors
from gradsum.worker.tensors.wire_bytes import dtype_name

NO_ENCRYPT: Final = "allow plain text with --no-encrypt or GRADSUM_ENCRYPT=0 on all machines"

_KEYWORDS: Final = """tensor tensors output output_tensor output_tensors output_lists outputs
    input input_tensor input_tensors input_list inputs output_split_sizes input_split_sizes
    root dstRank srcRank tag op opts timeout""".split()
"""The names of the arguments of all overloads, in their order."""

_ROOTED: Final = ("BROADCAST", "GATHER", "REDUCE", "SCATTER")


class Member(NamedTuple):
    """This process in its group."""

    rank: int
    size: int


class Options(NamedTuple):
    """The arguments of a call that are not tensors."""

    root: int = 0
    root_tensor: int = 0
    reduction: Any = ReduceOp.SUM
    timeout: timedelta | None = None
    is_async: bool = True


class Request(NamedTuple):
    """A collective whose arguments have been checked.

    Attributes:
        operation: Its kind, which is the same for all variants of a collective.
        what: Its description, which must be equal on all ranks.
        run: Runs it on aliases of the tensors, which autograd does not see being written.
        outputs: Empty if it writes to its inputs, as in torch's hooks.
    """

    operation: str
    what: str
    run: Callable[[Collectives], None]
    inputs: list[Tensor]
    outputs: list[Tensor]
    options: Options

    @property
    def root(self) -> int:
        """The root rank, or -1 if the call has none."""
        return self.options.root if self.operation in _ROOTED else -1

    @property
    def results(self) -> list[Tensor]:
        """The value of its future."""
        return self.outputs or self.inputs

    @property
    def device(self) -> torch.device:
        return (self.inputs or self.outputs)[0].device


def list_arguments(args: Sequence[Any], kwargs: dict[str, Any]) -> list[Any]:
    """Return the arguments of a group's method as if all were positional."""
    if not kwargs:
        return list(args)
    if unknown := kwargs.keys() - _KEYWORDS:
        raise TypeError(f"a process group's method got the unknown arguments {sorted(unknown)}")
    return [*args, *(kwargs[name] for name in sorted(kwargs, key=_KEYWORDS.index))]


def refuse_arguments(name: str, reason: str) -> NoReturn:
    """Raise for a call that Gloo and NCCL would refuse too."""
    raise UsageError(f"{name}() got {reason}", hint=f"see torch.distributed.{name}")


def alias(tensor: Tensor) -> Tensor:
    """Return a plain tensor with the memory that a dense ``tensor`` has now."""
    if type(tensor) is not Tensor:
        tensor = unwrap_result(tensor).as_subclass(Tensor)
    if tensor.layout != torch.strided or tensor.is_quantized or tensor.is_nested:
        raise UsageError(
            "between machines, only all_reduce() accepts a sparse tensor, and no call accepts a "
            f"quantized or nested one; this one has {tensor.layout} and {tensor.dtype}",
            hint=f"send a dense tensor, or {NO_ENCRYPT}",
        )
    return tensor.data


def _read_options(values: Sequence[Any]) -> Options:
    options = Options()
    for value in values:
        if value is None or isinstance(value, timedelta):
            options = options._replace(timeout=value)
        elif isinstance(value, int):
            options = options._replace(root=value)
        elif hasattr(value, "timeout"):
            options = Options(
                getattr(value, "rootRank", 0),
                getattr(value, "rootTensor", 0),
                getattr(value, "reduceOp", ReduceOp.SUM),
                value.timeout,
                getattr(value, "asyncOp", True),
            )
        else:
            options = options._replace(reduction=value)
    return options


def _read_rooted(name: str, values: Sequence[Any], member: Member) -> Options:
    options = _read_options(values)
    if not 0 <= options.root < member.size:
        refuse_arguments(name, f"the root rank {options.root} in a group of {member.size}")
    return options


def _check_reduction(name: str, op: str, tensors: Sequence[Tensor]) -> None:
    for tensor in tensors:
        if not can_reduce(op, tensor.dtype):
            raise UsageError(
                f"{name}() between machines has no {op} of {dtype_name(tensor.dtype)}",
                hint=f"convert the tensor to another dtype, or {NO_ENCRYPT}",
            )


def _require_alike(name: str, tensors: Sequence[Tensor], *, in_size: bool) -> None:
    if not tensors:
        refuse_arguments(name, "no tensor")
    first = tensors[0]
    for tensor in tensors[1:]:
        if tensor.dtype != first.dtype or tensor.device != first.device:
            refuse_arguments(name, "tensors of different dtypes or devices")
        if in_size and tensor.numel() != first.numel():
            refuse_arguments(name, "tensors of different sizes")


def _describe_reduction(name: str, op: str, tensors: Sequence[Tensor]) -> str:
    dtype = dtype_name(tensors[0].dtype)
    if tensors[0].is_sparse:
        return f"{name} of sparse {dtype} of shape {list(tensors[0].shape)} with {op}"
    return f"{name} of {sum(tensor.numel() for tensor in tensors)} x {dtype} with {op}"


def _read_broadcast(values: Sequence[Any], member: Member) -> Request:
    tensors = list_tensors(values[0])
    options = _read_rooted("broadcast", values[1:], member)
    _require_alike("broadcast", tensors, in_size=True)
    if not 0 <= options.root_tensor < len(tensors):
        refuse_arguments("broadcast", f"the root tensor {options.root_tensor} of {len(tensors)}")
    aliases = list(map(alias, tensors))
    aliases.insert(0, aliases.pop(options.root_tensor))
    run = partial(operations.broadcast, aliases, options.root)
    what = f"broadcast from group rank {options.root}"
    return Request("BROADCAST", what, run, tensors, [], options)


def _read_all_reduce(values: Sequence[Any], member: Member, *, is_coalesced: bool) -> Request:
    tensors = list_tensors(values[0])
    options = _read_options(values[1:])
    op, factor = read_reduction(options.reduction)
    _require_alike("all_reduce", tensors[:1] if is_coalesced else tensors, in_size=True)
    _check_reduction("all_reduce", op, tensors)
    if tensors[0].is_sparse:
        if op != "SUM" or is_coalesced:
            refuse_arguments("all_reduce", f"{op} of sparse tensors, which only have a single SUM")
        run = partial(operations.sum_sparse, tensors)
    elif is_coalesced:
        run = partial(operations.all_reduce_each, list(map(alias, tensors)), op, factor)
    else:
        run = partial(operations.all_reduce, list(map(alias, tensors)), op, factor)
    what = _describe_reduction("all_reduce", op, tensors if is_coalesced else tensors[:1])
    return Request("ALLREDUCE", what, run, tensors, [], options)


def _read_reduce(values: Sequence[Any], member: Member) -> Request:
    tensors = list_tensors(values[0])
    options = _read_rooted("reduce", values[1:], member)
    op, factor = read_reduction(options.reduction)
    if len(tensors) != 1:
        refuse_arguments("reduce", f"{len(tensors)} tensors instead of one")
    _check_reduction("reduce", op, tensors)
    run = partial(operations.reduce, alias(tensors[0]), options.root, op, factor)
    what = f"{_describe_reduction('reduce', op, tensors)} to group rank {options.root}"
    return Request("REDUCE", what, run, tensors, [], options)


def _read_one_and_all(name: str, one: Any, every: Any, is_root: bool, size: int) -> Any:
    """Return the tensor of a gather or scatter, and the root's tensors for all ranks."""
    own, full = list_tensors(one), list_tensors(every) if is_root else []
    if len(own) != 1:
        refuse_arguments(name, f"{len(own)} tensors of this rank instead of one")
    _require_alike(name, [*own, *full], in_size=False)
    expected = own[0].numel()
    if is_root and isinstance(every, Tensor):
        if every.numel() != size * expected:
            refuse_arguments(name, f"{every.numel()} elements for {size} ranks with {expected}")
    elif is_root and (len(full) != size or any(it.numel() != expected for it in full)):
        refuse_arguments(name, f"a list that does not have {size} tensors of {expected} elements")
    return own, full


def _read_gather(values: Sequence[Any], member: Member) -> Request:
    options = _read_rooted("gather", values[2:], member)
    is_root = options.root == member.rank
    own, full = _read_one_and_all("gather", values[1], values[0], is_root, member.size)
    run = partial(operations.gather, alias(own[0]), list(map(alias, full)), options.root)
    return Request("GATHER", f"gather to group rank {options.root}", run, own, full, options)


def _read_scatter(values: Sequence[Any], member: Member) -> Request:
    options = _read_rooted("scatter", values[2:], member)
    is_root = options.root == member.rank
    own, full = _read_one_and_all("scatter", values[0], values[1], is_root, member.size)
    run = partial(operations.scatter, alias(own[0]), list(map(alias, full)), options.root)
    return Request("SCATTER", f"scatter from group rank {options.root}", run, full, own, options)


def _read_all_to_all(values: Sequence[Any], member: Member) -> Request:
    outputs, inputs = list(values[0]), list(values[1])
    if not len(outputs) == len(inputs) == member.size:
        refuse_arguments("all_to_all", f"lists that do not have {member.size} tensors")
    if outputs[member.rank].nbytes != inputs[member.rank].nbytes:
        refuse_arguments("all_to_all", "an input and an output of different sizes for this rank")
    run = partial(operations.all_to_all, list(map(alias, outputs)), list(map(alias, inputs)))
    return Request("ALLTOALL", "all_to_all", run, inputs, outputs, _read_options(values[2:]))


def _count_elements(tensor: Tensor, rows: Sequence[int], size: int) -> list[int]:
    """Return the elements of each rank's part, given its rows. Without any, parts are equal."""
    length = tensor.shape[0] if tensor.dim() else 1
    if not rows and length % size:
        refuse_arguments("all_to_all_single", f"{length} rows, which {size} ranks cannot share")
    rows = rows or [length // size] * size
    if len(rows) != size or sum(rows) != length or min(rows) < 0:
        refuse_arguments("all_to_all_single", f"the split sizes {rows} for {length} rows")
    width = tensor.numel() // max(length, 1)
    return [count * width for count in rows]


def _read_all_to_all_single(values: Sequence[Any], member: Member) -> Request:
    output, source, output_rows, input_rows, *rest = values
    _require_alike("all_to_all_single", [output, source], in_size=False)
    receives = _count_elements(output, list(output_rows), member.size)
    sends = _count_elements(source, list(input_rows), member.size)
    if receives[member.rank] != sends[member.rank]:
        refuse_arguments("all_to_all_single", "different split sizes for this rank's own part")
    run = partial(operations.all_to_all_single, alias(output), alias(source), receives, sends)
    return Request("ALLTOALL", "all_to_all", run, [source], [output], _read_options(rest))


def _read_shards(method: str, values: Sequence[Any], member: Member) -> Request:
    call = read_call(method, values, {}, *member)
    if call is None:
        name = "all_gather" if method in GATHERS else "reduce_scatter"
        refuse_arguments(name, "tensors whose layouts, sizes, dtypes or devices do not match")
    options = Options(timeout=call.timeout, is_async=call.is_async)
    pairs = [(alias(shard), list(map(alias, full))) for shard, full in call.pairs]
    inputs = call.inputs
    if not call.op:
        run = partial(operations.all_gather, pairs)
        return Request("ALLGATHER", "all_gather", run, inputs, call.outputs, options)
    _check_reduction("reduce_scatter", call.op, call.outputs)
    if call.is_async and call.device.type == "cpu":  # as with Gloo, the input is free at once
        pairs = [(shard, [tensor.clone() for tensor in full]) for shard, full in pairs]
    run = partial(operations.reduce_scatter, pairs, call.op, call.factor)
    what = _describe_reduction("reduce_scatter", call.op, inputs)
    return Request("REDUCE_SCATTER", what, run, inputs, call.outputs, options)


READERS: Final[dict[str, Callable[[Sequence[Any], Member], Request]]] = {
    "allreduce": partial(_read_all_reduce, is_coalesced=False),
    "allreduce_coalesced": partial(_read_all_reduce, is_coalesced=True),
    "alltoall": _read_all_to_all,
    "broadcast": _read_broadcast,
    "reduce": _read_reduce,
    "scatter": _read_scatter,
    **dict.fromkeys(("alltoall_base", "all_to_all_single"), _read_all_to_all_single),
    **dict.fromkeys(("gather", "gather_into_tensor", "gather_single"), _read_gather),
    **{method: partial(_read_shards, method) for method in GATHERS | SCATTERS},
}
"""Reads a collective, by the name of its method in any supported version of torch."""
