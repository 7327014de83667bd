"""Measures block times, tensor sizes, free memory and transfer times for the partitioner."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from gradsum.system import machine_limits
from gradsum.worker.compat.tensors import tree_leaves
from gradsum.worker.exchange import Group
from gradsum.worker.model_parallel.blocks import list_named_tensors
from gradsum.worker.model_parallel.pipeline.analysis import ModelInfo
from gradsum.worker.model_parallel.pipeline.optimizers import OptimizerFactory, combine_optimizers
from gradsum.worker.model_parallel.pipeline.partition import Weight
from gradsum.worker.tensors.accelerators import get_module

_REPEAT_SECONDS: Final = 0.05
_PROBE_SIZE: Final = 72  # 8-bit optimizers quantize only tensors of at least 4096 elements
_MAX_TRANSFER_BYTES: Final = 8 << 20


def time_blocks(info: ModelInfo, device: torch.device) -> dict[int, float]:
    """Return the wall time of each position's forward and backward pass, the best of 2 to 5 runs.

    The time is infinite if the device runs out of memory.
    """

    def now() -> float:
        if device.type != "cpu":
            with_device = () if device.type == "mps" else (device,)
            get_module(device.type).synchronize(*with_device)
        return time.perf_counter()

    def time_best(run: Callable[[], None]) -> float:
        times: list[float] = []
        with contextlib.suppress(torch.OutOfMemoryError):
            while len(times) < 5 and sum(times[1:]) < _REPEAT_SECONDS:
                start = now()
                run()
                times.append(now() - start)
        return min(times, default=math.inf)

    runners: Any = info.runners(device)
    with contextlib.closing(runners):  # restores the model, also after an error
        return {position: time_best(run) for position, run in runners}


def time_transfer(group: Group, peer: int, device: torch.device, nbytes: int) -> float:
    """Return the seconds per byte of a message to ``peer``, which makes the same call."""
    what, times = "the measurement of a link", []
    size = min(nbytes, _MAX_TRANSFER_BYTES) or 1
    payload = torch.ones(size, dtype=torch.uint8, device=device)  # zeros would not be sent
    leads = group.ranks[group.index] < peer
    for _ in range(4):
        start = time.perf_counter()
        if leads:
            group.send([payload], peer, what)
        group.recv(peer, device, what)
        if not leads:
            group.send([payload], peer, what)
        times.append(time.perf_counter() - start)
    return min(times[1:]) / 2 / payload.numel()


def get_device_name(device: torch.device) -> str:
    """Return the model name of a device, or its type."""
    read = getattr(get_module(device.type), "get_device_name", None)
    return device.type if read is None else str(read(device))


def get_free_memory(device: torch.device) -> int:
    """Return the bytes that can still be allocated on a device."""
    if device.type == "cpu" or not hasattr(module := get_module(device.type), "mem_get_info"):
        return machine_limits.memory().available
    cached = module.memory_reserved(device) - module.memory_allocated(device)
    return int(module.mem_get_info(device)[0] + cached)


def list_weights(model: Module, info: ModelInfo, make_optimizer: OptimizerFactory) -> list[Weight]:
    """Return the sizes of the model's tensors, with their gradients and optimizer state."""
    blocks: dict[Tensor, set[int]] = {}
    for name, tensor in list_named_tensors(model):
        used = {min(max(index, 0), info.num_blocks - 1) for index in info.tensors.get(name, ())}
        blocks.setdefault(tensor, set()).update(used)
    state = estimate_state_bytes([t for t in blocks if t.requires_grad], make_optimizer)
    return [
        Weight(tuple(sorted(used)), t.nbytes, t.nbytes * t.requires_grad, state.get(t, 0))
        for t, used in blocks.items()
    ]


def estimate_state_bytes(
    parameters: Sequence[Tensor], make_optimizer: OptimizerFactory
) -> dict[Tensor, int]:
    """Return each parameter's optimizer state size, extrapolated from a step on small stand-ins.

    If the optimizer does not work with stand-ins, assume Adam's two moments.
    """
    probes = {}
    for shape, dtype in dict.fromkeys((p.shape, p.dtype) for p in parameters):
        small = [min(size, _PROBE_SIZE + axis) for axis, size in enumerate(shape)]
        probe = probes[shape, dtype] = Parameter(torch.ones(small, dtype=dtype, device="cpu"))
        probe.grad = torch.ones_like(probe)
    states: dict[Tensor, Any] = {}
    with contextlib.suppress(Exception):  # a faulty factory fails again with the real parameters
        optimizer = combine_optimizers(make_optimizer(list(probes.values())))
        given = {p for group in optimizer.param_groups for p in group["params"]}
        if given <= set(probes.values()):
            optimizer.step()
            states = {p: optimizer.state.get(p) for p in given}

    def extrapolate(parameter: Tensor) -> int:
        probe = probes[parameter.shape, parameter.dtype]
        if probe not in states:
            return 2 * parameter.nbytes
        full = dict(zip(probe.shape, parameter.shape, strict=True))
        return sum(
            value.element_size() * parameter.numel()
            if value.numel() == probe.numel()
            else value.element_size() * math.prod(full.get(size, size) for size in value.shape)
            for value in tree_leaves(states[probe])
            if isinstance(value, Tensor)
        )

    return {p: extrapolate(p) for p in parameters}
