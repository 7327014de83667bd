"""Fluid model: step times without overhead, with bytes as a fluid on one link per worker.

Tests and benchmarks compare steps with it. Identical workers with equal links do the
same at the same time, so one of them stands for all. Its link carries a tensor of m bytes in
m * cost seconds, where cost follows from the load on the busiest link. Sums leave as their bytes
arrive. In ``optimum`` the link always carries the most urgent bytes that exist: no scheduler that
needs sums in forward order can be faster.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from typing import Final

from gradsum.deploy.plan.estimator.link_bytes import Ratios
from tests.scheduler.simulator.closed_form import shares
from tests.scheduler.simulator.profiles import Profile
from tests.scheduler.simulator.ratios import PLAIN

BUCKET: Final = 25 << 20  # bytes of a bucket of DistributedDataParallel
FIRST_BUCKET: Final = 1 << 20  # bytes of its first bucket
WARMUP: Final = 4  # simulated steps until the state is steady
TIMED: Final = 4  # steps after that, whose mean is the result


def service_cost(workers: int, servers: int, rate: float, ratios: Ratios = PLAIN) -> float:
    """Return the ideal seconds per gradient byte when summing through the servers.

    Links carry ``rate`` bytes/s. The servers have the shares that gradsum gives them. Without
    condensing, the result is the formula in section 3 of the BytePS paper.
    """
    (own, *_), extra = shares([1.0] * workers, [1.0] * servers)
    as_worker, as_server = 1 - own, (workers - 1) * own  # copies on the link of a worker's machine
    up = as_worker * ratios.push + as_server * ratios.sum
    down = as_worker * ratios.sum + as_server * ratios.push
    return max(up, down, workers * max(extra, default=0.0) * max(ratios)) / rate


def ring_cost(workers: int, rate: float) -> float:
    """Return the seconds per gradient byte of a ring all-reduce."""
    return 2 * (workers - 1) / workers / rate


@dataclass(frozen=True, slots=True)
class Sent:
    """A simulated transfer of one layer's or bucket's gradients, available from time ``ready``."""

    ready: float
    layers: tuple[int, ...]
    nbytes: int


def iteration(
    profile: Profile, cost: float, *, urgent: bool, barrier: bool, buckets: bool = False
) -> float:
    """Estimate the steady-state training step time in seconds on an ideal simulated link.

    Args:
        profile: The model.
        cost: Transfer time per byte, in seconds.
        urgent: Send by priority with instant preemption, rather than in FIFO order.
        barrier: Make the forward pass wait for all sums, rather than each layer for its own.
        buckets: Group gradients into DistributedDataParallel's buckets.
    """
    count = len(profile.layers)
    arrived = [0.0] * count
    begins, now, free = [], 0.0, 0.0
    for _ in range(WARMUP + TIMED + 1):
        if barrier:
            now = max(now, *arrived)
        begins.append(now)
        for index, layer in enumerate(profile.layers):
            now = max(now, arrived[index]) + layer.forward
        ready = [0.0] * count
        for index in reversed(range(count)):
            now += profile.layers[index].backward
            ready[index] = now
        sent = _buckets(profile, ready) if buckets else _tensors(profile, ready)
        arrived, free = _carry(sent, cost, free, count, urgent)
    return (begins[-1] - begins[WARMUP]) / TIMED


def _tensors(profile: Profile, ready: list[float]) -> list[Sent]:
    return [Sent(ready[i], (i,), layer.nbytes) for i, layer in enumerate(profile.layers)]


def _buckets(profile: Profile, ready: list[float]) -> list[Sent]:
    found: list[Sent] = []
    layers: list[int] = []
    for index in reversed(range(len(profile.layers))):
        layers.append(index)
        held = sum(profile.layers[i].nbytes for i in layers)
        if held >= (BUCKET if found else FIRST_BUCKET) or not index:
            found.append(Sent(ready[index], tuple(layers), held))
            layers = []
    return found


def _carry(
    sent: list[Sent], cost: float, free: float, count: int, urgent: bool
) -> tuple[list[float], float]:
    """Simulate one step's transfers. Return when each layer's sum arrives and the link is idle.

    Transfers of different steps never overlap, since the next forward pass needs all sums.
    """
    waiting = sorted(sent, key=lambda each: each.ready)
    arrived = [0.0] * count
    queue: list[tuple[float, int, float]] = []
    now, index = free, 0
    while index < len(waiting) or queue:
        if not queue:
            now = max(now, waiting[index].ready)
        while index < len(waiting) and waiting[index].ready <= now:
            each = waiting[index]
            key = float(min(each.layers)) if urgent else each.ready
            heapq.heappush(queue, (key, index, each.nbytes * cost))
            index += 1
        key, which, left = heapq.heappop(queue)
        until = waiting[index].ready if urgent and index < len(waiting) else float("inf")
        if now + left > until:
            heapq.heappush(queue, (key, which, left - (until - now)))
            now = until
            continue
        now += left
        for layer in waiting[which].layers:
            arrived[layer] = now
    return arrived, now


def optimum(
    profile: Profile, workers: int, servers: int, rate: float, ratios: Ratios = PLAIN
) -> float:
    """Estimate the seconds per step with priority scheduling, instant preemption and no
    overhead.
    """
    cost = service_cost(workers, servers, rate, ratios)
    return iteration(profile, cost, urgent=True, barrier=False)


def fifo(
    profile: Profile, workers: int, servers: int, rate: float, ratios: Ratios = PLAIN
) -> float:
    """Estimate the seconds per step with FIFO transfers to servers and a barrier between steps."""
    cost = service_cost(workers, servers, rate, ratios)
    return iteration(profile, cost, urgent=False, barrier=True)


def all_reduce(profile: Profile, workers: int, servers: int, rate: float) -> float:
    """Estimate the seconds per step of DistributedDataParallel on an ideal ring.

    ``servers`` is ignored.
    """
    cost = ring_cost(workers, rate)
    return iteration(profile, cost, urgent=False, barrier=True, buckets=True)
