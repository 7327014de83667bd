"""Gives each part of gradsum's calls its time, by wrapping the functions that do the work."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.harness.errors import Failed
from benchmarks.scale import vgg
from benchmarks.scale.costs import BLOCK_BYTES, STAGING_BYTES, WINDOWS
from benchmarks.scale.resources import Resources, precede_calls, wrap_calls
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.chunked_sums import ChunkedSums
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.autograd import call_after_backward
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup
from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.hierarchical.two_level_sums import TwoLevelSums, sums_of
from gradsum.worker.data_parallel.one_hop.sums import OneHopSums
from gradsum.worker.data_parallel.optimizer import gradients, machine_buckets
from gradsum.worker.data_parallel.sharded import pieces, windows
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.neighbors import Neighbors
from gradsum.worker.data_parallel.sharded.scatter_queue import Scatter
from gradsum.worker.exchange.transfers import PIECE_BYTES
from gradsum.worker.tensors import large_copies, staging
from gradsum.worker.tensors.lanes import Lanes


def charge_gradsum(resources: Resources) -> None:
    """Wrap gradsum's functions, for the life of this process. Call it before any group exists."""
    vars(windows)["SCRATCH_SHARE"] = STAGING_BYTES * WINDOWS // BLOCK_BYTES
    charge_bus(resources)
    _charge_shards(resources)
    _charge_service(resources, lambda device, host: device.data_ptr())
    _charge_one_hop(resources)
    _charge_gpu_sums(resources)
    _charge_other_paths(resources)


def charge_optimizer(resources: Resources) -> None:
    """Wrap the functions that ``DistributedOptimizer`` uses, for the life of this process."""
    _scale_portions(resources)
    charge_bus(resources)
    # Packed gradients return to other device memory, but each sum arrives in its push's buffer.
    _charge_service(resources, lambda device, host: host.untyped_storage().data_ptr())

    def run_call(charge: str, original: Callable[..., Any], machine: Any, flat: Tensor) -> Any:
        with torch.cuda.stream(resources.start_work(charge, flat.nbytes)):
            return original(machine, flat)

    wrap_calls(Collectives, "reduce", partial(run_call, "local scatter"))
    wrap_calls(Collectives, "gather", partial(run_call, "local gather"))


@contextmanager
def sum_on_gpus(scale: float) -> Iterator[None]:
    """Give new optimizers the path of ``local=group``, which a machine of one rank would not take.

    Their buckets are ``scale`` times smaller than at full size.
    """

    def connect_rank(client: Client, device: torch.device) -> TwoLevelSums:
        rows = tuple((rank,) for rank in range(client.session.size))
        token = f"scale model {client.turn('optimizers of the scale model')}"
        ranks = MachineRanks(
            rows,
            client.session.rank,
            token,
            has_group=torch.distributed.is_initialized(),
            nonblocking=client.session.settings.nonblocking,
        )
        return sums_of(client, ranks, device)

    with (
        patch.object(gradients, "sums_by_machine", connect_rank),
        patch.object(machine_buckets, "BUCKET_BYTES", machine_buckets.BUCKET_BYTES / scale),
    ):
        yield


def _scale_portions(resources: Resources) -> None:
    """Copy VGG-16's gradients in as many portions as at full size.

    Through the relay, each GPU copies a whole gradient. Otherwise a rank's copy stands for the
    shards of all GPUs, and its portion for one portion of each. Both kinds of row share a process.
    """
    scaled = int(large_copies.PORTION_BYTES / vgg.SCALE)

    def set_size(nbytes: int) -> None:
        uses_relay = resources.ledger is not None and "relay" in resources.ledger.costs
        vars(large_copies)["PORTION_BYTES"] = scaled if uses_relay else scaled * vgg.MACHINE.gpus

    precede_calls(staging, "is_large", set_size)


def charge_bus(resources: Resources) -> None:
    """Wrap the copies between the host and the GPU, for the life of this process."""

    def charge_copy(target: Tensor, source: Any, *_: Any) -> None:
        if isinstance(source, Tensor) and target.is_cuda != source.is_cuda:
            resources.delay_stream("upload" if target.is_cuda else "download", source.nbytes)

    def charge_sums(scatter: Scatter, sums: Tensor) -> None:
        if scatter.is_redirected:  # these are uploaded by Tensor.to
            resources.delay_stream("upload", sums.nbytes)

    precede_calls(Tensor, "copy_", charge_copy)
    precede_calls(Scatter, "upload_sums", charge_sums)


def _charge_shards(resources: Resources) -> None:
    """Charge the host's work for gathers and scatters, and their NCCL calls within the machine."""

    def charge_pieces(batch: Sequence[Any], *_: Any) -> None:
        # A step gathers each changed weight before it repeats any. The pass would not tell them
        # apart, since ZeRO-3 prefetches for the backward pass during the forward pass.
        nbytes = sum(piece[0].size for piece in batch)
        charge = "changed gather"
        if resources.ledger is None or resources.ledger.count_missing(charge) < nbytes / 2:
            charge = "repeated gather"
        resources.delay_thread(charge, nbytes)

    def charge_rows(channel: Channel, rows: Sequence[Any], *_: Any) -> None:
        resources.delay_thread("scatter", sum(row.size for row in rows))

    def charge_gather(neighbors: Neighbors, window: windows.Window, *_: Any) -> None:
        resources.run_work("local gather", _count_bytes(window))

    def charge_scatter(neighbors: Neighbors, window: windows.Window, *_: Any) -> None:
        resources.run_work("local scatter", _count_bytes(window))

    precede_calls(pieces, "encode_pieces", charge_pieces)
    precede_calls(pieces, "decode_pieces", charge_pieces)
    precede_calls(Channel, "reduce", charge_rows)
    precede_calls(Neighbors, "gather_window", charge_gather)
    precede_calls(Neighbors, "reduce_window", charge_scatter)


def _count_bytes(window: windows.Window) -> int:
    nbytes = len(window.column) * window.column[0].nbytes
    if nbytes > BLOCK_BYTES // WINDOWS:
        raise Failed(f"a window has {nbytes:,} bytes, but a block must have {WINDOWS} windows")
    return nbytes


def _charge_service(resources: Resources, find_address: Callable[[Tensor, Tensor], int]) -> None:
    """Charge workers, relays and servers for an all-reduce, between its download and its upload.

    At full size a tensor has hundreds of slices, so all three work beside each other and the link.
    The machines are equal, so this machine's servers stand for those of the others too.
    ``find_address`` gets both ends of a copy, and returns the same for a download and its uploads.
    If a tensor is copied in portions, an upload waits for the work on all bytes up to its end.
    """
    # By that address, and then by the start of each download in host memory.
    pending: dict[int, dict[int, list[torch.cuda.Event]]] = {}

    def copy(original: Callable[..., None], lanes: Lanes, target: Tensor, source: Tensor) -> None:
        if resources.ledger is None:
            original(lanes, target, source)
            return
        if target.is_cuda:
            end = source.data_ptr() + source.nbytes
            for start, events in list(pending[find_address(target, source)].items()):
                if start < end:
                    for event in events:
                        event.synchronize()
        whole = "whole upload" if target.is_cuda else "whole download"
        if whole in resources.ledger.costs:
            resources.delay_stream(whole, source.nbytes)
        original(lanes, target, source)
        if source.is_cuda:
            charges = resources.ledger.costs.keys() & {"send", "relay", "serve"}
            streams = [resources.start_work(charge, source.nbytes) for charge in charges]
            downloads = pending.setdefault(find_address(source, target), {})
            downloads[target.data_ptr()] = [stream.record_event() for stream in streams]

    wrap_calls(Lanes, "copy", copy)


def _charge_one_hop(resources: Resources) -> None:
    """Charge the thread of the sums in one hop for each piece that it sends, and that it adds.

    Two ranks would always take that path. But where each stands for several GPUs that send whole
    tensors, real machines use their relays and servers, and so must these ranks.
    """

    def accept_sum(original: Callable[..., bool], *args: Any) -> bool:
        return resources.takes_one_hop and original(*args)

    def charge_pieces(charge: str, started: Any, indices: Iterable[int]) -> None:
        sizes = (min(started.data.size - index * PIECE_BYTES, PIECE_BYTES) for index in indices)
        resources.delay_thread(charge, sum(sizes))

    def charge_send(sums: Any, started: Any, numbers: Any, first: int, sent: range, _: int) -> None:
        charge_pieces("hop send", started, sent)

    def charge_addition(sums: Any, started: Any, arrived: Iterable[int]) -> None:
        charge_pieces("hop add", started, arrived)

    wrap_calls(OneHopSums, "accepts", accept_sum)
    precede_calls(OneHopSums, "_send", charge_send)
    precede_calls(OneHopSums, "_add_batch", charge_addition)


def _charge_gpu_sums(resources: Resources) -> None:
    """Charge the NCCL calls with which several GPUs would sum DDP's buckets, as ``GpuSums`` does.

    A bucket is scattered before it is sent. All are gathered in order at the end of the pass.
    """
    begun: list[Sum] = []

    def gather_buckets() -> None:
        local = resources.streams["local"]
        for bucket in begun:
            bucket.handle.wait()  # for at most stall_timeout
            with torch.cuda.stream(local):
                resources.delay_stream("local gather", bucket.finish().nbytes)
        begun.clear()
        torch.cuda.current_stream().wait_stream(local)

    def start_sum(
        original: Callable[..., Sum], series: ChunkedSums, tensor: Tensor, *args: Any, **kwargs: Any
    ) -> Sum:
        if resources.kind != "ddp":
            resources.wait_for_scatter()
            return original(series, tensor, *args, **kwargs)
        if not begun:
            call_after_backward(gather_buckets)
        with torch.cuda.stream(resources.start_work("local scatter", tensor.nbytes)):
            begun.append(original(series, tensor, *args, **kwargs))
        return begun[-1]

    wrap_calls(ChunkedSums, "sum_in_place", start_sum)


def _charge_other_paths(resources: Resources) -> None:
    """Charge the all-reduces that ``--compare`` gives to NCCL, and those of ``local=group``.

    A machine of one rank would not take the latter path, on which a call returns with its sum.
    """

    def charge_tree(group: Any, call: Any, method: str, tensors: list[Tensor], *_: Any) -> None:
        if resources.sums == "nccl":
            resources.run_work("tree", tensors[0].nbytes)

    def sum_in_group(original: Callable[..., Sum], sums: Any, tensor: Tensor, *args: Any) -> Sum:
        if resources.sums != "group" or not tensor.is_cuda:
            return original(sums, tensor, *args)
        resources.run_work("local scatter", tensor.numel() * torch.float32.itemsize)
        started = original(sums, tensor, *args)
        started.handle.wait()  # for at most stall_timeout
        resources.run_work("local gather", started.finish().nbytes)
        return started

    precede_calls(GradsumGroup, "_forward_sum", charge_tree)
    wrap_calls(AllReduce, "_start_whole", sum_in_group)
