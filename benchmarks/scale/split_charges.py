"""Gives the calls of split models their time, by wrapping the functions that do the work."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from benchmarks.scale.costs import WINDOWS
from benchmarks.scale.gradsum_charges import charge_bus
from benchmarks.scale.resources import Resources, precede_calls, wrap_calls
from gradsum.worker.exchange import frames, group, transfers
from gradsum.worker.exchange.payload import Payload
from gradsum.worker.exchange.routes import Call, Routes


def charge_split_models(resources: Resources) -> None:
    """Wrap gradsum's functions, for the life of this process."""
    for module in frames, transfers:  # at full size, all tensors are large enough
        vars(module)["MIN_CONDENSED"] = 1
    charge_bus(resources)
    _charge_all_to_alls(resources)
    _charge_sends(resources)


def _charge_all_to_alls(resources: Resources) -> None:
    """Charge NCCL for the whole call, or for the part within the machine beside the host's work."""

    def run_call(
        original: Callable[..., None],
        routes: Routes,
        call: Call,
        source: Tensor,
        target: Tensor,
        sends: Sequence[int],
        recvs: Sequence[int],
    ) -> None:
        charge = "local all-to-all" if routes.is_sealed else "all-to-all"
        stream = resources.start_work(charge, source.nbytes)
        original(routes, call, source, target, sends, recvs)
        torch.cuda.current_stream().wait_stream(stream)

    def read_batch(original: Callable[..., Any], payload: Payload, piece_bytes: int, _: int) -> Any:
        rows = math.ceil(payload.nbytes / WINDOWS / 256)  # a batch keeps condensing's rows whole
        pieces = original(payload, piece_bytes, 256 * rows)
        resources.delay_thread("encrypt", sum(map(len, pieces)))
        return pieces

    def charge_batch(payload: Payload, pieces: Sequence[Any]) -> None:
        resources.delay_thread("decrypt", sum(map(len, pieces)))

    wrap_calls(Routes, "all_to_all", run_call)
    wrap_calls(Payload, "read", read_batch)
    for kind in Payload, *Payload.__subclasses__():  # each writes without calling another
        precede_calls(kind, "write", charge_batch)


def _charge_sends(resources: Resources) -> None:
    """Charge the thread that sends and the one that receives. Plain text costs them nothing."""

    def charge_send(whole: Sequence[memoryview], dtypes: Any, level: int) -> None:
        if level:
            resources.delay_thread("encrypt", sum(frame.nbytes for frame in whole))

    def charge_receive(payloads: Any, layouts: Sequence[tuple[Any, Any]], level: int) -> None:
        if level:
            nbytes = sum(dtype.itemsize * math.prod(shape) for dtype, shape in layouts)
            resources.delay_thread("decrypt", nbytes)

    precede_calls(group, "condense_frames", charge_send)
    precede_calls(group, "restore_frames", charge_receive)
