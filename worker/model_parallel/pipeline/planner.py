"""Gathers the arguments and measurements of all ranks, from which each computes the same plan."""

from __future__ import annotations

import dataclasses
import socket
import zlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.nn import Module

from gradsum.errors import UsageError
from gradsum.proto.shm.segment import machine
from gradsum.settings import values
from gradsum.worker.calls.agreement import require_equal, run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.exchange import Group, open_exchange
from gradsum.worker.model_parallel.pipeline import measure
from gradsum.worker.model_parallel.pipeline.analysis import ModelInfo
from gradsum.worker.model_parallel.pipeline.grouping import pool_timings
from gradsum.worker.model_parallel.pipeline.optimizers import OptimizerFactory
from gradsum.worker.model_parallel.pipeline.partition import Costs, Device, Weight
from gradsum.worker.model_parallel.pipeline.plan import PipelinePlan, build_plan, parse_request
from gradsum.worker.model_parallel.pipeline.scaling import fit_costs
from gradsum.worker.model_parallel.pipeline.sizing import Sizing
from gradsum.worker.tensors.accelerators import identify_gpu


def plan_pipelines(
    client: Client,
    model: Module,
    info: ModelInfo,
    make_optimizer: OptimizerFactory,
    *,
    device: torch.device | str = "cpu",
    stages: Any = None,
    microbatches: int = 1,
    in_flight: int | None = None,
    slack: int = 0,
    cut: Any = None,
    grouping: str = "node",
    memory: int | str | None = None,
) -> PipelinePlan:
    """Return the same plan, or raise the same error, on all ranks; see ``gradsum.Pipeline``.

    ``info`` describes one micro-batch. Its size, ``device`` and ``memory`` may differ by rank.
    """
    group, place = open_exchange(client).group(), torch.device(device)
    require_same_options(
        group,
        model=_describe_model(model, info),
        stages=repr(stages),
        cut=repr(cut),
        grouping=repr(grouping),
        in_flight=repr(in_flight),
        slack=repr(slack),
        microbatches=repr(microbatches),
    )
    request = parse_request(stages, cut, grouping, group.size, info.num_blocks)
    timed = request.needs_timings
    costs = _measure_costs(group, model, info, make_optimizer, place, memory, timed)
    costs = dataclasses.replace(
        costs, devices=pool_timings(costs.devices), microbatches=in_flight or microbatches
    )
    if (in_flight or 1) > 1 or slack:
        copies = count_stashed_copies(model, in_flight or 1, slack, len(request.sizes) > 1)
        costs = dataclasses.replace(costs, flushes=False, stashed_copies=copies)
    if timed and max(request.sizes) > 1:
        costs = dataclasses.replace(costs, seconds_per_byte=_time_links(group, costs, place))
    return build_plan(costs, request)


def plan_shares(
    client: Client,
    model: Module,
    analyze_units: Callable[[int], ModelInfo],
    make_optimizer: OptimizerFactory,
    *,
    sizing: Sizing,
    units: int,
    device: torch.device,
    stages: Any,
    cut: Any,
    grouping: str,
    memory: int | str | None,
) -> PipelinePlan:
    """Like ``plan_pipelines``, for pipelines that divide a global batch of ``units``.

    ``analyze_units`` describes a micro-batch of a given size.
    """
    group = open_exchange(client).group()
    info = analyze_units(1)
    require_same_options(
        group,
        model=_describe_model(model, info),
        stages=repr(stages),
        cut=repr(cut),
        grouping=repr(grouping),
        shares=repr(sizing.shares),
        microbatches=repr(sizing.microbatches),
        example=f"a global batch of {units} parts",
    )
    request = None
    if sizing.shares is not None:
        request = parse_request(stages, cut, grouping, group.size, info.num_blocks)
    timed = request is None or request.needs_timings

    def measure_costs(info: ModelInfo, weights: tuple[Weight, ...] = ()) -> Costs:
        costs = _measure_costs(group, model, info, make_optimizer, device, memory, timed, weights)
        return dataclasses.replace(costs, devices=pool_timings(costs.devices, by_name=False))

    small = measure_costs(info)
    size = sizing.choose_probe_size(small, units)
    large = measure_costs(analyze_units(size), small.weights) if size > 1 else small
    if timed:
        large = dataclasses.replace(large, seconds_per_byte=_time_links(group, large, device))
    costs = fit_costs(small, large, size)
    if request is not None:
        return sizing.build_plan(costs, units, request)
    chosen = _gather(group, lambda: None if group.index else sizing.allocate(costs, units))[0]
    return sizing.adopt_allocation(costs, units, chosen)


def _describe_model(model: Module, info: ModelInfo) -> str:
    tensors = [(n, p.shape, p.dtype, p.requires_grad) for n, p in model.named_parameters()]
    checksum = zlib.crc32(repr((info.path, tensors)).encode())
    return (
        f"{info.num_blocks} blocks (checksum of names, shapes, dtypes and requires_grad: "
        f"{checksum:08x})"
    )


def _measure_costs(
    group: Group,
    model: Module,
    info: ModelInfo,
    make_optimizer: OptimizerFactory,
    device: torch.device,
    memory: int | str | None,
    timed: bool,
    weights: tuple[Weight, ...] = (),
) -> Costs:
    """Return the costs of a step with the one micro-batch that ``info`` describes.

    The ``weights`` are measured unless they are given.
    """

    def list_weights() -> list[tuple[Any, ...]]:
        return list(map(tuple, measure.list_weights(model, info, make_optimizer)))

    reports = _gather(group, lambda: _describe_rank(model, info, device, memory, timed))
    if not weights:
        listed = _gather(group, lambda: group.index or list_weights())[0]
        weights = tuple(Weight(*fields) for fields in listed)
    largest = max(reports, key=lambda report: sum(report["outputs"]))
    return Costs(
        _list_devices(reports, sum(largest["outputs"])),
        weights,
        tuple(largest["activations"]),
        tuple(largest["outputs"]),
        measured=timed,
    )


def count_stashed_copies(model: Module, in_flight: int, slack: int, replicated: bool) -> float:
    """Return the number of additional copies of the trainable weights that waves keep."""
    if not replicated:
        return in_flight
    # The global weights and the unacknowledged waves are in float32.
    width = min((p.element_size() for p in model.parameters() if p.requires_grad), default=4)
    return in_flight + (2 * slack + 3 if slack else 2) * max(1, 4 / width)


def require_same_options(group: Group, **options: str) -> None:
    """Raise MismatchError on all ranks unless they describe each option with the same text."""
    require_equal(
        group,
        "gradsum.Pipeline()",
        {f"ranks disagree about Pipeline's {name}": text for name, text in options.items()},
        "pass the same arguments on all ranks, except for device and memory; stages and cut take "
        "one entry per pipeline",
    )


def _gather(group: Group, call: Callable[[], Any]) -> list[Any]:
    return list(run_on_all(group, "Pipeline", call, UsageError).values())


def _describe_rank(
    model: Module, info: ModelInfo, device: torch.device, memory: Any, timed: bool
) -> dict[str, Any]:
    size, count = values.size(1), info.num_blocks
    try:
        limit = (
            None if memory is None else size.read(int(memory) if type(memory) is float else memory)
        )
    except ValueError, TypeError, OverflowError:
        raise UsageError(f"memory={memory!r} is not {size.allowed}") from None
    device = torch.empty(0, device=device).device  # resolves the index
    return {
        "name": measure.get_device_name(device),
        "id": (machine() or socket.gethostname(), identify_gpu(device) or str(device)),
        "limit": limit,
        "free": measure.get_free_memory(device),
        "resident": sum(p.nbytes for p in model.parameters() if p.device == device),
        "seconds": _fold_ends(measure.time_blocks(info, device), count) if timed else [1.0] * count,
        "activations": _fold_ends(info.activation_bytes, count),
        "outputs": [info.output_bytes[block] for block in range(count)],
    }


def _fold_ends(by_position: Mapping[int, float], count: int) -> list[float]:
    """Return a value per block, adding those before and after the blocks to the first and last."""
    by_block = [by_position[block] for block in range(count)]
    by_block[0] += by_position.get(-1, 0)
    by_block[-1] += by_position.get(count, 0)
    return by_block


def _list_devices(reports: list[dict[str, Any]], output_bytes: int) -> tuple[Device, ...]:
    hosts, devices = [report["id"][0] for report in reports], []
    for host, report in zip(hosts, reports, strict=True):
        shared = [other["free"] for other in reports if other["id"] == report["id"]]
        free = min(shared) // len(shared) + report["resident"]
        shift = max(free.bit_length() - 6, 0)  # rounding makes identical devices compare equal
        limit = report["limit"] or max(free >> shift << shift, 1)
        scale = max(sum(report["outputs"]), 1) / max(output_bytes, 1)
        seconds = tuple(time / scale for time in report["seconds"])
        devices.append(Device(report["name"], hosts.index(host), limit, seconds, scale))
    return tuple(devices)


def _time_links(group: Group, costs: Costs, device: torch.device) -> tuple[float, float]:
    """Return the seconds per byte of one link within a machine, and of one between machines."""
    hosts = [d.host for d in costs.devices]
    local = next(((host, rank) for rank, host in enumerate(hosts) if host != rank), ())
    remote = next(((0, host) for host in hosts if host), ())
    own = [
        measure.time_transfer(group, sum(pair) - group.index, device, max(costs.output_bytes))
        if group.index in pair
        else 0.0
        for pair in (local, remote)
    ]
    within, between = map(max, zip(*_gather(group, lambda: own), strict=True))
    return within, between
