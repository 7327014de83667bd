"""Groups devices into pipelines by HetPipe's three allocation policies."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from typing import Final

from gradsum.worker.model_parallel.pipeline.partition import Device

_NOISE: Final = 1.15
"""Devices of one model count as equally fast if their times are within this factor."""

_CLOSE: Final = 1.03
"""The same for devices whose names are not considered."""


def pool_timings(devices: Sequence[Device], by_name: bool = True) -> tuple[Device, ...]:
    """Give equally fast devices the same times, so that noise affects neither order nor shares."""
    pooled, totals = list(devices), [sum(device.seconds) for device in devices]
    rest = sorted((r for r, t in enumerate(totals) if math.isfinite(t)), key=totals.__getitem__)
    while rest:
        name, limit = devices[rest[0]].name, totals[rest[0]] * _NOISE
        if by_name:
            same = [rank for rank in rest if devices[rank].name == name and totals[rank] <= limit]
        else:
            same = [rank for rank in rest if totals[rank] <= totals[rest[0]] * _CLOSE]
        by_block = zip(*(devices[rank].seconds for rank in same), strict=True)
        seconds = tuple(statistics.median_low(times) for times in by_block)
        for rank in same:
            pooled[rank] = devices[rank]._replace(seconds=seconds)
            rest.remove(rank)
    return tuple(pooled)


def group_by_node(devices: Sequence[Device], sizes: Sequence[int]) -> list[list[int]]:
    """Keep each pipeline on one machine where possible (HetPipe's node partition)."""
    free: dict[int, list[int]] = {}
    for rank, device in enumerate(devices):
        free.setdefault(device.host, []).append(rank)
    groups = []
    for size in sizes:
        group: list[int] = []
        while missing := size - len(group):
            enough = [ranks for ranks in free.values() if len(ranks) >= missing]
            ranks = min(enough, key=len) if enough else max(free.values(), key=len)
            group += ranks[:missing]
            del ranks[:missing]
        groups.append(group)
    return groups


def group_equally(devices: Sequence[Device], sizes: Sequence[int]) -> list[list[int]]:
    """Give each pipeline the same mix of devices (HetPipe's equal distribution)."""
    keys = [(-compute_speed(d), d.name, -d.memory, d.host) for d in devices]
    ranks = iter(sorted(range(len(devices)), key=keys.__getitem__))
    groups: list[list[int]] = [[] for _ in sizes]
    for _, index in itertools.product(range(max(sizes)), range(len(sizes))):
        if len(groups[index]) < sizes[index]:
            groups[index].append(next(ranks))
    return [sorted(group) for group in groups]


def group_hybrid(devices: Sequence[Device], sizes: Sequence[int]) -> list[list[int]]:
    """Balance the pipelines' total speed, then their memory (HetPipe's hybrid distribution).

    Starts from the node partition, and swaps devices while that narrows the gap of two pipelines.
    """
    speeds = [compute_speed(device) for device in devices]
    # Integers make every swap a strict improvement, so the loop ends.
    values = [
        (round(1000 * speed / (max(speeds) or 1)), device.memory)
        for speed, device in zip(speeds, devices, strict=True)
    ]

    def swap(first: list[int], second: list[int]) -> bool:
        gaps = [
            sum(values[r][k] for r in first) - sum(values[r][k] for r in second) for k in (0, 1)
        ]
        best, i, j = min(
            ([abs(gaps[k] - 2 * (values[a][k] - values[b][k])) for k in (0, 1)], i, j)
            for (i, a), (j, b) in itertools.product(enumerate(first), enumerate(second))
        )
        if improves := best < [abs(gap) for gap in gaps]:
            first[i], second[j] = second[j], first[i]
        return improves

    groups = group_by_node(devices, sizes)
    while sum(swap(*pair) for pair in itertools.combinations(groups, 2)):
        pass
    return [sorted(group) for group in groups]


def compute_speed(device: Device) -> float:
    """Return the blocks per second of a device, among those that it can run."""
    times = [seconds for seconds in device.seconds if math.isfinite(seconds)]
    return len(times) / sum(times) if any(times) else 0.0


GROUPINGS: Final = {"node": group_by_node, "equal": group_equally, "hybrid": group_hybrid}
