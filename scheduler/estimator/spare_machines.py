"""Calculates the busy times of an all-reduce to which CPU machines add their links and cores.

The bytes are divided by ``placement.balance``, as in a job. A CPU machine has the link of a
training machine, and runs ``gradsum server --shards auto``.
"""

from __future__ import annotations

from typing import NamedTuple

from gradsum.scheduler.estimator.collective_times import (
    Busy,
    Machines,
    Training,
    find_sum_ratios,
    time_link,
    time_serving,
    time_sum,
)
from gradsum.scheduler.plan.placement import balance


class SpareMachine(NamedTuple):
    """A CPU machine, with the server processes that it runs and the payload threads of each."""

    vcpus: int
    shards: int
    threads: int


class DividedSum(NamedTuple):
    """An all-reduce that the CPU machines and the training machines' own servers divide.

    Attributes:
        busy: Its link and its servers are those of the busiest machine of either kind.
        share: The fraction of all bytes that the CPU machines sum together.
    """

    busy: Busy
    share: float


def divide_sum(
    machines: Machines, training: Training, spare: SpareMachine, count: int
) -> DividedSum:
    """Return the all-reduce of several training machines and ``count`` CPU machines."""
    alone = time_sum(machines, training)
    if count == 0:
        return DividedSum(alone, 0.0)
    ratios = find_sum_ratios(machines, training)
    sum_ratio = ratios.sum / ratios.push
    homes = [f"gpu{number}" for number in range(machines.count)]
    spares = [f"cpu{number}" for number in range(count)]
    hosts = homes + spares
    push_seconds = time_link(machines, training.gradient_gb * ratios.push)
    spare_seconds = time_spare(training, spare)
    # All rates are in copies of one machine's pushes for each second.
    links = dict.fromkeys(hosts, 1 / push_seconds)
    processors = dict.fromkeys(homes, 1 / alone.servers) | dict.fromkeys(spares, 1 / spare_seconds)
    shares = balance(homes, hosts, links, sum_ratio, processors)
    home_share = shares[homes[0]]
    spare_share = shares[spares[0]]

    others = machines.count - 1
    home_sends = 1 - home_share + others * home_share * sum_ratio
    home_receives = others * home_share + (1 - home_share) * sum_ratio
    spare_sends = machines.count * spare_share * sum_ratio  # a sum is never smaller than a push
    link = push_seconds * max(home_sends, home_receives, spare_sends)
    servers = machines.count * max(home_share * alone.servers, spare_share * spare_seconds)
    return DividedSum(alone._replace(link=link, servers=servers), count * spare_share)


def time_spare(training: Training, spare: SpareMachine) -> float:
    """Return the seconds in which a CPU machine's cores sum as many bytes as one machine pushes."""
    return time_serving(training.gradient_gb, spare.shards, spare.threads)


def time_pushing(machines: Machines, training: Training) -> float:
    """Return the seconds that a training machine needs for an all-reduce if it sums nothing."""
    alone = time_sum(machines, training)
    link = time_link(machines, training.gradient_gb * find_sum_ratios(machines, training).sum)
    return max(link, alone.host, alone.relay)
