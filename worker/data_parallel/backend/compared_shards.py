"""Gives Gloo and NCCL the gathers and reduce-scatters of ``--compare-all``.

The exchange accepts more than they do, and the ranks of one call may differ in their strides, in
the overlap of their tensors, and in whether they pass a list. So the backend always gets the same
flat collectives on all ranks, and each rank copies the tensors that do not fit those. The calls of
FSDP and ZeRO fit, and so reach NCCL as they would under torchrun.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroup, ReduceOp, distributed_c10d

from gradsum.worker.compat.c10d import FLAT_COLLECTIVES
from gradsum.worker.data_parallel.backend.compared_sums import BACKEND_DTYPES
from gradsum.worker.data_parallel.backend.comparison import Route
from gradsum.worker.data_parallel.backend.comparison_core import Path
from gradsum.worker.data_parallel.backend.host_copies import needs_host_copies, run_on_host
from gradsum.worker.data_parallel.backend.open_calls import OpenCall, OpenCalls
from gradsum.worker.data_parallel.backend.sharded_calls import ShardedCalls
from gradsum.worker.data_parallel.backend.work import ChainedWork, HandledWork
from gradsum.worker.data_parallel.sharded.calls import Call, Pair
from gradsum.worker.data_parallel.sharded.levels import make_dense
from gradsum.worker.tensors.wire_bytes import reals


def _find_method(new: str, old: str) -> str:
    return new if hasattr(ProcessGroup, new) else old


_GATHER: Final = _find_method("all_gather_single", FLAT_COLLECTIVES[0])
_SCATTER: Final = _find_method("reduce_scatter_single", FLAT_COLLECTIVES[1])
_COALESCED: Final = {
    _GATHER: _find_method("all_gather_single_coalesced", "allgather_into_tensor_coalesced"),
    _SCATTER: _find_method("reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced"),
}


class ShardRoutes:
    """Chooses the path of each call that the exchange of one process group could carry.

    As on the exchange, the calls that NCCL would run have one order, and all others have another.
    """

    def __init__(self, route: Route, shards: ShardedCalls, calls: OpenCalls, rank: int) -> None:
        self._shards = shards
        self._calls = calls
        self._rank = rank
        self._has_nccl = route.has_nccl
        self._routes = {
            kind: route.create_branch(f"{kind} shards", partial(shards.release_calls, kind))
            for kind in ("cpu", "cuda")
        }
        self._carrying: set[str] = set()  # the kinds whose last call was carried
        self._unfinished: dict[OpenCall, Any] = {}  # the Works of Gloo, by their outputs

    def is_diverted(self, call: Call) -> bool:
        """Return whether a call leaves the exchange. The first one waits for the earlier calls."""
        kind = self._find_kind(call)
        if self._routes[kind].choose_path(call.inputs if call.op else call.outputs) is Path.SERVICE:
            if kind == "cpu":
                self._wait_for_writers(call)
            self._carrying.add(kind)
            return False
        if kind in self._carrying:
            self._shards.finish_calls(kind)
            self._carrying.discard(kind)
        return True

    def start_call(self, call: Call, forward: Callable[..., Any]) -> tuple[Any, bool]:
        """Start a diverted call. Return its Work, and whether NCCL runs all of it.

        ``forward`` calls a method, by its name, of a plain group.
        """
        uses_gloo = self._find_kind(call) == "cpu"
        if uses_gloo:
            self._wait_for_writers(call)
        diverted = _DivertedCall(call, self._rank, len(self._calls.ranks), uses_gloo=uses_gloo)
        work = diverted.start(forward, self._calls)
        if diverted.is_nccl:
            return work, True
        if uses_gloo:
            outputs = _locate_tensors(call.outputs)
            self._unfinished[outputs] = work
            work.get_future().add_done_callback(lambda _: self._unfinished.pop(outputs))
        return work, False

    def _find_kind(self, call: Call) -> str:
        return "cuda" if self._has_nccl and call.device.type == "cuda" else "cpu"

    def _wait_for_writers(self, call: Call) -> None:
        """Wait for the calls that write this one's memory. Unlike the exchange, Gloo would not."""
        if unfinished := self._unfinished.copy():
            tensors = _locate_tensors([*call.inputs, *call.outputs])
            for outputs in tensors.select_overlapping(list(unfinished)):
                unfinished[outputs].wait()


def _locate_tensors(tensors: list[Tensor]) -> OpenCall:
    """Return a record with the addresses of the tensors."""
    record = OpenCall("", frozenset(), None)
    record.set_tensors(tensors)
    record.release_tensors()
    return record


class _DivertedCall:
    """Runs one call of a group of ``size`` ranks on Gloo or NCCL.

    Attributes:
        is_nccl: Whether NCCL runs all of it, so that no copy follows.
    """

    def __init__(self, call: Call, rank: int, size: int, *, uses_gloo: bool) -> None:
        self._call = call.detach()
        self._rank = rank
        self._size = size
        self._uses_gloo = uses_gloo
        self._writes: list[Callable[[], object]] = []  # of the outputs, after the collectives
        prepare = self._prepare_gather
        if call.op:
            prepare = self._prepare_sum if uses_gloo else self._prepare_scatter
        with torch.inference_mode(False):  # Gloo's threads cannot write tensors of that mode
            self._arguments = [prepare(pair) for pair in self._call.pairs if pair.shard.numel()]
        self._is_uniform = len({pair.shard.dtype for pair in call.pairs}) == 1
        self.is_nccl = not uses_gloo and not self._writes and self._is_uniform

    def start(self, forward: Callable[..., Any], calls: OpenCalls) -> Any:
        """Start the call and return its Work, which is None if NCCL has used the current stream."""
        method = _SCATTER if self._call.op else _GATHER
        if self._uses_gloo and self._call.op:
            method = "allreduce"
        arguments = self._arguments
        if len(arguments) > 1 and self._is_uniform and not self._uses_gloo:
            method = _COALESCED[method]
            arguments = [tuple(list(map(reals, each)) for each in zip(*arguments, strict=True))]
        start = partial(forward, method)
        options = self._create_options()
        if needs_host_copies(self._call.inputs):
            works = [run_on_host(start, method, (*each, options), {}) for each in arguments]
        else:
            works = [start(*each, options) for each in arguments]
        *earlier, last = works
        if self.is_nccl:
            return last
        if calls.batch is not None and not self._uses_gloo:  # NCCL launches them at its end
            calls.set_last_nccl(None)
            calls.batch.carried += [calls.wait_for_nccl, partial(self._write_outputs, [])]
            return HandledWork()
        return ChainedWork(last, partial(self._write_outputs, earlier))

    def _create_options(self) -> Any:
        call = self._call
        options: Any
        if not call.op:
            options = distributed_c10d.AllgatherOptions()  # type: ignore[attr-defined]
        elif self._uses_gloo:
            options = dist.AllreduceOptions()
        else:
            options = dist.ReduceScatterOptions()
            if call.op == "AVG":
                options.reduceOp = ReduceOp(ReduceOp.AVG)
        if call.timeout is not None:
            options.timeout = call.timeout
        if hasattr(options, "asyncOp"):
            options.asyncOp = call.is_async or not self.is_nccl
        return options

    def _write_outputs(self, earlier: list[Any]) -> list[Tensor]:
        for work in earlier:  # they were started first, so this cannot block their threads
            work.wait()
        if not self._uses_gloo:  # a future's callback has another stream than the allocations
            for output, _ in self._arguments:
                output.record_stream(torch.cuda.current_stream(output.device))
        with torch.inference_mode():  # in this mode every tensor can be written
            for write in self._writes:
                write()
        return self._call.outputs

    def _prepare_gather(self, pair: Pair) -> tuple[Any, ...]:
        """Return the output and the input of a flat all-gather."""
        shard, full = pair
        output = full[0]
        if len(full) > 1 or not self._is_writable(output):
            output = shard.new_empty(self._size * shard.numel())
            for target, part in zip(full, output.chunk(len(full)), strict=True):
                self._writes.append(partial(target.copy_, part.view(target.shape)))
        source = make_dense(shard)
        if self._overlaps_badly(source, output):
            source = source.clone()
        if shard.dtype not in BACKEND_DTYPES:
            return reals(output).view(torch.uint8), reals(source).view(torch.uint8)
        if self._uses_gloo:  # it would split the output along its first dimension
            return reals(output), reals(source)
        return output, source

    def _prepare_scatter(self, pair: Pair) -> tuple[Any, ...]:
        """Return the output and the input of a flat reduce-scatter of NCCL."""
        shard, full = pair
        source = make_dense(full[0]) if len(full) == 1 else _join_tensors(full)
        if self._call.op == "PREMUL_SUM":  # some releases of torch lack it for bfloat16
            source = source * float(self._call.factor)
        output = shard
        if not self._is_writable(shard) or self._overlaps_badly(shard, source):
            output = shard.new_empty(shard.shape)
            self._writes.append(partial(shard.copy_, output))
        if shard.is_complex():
            return reals(output), reals(source)
        return output, source

    def _prepare_sum(self, pair: Pair) -> tuple[Any, ...]:
        """Return the list for an all-reduce of Gloo that stands for a reduce-scatter.

        Gloo's own is such an all-reduce too, but has no future, and not always a mean.
        """
        shard, full = pair
        total = _join_tensors(full)
        is_integer = not (shard.is_floating_point() or shard.is_complex())
        if self._call.op == "PREMUL_SUM":
            total.mul_(float(self._call.factor))
        elif self._call.op == "AVG" and is_integer:
            total = total.long()  # the sum may not fit, although the mean does
        own = total.chunk(self._size)[self._rank]
        if self._call.op == "AVG":
            rounding = "trunc" if is_integer else None
            self._writes.append(partial(reals(own).div_, self._size, rounding_mode=rounding))
        self._writes.append(partial(shard.copy_, own.view(shard.shape)))
        return ([reals(total)],)

    def _is_writable(self, output: Tensor) -> bool:
        """Return whether the backend can write directly to a tensor."""
        if output.is_conj() or output.is_neg() or (self._uses_gloo and output.is_inference()):
            return False
        return output.is_contiguous()

    def _overlaps_badly(self, shard: Tensor, full: Tensor) -> bool:
        """Return whether two dense tensors overlap, other than as those of a call in place."""
        distance = shard.data_ptr() - full.data_ptr()
        return -shard.nbytes < distance < full.nbytes and distance != self._rank * shard.nbytes


def _join_tensors(tensors: list[Tensor]) -> Tensor:
    """Return a flat copy of the tensors, also of a single one."""
    return torch.cat([make_dense(tensor).reshape(-1) for tensor in tensors])
