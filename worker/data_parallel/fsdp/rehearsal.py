"""Runs FSDP2's own code on stand-ins, with sums that come at once and late, and compares the bits.

Real gradients would prove too little. They are all zero in LoRA's first step and not finite after
an overflow, they rarely contain the values that a clamp would change, and a first pass has nothing
to add them to. A rehearsal is local to its rank, and touches nothing of the model.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from gradsum.errors import UsageError
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import Part, get_local_shard, list_parts, shard_like
from gradsum.worker.compat.fsdp_reduce import (
    NO_FUNCTION,
    ReduceCall,
    UnknownArgument,
    find_reduce_call,
)
from gradsum.worker.compat.stack import Conversion
from gradsum.worker.compat.tensors import (
    TorchDispatchMode,
    foreach_mul_,
    suspend_debugging,
    tree_leaves,
)
from gradsum.worker.data_parallel.fsdp.guarded_gradients import guard_gradient
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum, only_stores_views
from gradsum.worker.data_parallel.fsdp.obstacles import (
    OTHER_LAYOUT,
    OTHER_VALUES,
    THIS_FSDP,
    describe_missing,
)
from gradsum.worker.data_parallel.fsdp.trial import differ_in_bits
from gradsum.worker.tensors.accelerators import get_module, has_streams

log = logging.getLogger(__name__)

_ELEMENTS: Final = 256
"""Of each stand-in. A change of rounding shows only in some elements."""
_UNGUARDED: Final = f"a DTensor of torch {torch.__version__} can be read without gradsum noticing"


@untraced
def rehearse_sum(buffer: Tensor, parts: list[Part], conversion: Conversion) -> str:
    """Return why a late sum cannot replace the running collective of FSDP2, or "" if it can."""
    try:
        with suspend_debugging(buffer.device):
            if not _guard_sees_reads(parts[0].parameter):
                return _UNGUARDED
            if (call := find_reduce_call()) is not None:
                return _compare_runs(call, buffer, conversion)
    except UnknownArgument as error:
        return f"{THIS_FSDP} has an argument that gradsum does not know, {error}"
    except Exception as error:  # code that has changed may fail in any way
        log.debug("the rehearsal of a late sum has failed", exc_info=True)
        return f"gradsum's test of {THIS_FSDP} has failed with {type(error).__name__}"
    # Views of the buffer hold its sum whichever code has made them, and the trial checks for those.
    if only_stores_views(buffer, parts, conversion.divisor):
        return ""
    return describe_missing(NO_FUNCTION)


def _guard_sees_reads(parameter: Tensor) -> bool:
    """Return whether each kind of read finds the values that a guard writes when it is called."""
    if not hasattr(parameter, "device_mesh"):
        return True

    def double(gradient: Tensor) -> Tensor:
        foreach_mul_([gradient], 2)
        return gradient

    def copy_shard(gradient: Tensor) -> Any:
        return kind.to_local(gradient).clone()

    kind: Any = type(parameter)
    differences = []
    for read, wanted in (copy_shard, 1), (torch.neg, -1), (double, 2):
        shard = get_local_shard(parameter).new_zeros(1)
        gradient = shard_like(shard, parameter)
        guard_gradient(gradient, partial(shard.fill_, 1))
        differences.append(get_local_shard(read(gradient)) != wanted)
    return not torch.cat(differences).any()


def _compare_runs(call: ReduceCall, buffer: Tensor, conversion: Conversion) -> str:
    blocking = _Run(call, buffer, conversion)
    late = _Run(call, buffer, conversion)
    try:
        differences = []
        # The second pass adds to the gradients of the first. With complex ones, that always blocks.
        for turn in range(1 if buffer.is_complex() else 2):
            sums = _make_sums(blocking.count, turn, buffer.dtype).to(buffer.device)
            if objection := blocking.reduce_at_once(sums) or late.reduce_late(sums):
                return objection
            differences.append(differ_in_bits(blocking.read_gradients(), late.read_gradients()))
        return OTHER_VALUES if torch.stack(differences).any() else ""
    finally:
        # FSDP2 has used the tensors of both runs on two streams. Its own caller keeps them until
        # those are done, or else the allocator would hand out memory that is still being read.
        if (stream := _get_stream(buffer)) is not None:
            stream.synchronize()
        blocking.release_tensors()
        late.release_tensors()


def _make_sums(count: int, turn: int, dtype: torch.dtype) -> Tensor:
    """Return numbers of many magnitudes that use all their bits, and all special values."""
    index = torch.arange(count, dtype=torch.float64, device="cpu")
    sums = (index + turn * count).sin() * 10 ** (index % 7 - 4)
    limits = torch.finfo(dtype)
    special = [0.0, limits.tiny / 4, limits.max, math.inf]
    special += [-value for value in special] + [math.nan]
    period = 31 + turn  # so that special values meet each other, and ordinary ones
    for offset, value in enumerate(special):
        sums[offset::period] = value
    return sums.to(dtype)


class _Run:
    """Stand-ins for a module's parameters, and the gradients that FSDP2 gives them."""

    def __init__(self, call: ReduceCall, buffer: Tensor, conversion: Conversion) -> None:
        self._call = call
        self._like = buffer.new_empty(0)  # the buffer itself would count as an alias
        self._records = call.make_stand_ins(_ELEMENTS)
        self._conversion = conversion._replace(records=self._records)
        self._kept: list[object] = []
        self.count = sum(record.padded_sharded_param_size.numel() for record in self._records)

    def reduce_at_once(self, sums: Tensor) -> str:
        """Give FSDP2 the sums. Return an objection if it does more with them than to store them."""
        watch = _Watch(self._like)

        def deliver(buffer: Tensor) -> None:
            buffer.data.copy_(sums)
            watch.is_active = True

        with watch:
            self._kept.append(self._call.repeat(self._records, self._like, deliver))
        return watch.objection

    def reduce_late(self, sums: Tensor) -> str:
        """Write the sums only after FSDP2 has returned. Return an objection if that fails."""
        started: list[LateSum] = []
        hooks = []

        def deliver(buffer: Tensor) -> None:
            parts = list_parts(None, buffer, self._conversion)
            late = LateSum(buffer, parts, self._conversion.divisor, "")
            memory = buffer.data.fill_(1)  # an unfinished sum
            if self._conversion.is_scatter:
                scatter = _Scatter(sums.clone())
                late.defer(buffer, scatter.finish, scatter.redirect)
            else:
                late.defer(buffer, partial(memory.copy_, sums), None)
            started.append(late)
            self._kept.append(memory)
            for part in parts:
                hook = partial(_adopt_gradient, late)
                hooks.append(part.parameter.register_post_accumulate_grad_hook(hook))

        try:
            self._kept.append(self._call.repeat(self._records, self._like, deliver))
            (late,) = started
            late.wait()
        except UsageError:
            return OTHER_LAYOUT
        finally:
            for hook in hooks:
                hook.remove()
        return ""

    def release_tensors(self) -> None:
        """Drop the tensors of all calls, which refer back to this run."""
        self._kept.clear()

    def read_gradients(self) -> Tensor:
        """Return a flat copy of all gradients, in a dtype that holds each of them."""
        return torch.cat([get_local_shard(it.sharded_param.grad) for it in self._records])


def _adopt_gradient(late: LateSum, parameter: Tensor) -> None:
    late.adopt_gradient(parameter)  # a hook must return None


class _Scatter:
    """Passes sums on in two pieces, as the windows of a reduce-scatter do."""

    def __init__(self, sums: Tensor) -> None:
        self._sums = sums

    def redirect(self, receive: Callable[[int, Tensor], None]) -> int:
        self._receive = receive
        return 0

    def finish(self) -> None:
        middle = len(self._sums) // 3
        self._receive(0, self._sums[:middle])
        self._receive(middle, self._sums[middle:])


class _Watch(TorchDispatchMode):
    """Notices operators after the collective whose effect the gradients would not show."""

    def __init__(self, like: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.is_active = False
        self.objection = ""
        self._like = like
        self._stream = _get_stream(like)

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        inputs = [it for it in tree_leaves(args) if type(it) is Tensor and it.numel() > 1]
        outputs = [it for it in tree_leaves(result) if isinstance(it, Tensor | int | float)]
        if not self.is_active or func.is_view or not inputs or not outputs:
            return result
        if any(not isinstance(it, Tensor) or it.numel() == 1 for it in outputs):
            self.objection = f"{THIS_FSDP} reads each sum at once, with {func}"
        elif _get_stream(self._like) != self._stream:
            self.objection = f"{THIS_FSDP} uses each sum on another stream"
        return result


def _get_stream(tensor: Tensor) -> Any:
    if not has_streams(tensor.device):
        return None
    return get_module(tensor.device.type).current_stream(tensor.device)
