"""Chooses the number and the size of the CPU machines for ``gradsum plan --servers``."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from gradsum.deploy.plan.estimator.collective_times import (
    Busy,
    Machines,
    SpareMachine,
    divide_gradients,
    find_sum_ratio,
    time_spare,
    time_sum,
)
from gradsum.deploy.plan.estimator.step_times import Step, bound_crossing, estimate_gradsum
from gradsum.deploy.plan.estimator.topology import time_link
from gradsum.deploy.plan.inputs import Inputs
from gradsum.deploy.plan.network import Offer
from gradsum.deploy.plan.quantities import MAX_MACHINES
from gradsum.system.payload_threads import share_cores

TOLERANCE: Final = 1.02
"""A number of CPU machines is enough if its step takes at most this factor times the best step."""

MIN_GAIN: Final = 1.05
"""The least speedup over a job without CPU machines for which the plan recommends any."""

MAX_LOAD: Final = 0.8
"""The share of a transfer's time for which the cores of a recommended CPU machine may be busy."""

_SIZES: Final = (2, 4, 8, 16, 32, 48, 64)  # vCPUs; more would add neither shards nor threads
_MAX_SHARDS: Final = 16  # that gradsum server offers to a job
_MAX_ROWS: Final = 65  # of the table
_CONTEXT_ROWS: Final = 5  # of the table, if the user gives only one number


@dataclass(frozen=True, slots=True)
class ServerRow:
    """A step with one number of CPU machines.

    Attributes:
        speedup: Over NCCL.
        share: The fraction of all bytes that the CPU machines sum together.
        limited_by: The busiest resource.
        transfer_limited_by: The same, apart from the GPU's computation.
        crossing_seconds: The shortest step that ``cross_barrier`` could reach. Only DDP has one.
    """

    servers: int
    seconds: float
    speedup: float
    share: float
    limited_by: str
    transfer_limited_by: str
    crossing_seconds: float | None


@dataclass(frozen=True, slots=True)
class ServerAdvice:
    """The answer to ``--servers``, with the fields of its JSON.

    Attributes:
        count: The CPU machines of the plan's main estimate: the fewest of the given numbers that
            are about as fast as any other of them.
        recommended: The number that is worth renting, whether or not it was given.
        best_seconds: The step with any number of CPU machines.
        vcpus: Those of each CPU machine in all estimates.
        recommended_vcpus: Those with which a CPU machine keeps up with a training machine.
        recommended_gbps: The link of each recommended CPU machine.
    """

    count: int
    recommended: int
    best_seconds: float
    vcpus: int
    recommended_vcpus: int
    recommended_gbps: tuple[float, ...]
    rows: tuple[ServerRow, ...]

    def get_row(self, servers: int) -> ServerRow:
        """Return the row of 0, ``count`` or ``recommended`` CPU machines."""
        return next(row for row in self.rows if row.servers == servers)


def advise_servers(
    inputs: Inputs, offer: Offer, nccl: float, min_speedup: float
) -> tuple[Machines, ServerAdvice]:
    """Return the machines of the plan's main estimate, and the advice on CPU machines.

    Args:
        nccl: The seconds of NCCL's step.
        min_speedup: The speedup over NCCL below which no CPU machine is worth renting.
    """
    training = inputs.training
    given = offer.counts
    recommended_vcpus = _choose_vcpus(inputs)
    spare = build_spare(offer.vcpus or recommended_vcpus)

    def rent(count: int) -> Machines:
        network = replace(inputs.machines.network, spares=offer.list_rates(count))
        return replace(inputs.machines, network=network, spare=spare)

    def estimate(count: int) -> Step:
        return estimate_gradsum(rent(count), training)

    def find_fewest(counts: Sequence[int], seconds: float) -> int:
        # A further machine never lengthens a step, since it gets no share that would do so.
        return counts[bisect_left(counts, True, key=lambda it: estimate(it).seconds <= seconds)]

    def create_row(count: int) -> ServerRow:
        step = estimate(count)
        crossing = None
        if training.strategy == "ddp":
            crossing = bound_crossing(training, step)
        return ServerRow(
            servers=count,
            seconds=step.seconds,
            speedup=nccl / step.seconds,
            share=divide_gradients(rent(count), training).spare_share,
            limited_by=step.busy.busiest,
            transfer_limited_by=_find_transfer_limit(step.busy),
            crossing_seconds=crossing,
        )

    useful = range(_count_useful(inputs, offer, spare) + 1)
    best = estimate(useful[-1]).seconds
    recommended = 0
    longest = min(estimate(0).seconds / MIN_GAIN, nccl / min_speedup)
    if best <= longest:
        recommended = find_fewest(useful, min(TOLERANCE * best, longest))
    count = find_fewest(given, TOLERANCE * estimate(given[-1]).seconds)
    if recommended in given:
        count = recommended

    shown = _select_evenly(given, _MAX_ROWS)
    if len(given) == 1:
        most = offer.limit or inputs.machines.count
        shown = _select_evenly(range(most + 1), _CONTEXT_ROWS)
    rows = tuple(map(create_row, sorted({0, count, recommended, *shown})))
    rates = offer.list_rates(recommended)
    advice = ServerAdvice(count, recommended, best, spare.vcpus, recommended_vcpus, rates, rows)
    return rent(count), advice


def build_spare(vcpus: int) -> SpareMachine:
    """Return what ``gradsum server`` starts for a job on a machine of so many vCPUs."""
    shards = max(1, min(vcpus // 2, _MAX_SHARDS))
    return SpareMachine(vcpus, shards, share_cores(vcpus, 0, shards))


def _choose_vcpus(inputs: Inputs) -> int:
    """Return the smallest size that sums as fast as a training machine pushes, or the largest."""
    limit = MAX_LOAD * _time_pushing(inputs, inputs.machines.link)
    for vcpus in _SIZES:
        if time_spare(inputs.training, build_spare(vcpus)) <= limit:
            return vcpus
    return _SIZES[-1]


def _count_useful(inputs: Inputs, offer: Offer, spare: SpareMachine) -> int:
    """Return a number of CPU machines beyond which neither their links nor their cores gain."""
    if offer.limit is not None:
        return offer.limit
    summing = max(time_spare(inputs.training, spare), _time_pushing(inputs, offer.rates[0]))
    slowness = summing / _time_pushing(inputs, inputs.machines.link)
    return min(math.ceil(inputs.machines.count * max(slowness, 1.0)), MAX_MACHINES)


def _time_pushing(inputs: Inputs, gbps: float) -> float:
    """Return the seconds of an all-reduce for a machine with such a link that sums nothing."""
    machines = inputs.machines
    training = inputs.training
    alone = time_sum(machines, training)
    gb = training.gradient_gb * find_sum_ratio(machines, training, machines.count)
    return max(time_link(gbps, gb), alone.host, alone.relay)


def _find_transfer_limit(busy: Busy) -> str:
    """Return the busiest resource apart from the GPU.

    Servers that lack cores leave bytes to other machines, until a link is as busy as they are.
    """
    transfer = busy._replace(gpu=0.0)
    if math.isclose(transfer.servers, max(transfer), rel_tol=1e-6):
        return "servers"
    return transfer.busiest


def _select_evenly(counts: Sequence[int], most: int) -> Sequence[int]:
    """Return at most ``most`` of the numbers, with the first and the last."""
    if len(counts) <= most:
        return counts
    return [counts[round(row * (len(counts) - 1) / (most - 1))] for row in range(most)]
