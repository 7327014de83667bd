"""Calculates how long the collectives of a training job keep each resource of a machine busy.

A time covers one collective for every layer of the model. step_times.py combines them into a step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from gradsum.deploy.plan.estimator.link_bytes import Encoding, estimate_bits
from gradsum.deploy.plan.estimator.rates import CORE_SECONDS, GOODPUT, THREADED_SHARE
from gradsum.deploy.plan.estimator.topology import (
    DividedSum,
    Network,
    Work,
    divide_sum,
    load_one_hop,
    time_link,
)

STRATEGIES: Final = {
    "ddp": "DDP",
    "hsdp": "HSDP",
    "fsdp2": "FSDP2",
    "fsdp1": "FSDP1",
    "zero2": "ZeRO-2",
    "zero3": "ZeRO-3",
}
"""The ways to train, and their names in prose."""

REPLICATED: Final = ("ddp", "hsdp")
"""The strategies that only all-reduce between machines, and so gather nothing through gradsum."""

SERVED: Final = ("ddp", "hsdp", "zero2")
"""The strategies whose gradients the servers sum. The others send shards between the workers."""

DIFFERENCE_RATIOS: Final = {"bf16": 0.095, "fp16": 0.2, "fp32": 0.5}
"""The bytes of an update's difference for each byte of weights, by their type."""

ADAPTER_DIFFERENCE_RATIO: Final = 0.4
"""The least such ratio for the adapters of LoRA, which have a higher learning rate."""

UNCHANGED_RATIO: Final = 0.001
"""The same for weights that have not changed."""


class Threads(NamedTuple):
    """What ``gradsum run`` starts on a machine.

    Attributes:
        for_shards: Payload threads for a rank's gathers, scatters and sums in one hop.
        for_sums: Payload threads of each process that takes part in an all-reduce on the servers.
    """

    for_shards: int
    for_sums: int
    servers: int
    relay_shards: int


class SpareMachine(NamedTuple):
    """A CPU machine, with the server processes that it runs and the payload threads of each."""

    vcpus: int
    shards: int
    threads: int


@dataclass(frozen=True, slots=True)
class Machines:
    """The machines of a job, which are equal but for their links.

    Attributes:
        gpus: Of each machine.
        link: Gbit/s of the slowest training machine's link.
        bus: GB/s between each GPU and the host in each direction, while all GPUs copy.
        local: GB/s, NCCL's bus bandwidth within a machine.
        cache_bytes: The limit of each machine's gather cache.
        nccl: Gbit/s, the bus bandwidth that nccl-tests reports for all GPUs, if it is known.
        spare: The size of the CPU machines, if the network has any.
    """

    count: int
    gpus: int
    link: float
    bus: float
    local: float
    threads: Threads
    cache_bytes: float
    network: Network
    nccl: float | None = None
    spare: SpareMachine | None = None


@dataclass(frozen=True, slots=True)
class Training:
    """What a job trains, and how.

    Attributes:
        strategy: A key of STRATEGIES.
        adapters: The parameters that LoRA trains, or None if all are trained.
        compute: Seconds for which a step computes on a GPU, with all of its micro-batches.
    """

    strategy: str
    parameters: int
    adapters: int | None
    encoding: Encoding
    micro_batches: int
    compute: float

    @property
    def trained(self) -> int:
        """The parameters that have gradients."""
        return self.adapters or self.parameters

    @property
    def weight_type(self) -> str:
        """The type of a gathered weight. Mixed precision gathers what it computes with."""
        return {"fp32": "fp32", "amp-fp16": "fp16"}.get(self.encoding.precision, "bf16")

    @property
    def weight_bytes(self) -> int:
        """The bytes of a gathered weight."""
        return 4 if self.weight_type == "fp32" else 2

    @property
    def gradient_gb(self) -> float:
        """The size of all gradients."""
        return self.trained * self.encoding.gradient_bits / 8e9

    @property
    def gathered_bytes(self) -> int:
        """The size of the weights that are gathered between machines, and that the cache holds."""
        if self.strategy in REPLICATED:
            return 0
        if self.strategy == "zero2":
            return self.trained * self.weight_bytes
        return self.parameters * self.weight_bytes


class Busy(NamedTuple):
    """The seconds for which each resource of a machine is busy.

    Attributes:
        down: The bus from a GPU to the host.
        host: The threads of a rank, which compare, condense, encrypt and add.
        up: The bus from the host to a GPU.
        local: NCCL within the machine.
    """

    gpu: float = 0.0
    down: float = 0.0
    host: float = 0.0
    link: float = 0.0
    up: float = 0.0
    local: float = 0.0
    servers: float = 0.0
    relay: float = 0.0

    @property
    def busiest(self) -> str:
        """The name of the resource with the most seconds."""
        return self._fields[self.index(max(self))]

    def scale(self, factor: float) -> Busy:
        """Return the times of ``factor`` times as much work."""
        return Busy(*(factor * seconds for seconds in self))


def add_busy(*parts: Busy) -> Busy:
    """Return the times of all parts together."""
    return Busy(*map(sum, zip(*parts, strict=True)))


def find_cached_share(machines: Machines, training: Training) -> float:
    """Return the share of the gathered weights that fits in the cache."""
    if not training.encoding.condense:
        return 0.0
    return min(machines.cache_bytes / max(training.gathered_bytes, 1), 1.0)


def time_local_call(machines: Machines, gb: float) -> float:
    """Return the seconds of NCCL's gather or reduce-scatter within a machine."""
    return gb * (1 - 1 / machines.gpus) / machines.local


def time_ring(machines: Machines, gb: float) -> Busy:
    """Return the times of NCCL's gather or reduce-scatter, in a ring through all GPUs."""
    sent = gb * (1 - 1 / (machines.count * machines.gpus))
    link = 0.0
    if machines.count > 1:
        link = sent / _find_nccl_rate(machines)
    local = 0.0
    if machines.gpus > 1:
        local = sent / machines.local
    return Busy(link=link, local=local)


def time_nccl_sum(machines: Machines, gb: float) -> Busy:
    """Return the times of NCCL's all-reduce, which sums within each machine first.

    A bus bandwidth is defined by the bytes of a ring through all GPUs, whatever NCCL really sends.
    It can therefore exceed the link.
    """
    link = time_nccl_shard_sums(machines, gb)
    if machines.nccl is not None and machines.count > 1:
        link = 2 * gb * (1 - 1 / (machines.count * machines.gpus)) * 8 / machines.nccl
    return Busy(link=link, local=2 * time_local_call(machines, gb))


def time_nccl_shard_sums(machines: Machines, gb: float) -> float:
    """Return the link's seconds in NCCL's all-reduces that have one GPU of each machine."""
    return 2 * gb * (1 - 1 / machines.count) / _find_nccl_rate(machines)


def time_gather(machines: Machines, training: Training, *, is_updated: bool) -> Busy:
    """Return the times of gradsum's gather, which is the first after an update or a later one."""
    gb = training.gathered_bytes / 1e9
    cached = gb * find_cached_share(machines, training)
    changed = 0.0
    if is_updated:
        changed = cached * training.trained * training.weight_bytes / training.gathered_bytes
    unchanged = cached - changed
    whole = gb - cached

    difference = DIFFERENCE_RATIOS[training.weight_type]
    if training.adapters:
        difference = max(difference, ADAPTER_DIFFERENCE_RATIO)
    sent = changed * difference + unchanged * UNCHANGED_RATIO + whole * _find_weight_ratio(training)
    work = (changed + whole) * CORE_SECONDS["changed gather"]
    work += unchanged * CORE_SECONDS["repeated gather"]
    remote = 1 - 1 / machines.count
    copy = _time_copy(machines, gb)
    return Busy(
        down=copy / machines.count,
        host=work / _count_shard_cores(machines),
        link=time_link(machines.link, sent * remote),
        up=copy * remote,
        local=time_local_call(machines, gb),
    )


def time_scatter(machines: Machines, training: Training) -> Busy:
    """Return the times of gradsum's reduce-scatter, for which each machine's GPUs sum first."""
    gb = training.gradient_gb
    remote = 1 - 1 / machines.count
    ratio = _find_gradient_ratio(training, machines.gpus)
    work = gb * CORE_SECONDS["scatter"] * 2 * remote  # measured where half of it is remote
    copy = _time_copy(machines, gb)
    return Busy(
        down=copy,
        host=work / _count_shard_cores(machines),
        link=time_link(machines.link, gb * remote * ratio),
        up=copy / machines.count,
        local=time_local_call(machines, gb),
    )


def takes_one_hop(machines: Machines, training: Training) -> bool:
    """Return whether each GPU sums with its counterpart on the only other machine.

    Sites, compression and GPUs that each send all of their gradients keep the servers.
    """
    if machines.count != 2 or machines.network.names_sites:
        return False
    return training.encoding.compression == "none" and not _needs_relay(machines, training)


def _needs_relay(machines: Machines, training: Training) -> bool:
    return training.strategy not in REPLICATED and machines.gpus > 1


def time_sum(machines: Machines, training: Training, *, is_grouped: bool = False) -> Busy:
    """Return the times of gradsum's all-reduce, without NCCL's calls before and after it.

    If it ``is_grouped``, the GPUs of a machine sum first under any strategy.
    """
    gb = training.gradient_gb
    threads = machines.threads
    divided = divide_gradients(machines, training)
    link = divided.link_seconds
    servers = divided.server_seconds
    copy = _time_copy(machines, gb)
    if takes_one_hop(machines, training):
        host = gb / _find_gain(threads.for_shards) * CORE_SECONDS["hop"] / machines.gpus
        return Busy(down=copy, host=host, link=link, up=copy)
    threaded = gb / _find_gain(threads.for_sums)
    if is_grouped or not _needs_relay(machines, training):
        host = threaded * CORE_SECONDS["send"] / machines.gpus
        return Busy(down=copy, host=host, link=link, up=copy, servers=servers)
    # Each GPU sends all of its gradients to the machine's relay.
    copy = gb / machines.bus
    host = threaded * CORE_SECONDS["send locally"]
    relay = threaded * (machines.gpus * CORE_SECONDS["serve locally"] + CORE_SECONDS["send"])
    relay /= threads.relay_shards
    return Busy(down=copy, host=host, link=link, up=copy, servers=servers, relay=relay)


def divide_gradients(machines: Machines, training: Training) -> DividedSum:
    """Return what each link carries in gradsum's all-reduce."""
    gb = training.gradient_gb
    if takes_one_hop(machines, training):
        return load_one_hop(machines.network, gb, find_sum_ratio(machines, training, 1))
    threads = machines.threads
    home_seconds = _time_serving(gb, threads.servers, threads.for_sums)
    spare_seconds = math.inf
    if machines.spare is not None:
        spare_seconds = time_spare(training, machines.spare)
    find_ratio = partial(find_sum_ratio, machines, training)
    return divide_sum(machines.network, Work(gb, find_ratio, home_seconds, spare_seconds))


def find_sum_ratio(machines: Machines, training: Training, count: int) -> float:
    """Return how the sum of ``count`` machines' gradients shrinks on the link."""
    summands = count * machines.gpus
    if training.strategy == "ddp":  # the only one that accumulates before it sums
        summands *= training.micro_batches
    return _find_gradient_ratio(training, summands)


def time_spare(training: Training, spare: SpareMachine) -> float:
    """Return the seconds in which a CPU machine's cores sum as many bytes as one machine pushes."""
    return _time_serving(training.gradient_gb, spare.shards, spare.threads)


def _time_serving(gb: float, servers: int, threads: int) -> float:
    """Return the seconds in which a machine's servers sum pushes, each with so many threads."""
    return gb / _find_gain(threads) * CORE_SECONDS["serve"] / servers


def _find_nccl_rate(machines: Machines) -> float:
    """Return NCCL's GB/s between machines."""
    gbps = machines.network.ring_gbps * GOODPUT
    if machines.nccl is not None:
        gbps = min(gbps, machines.nccl)
    return gbps / 8


def _time_copy(machines: Machines, gb: float) -> float:
    """Return the seconds in which a machine's GPUs copy a tensor, each of them its share."""
    return gb / machines.gpus / machines.bus


def _find_gain(threads: int) -> float:
    """Return the speedup of the host's work by so many threads (Amdahl's law)."""
    return 1 / (1 - THREADED_SHARE + THREADED_SHARE / max(threads, 1))


def _count_shard_cores(machines: Machines) -> float:
    """Return how many cores' work a machine does in a gather or scatter, whose callers help."""
    return machines.gpus * _find_gain(machines.threads.for_shards + 1)


def _find_weight_ratio(training: Training) -> float:
    """Return the bytes on the link for each byte of weights that are sent whole."""
    if not training.encoding.condense:
        return 1.0
    return estimate_bits(training.weight_type, 1) / (8 * training.weight_bytes)


def _find_gradient_ratio(training: Training, summands: int) -> float:
    """Return the same for a sum of gradients. No division has filled its low bits."""
    encoding = training.encoding
    return encoding.estimate_sent_bits(summands) / encoding.gradient_bits
