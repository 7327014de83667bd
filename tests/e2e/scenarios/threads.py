"""The I/O thread calls neither torch nor numpy, whose calls release the GIL."""

from __future__ import annotations

import contextlib
import gc
import sys
import threading
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import nn

import gradsum
import gradsum.torch
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.interfaces import COMPLETION_THREAD
from gradsum.worker.tensors.wire_bytes import spec_of
from tests.e2e.scenarios.ddp import gloo
from tests.e2e.stage import PATIENCE, Stage, close, equal, scenario

COUNT = 40_000
SERVICES = ("slices of 4097", "keys")
CONVERSIONS = {"write_plain", "write_widened", "write_halves", "write_coded"}
"""Functions that may use only ufuncs and operators, which a profiler does not see."""


@contextlib.contextmanager
def no_array_calls(stage: Stage) -> Iterator[None]:
    """Fail if the I/O thread calls torch or numpy, or receives no sum, during the block."""
    found: set[str] = set()
    names: set[str] = set()

    def record(frame: FrameType, event: str, function: Any) -> None:
        name, module = frame.f_code.co_name, frame.f_globals.get("__name__", "")
        names.add(name)
        if event == "c_call" and function not in (np.frombuffer, np.empty):  # they keep the GIL
            module = function.__module__ or type(function.__self__).__module__
            name = f"{function.__name__} in {name}"
        if name in CONVERSIONS or module.startswith(("torch", "numpy")):
            callers = (each.f_code for each in walk_stack(frame))
            # Zeros are removed with numpy, and a device's events are queried.
            if not any(
                code.co_filename.endswith("blocks.py") or code.co_qualname == "DeviceEvent.done"
                for code in callers
            ):
                found.add(name)

    def install(profile: Any) -> None:
        installed = threading.Event()
        stage.session.io_thread.post(lambda now: (sys.setprofile(profile), installed.set()))
        assert installed.wait(PATIENCE)

    gc.disable()  # a collection on that thread would run torch's weakref callbacks
    install(record)
    try:
        yield
    finally:
        install(None)
        gc.enable()
    assert "receive_sum" in names
    equal(sorted(found), [], "calls of the I/O thread")


def walk_stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def sum_every_kind(stage: Stage, device: torch.device | str) -> None:
    for name in ("none", "bf16", "int8", "fp8+ef", "onebit", "topk:0.25", "randomk:0.25"):
        given = torch.full((COUNT,), 127.0 * (1 + 2 * stage.rank), device=device)
        mean = gradsum.push_pull(given, name=name, compression=name)
        expected = [0.0, 254.0] if ":" in name else [254.0]
        equal(mean.round().unique().tolist(), expected, name)
    for dtype in (torch.float64, torch.int64, torch.bfloat16):
        for _ in range(2):  # a repeated call has a path of its own
            given = torch.full((COUNT + 960,), 2 + 4 * stage.rank, dtype=dtype, device=device)
            equal(gradsum.push_pull(given, name=str(dtype)).unique().tolist(), [4], "mean")
    values = torch.full((COUNT,), stage.rank + 1.0, device=device)
    gradsum.broadcast_parameters({"root": values}, 1)
    equal(values.unique().tolist(), [2.0], "broadcast")


@scenario(services=SERVICES)
def the_io_thread_calls_no_torch_or_numpy_for_sums(stage: Stage) -> None:
    with no_array_calls(stage):
        sum_every_kind(stage, "cpu")


@scenario(services=SERVICES[:1])
def the_io_thread_calls_no_torch_or_numpy_for_ddp(stage: Stage) -> None:
    with gloo(stage):
        for compression in ("none", "bf16", "int8"):
            model = nn.Linear(256, 64, bias=False)
            ddp = gradsum.torch.attach(nn.parallel.DistributedDataParallel(model), compression)
            with no_array_calls(stage):
                ddp(torch.full((1, 256), 1.0 + 2 * stage.rank)).sum().backward()
            close(model.weight.grad, torch.full((64, 256), 2.0), 1e-5, compression)


@scenario()
def join_waits_for_the_callbacks_of_sums(stage: Stage) -> None:
    session, threads = stage.session, []
    (key,) = session.register([spec_of("x", torch.ones(1), Policy())])

    def call_back() -> None:
        time.sleep(0.2)  # longer than join() would take
        threads.append(threading.current_thread().name)

    if stage.rank == 0:
        session.submit(key, 1, memoryview(bytes(4)), None).add_done_callback(call_back)
    stage.meet()
    if stage.rank == 1:
        session.submit(key, 1, memoryview(bytes(4)), None).wait()
    session.join()
    equal(threads, stage.mine([COMPLETION_THREAD], []), "threads of the callbacks")
