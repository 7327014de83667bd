"""Calculates the time of a training step from the busy times of its resources.

Each strategy has one formula for NCCL and one for gradsum. They follow the order of a step: times
add where a call blocks the thread or stream that must launch the next one, and elsewhere the work
forms a pipeline, which takes as long as its slowest stage. Nothing is simulated.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from gradsum.deploy.plan.estimator.collective_times import (
    Busy,
    Machines,
    Training,
    add_busy,
    time_gather,
    time_local_call,
    time_nccl_shard_sums,
    time_nccl_sum,
    time_ring,
    time_scatter,
    time_sum,
)
from gradsum.deploy.plan.estimator.rates import LAUNCH_SHARE

LAYERS: Final = 12
"""The buckets or units of sharding in a pass. With more, a pipeline fills a little sooner."""

WINDOWS: Final = 4
"""The parts in which a layer's gather or scatter passes from one resource to the next."""

ZERO3_KEPT_PARAMETERS: Final = 10**9
"""What ZeRO-3 need not gather again for the backward pass: DeepSpeed's default limit."""


class Step(NamedTuple):
    """The seconds of a step or a part of it, and those for which each resource is busy."""

    seconds: float
    busy: Busy


def estimate_nccl(machines: Machines, training: Training) -> Step:
    """Return a step under torchrun. NCCL's calls have their own stream, and block no thread."""
    gradients = training.gradient_gb
    if training.strategy == "hsdp":
        shards = Busy(link=time_nccl_shard_sums(machines, gradients))
        return _estimate_hsdp(machines, training, shards)
    forward, backward = _split_compute(training)
    weights = time_ring(machines, training.gathered_bytes / 1e9)
    if training.strategy in ("ddp", "zero2"):
        sums = time_nccl_sum(machines, gradients)
        batch = Step(forward + _overlap(LAYERS, backward, max(sums)), sums)
        if training.strategy == "ddp":
            return _accumulate_ddp(machines, training, batch)
        return _accumulate(training, _append(batch, max(weights), weights), batch)
    again = weights.scale(_find_regathered_share(training))
    scatter = time_ring(machines, gradients)
    seconds = _overlap(LAYERS, max(weights), forward)
    seconds += _overlap(LAYERS, backward, max(again) + max(scatter))
    batch = Step(seconds, add_busy(weights, again, scatter))
    return _accumulate(training, batch, batch)


def estimate_gradsum(machines: Machines, training: Training) -> Step:
    """Return a step under ``gradsum run``, which carries all collectives between the machines."""
    if machines.count == 1:
        return estimate_nccl(machines, training)
    if training.strategy == "ddp":
        return _estimate_ddp(machines, training, time_sum(machines, training))
    if training.strategy == "hsdp":
        return _estimate_hsdp(machines, training, time_sum(machines, training))
    if training.strategy == "zero2":
        return _estimate_zero2(machines, training, time_sum(machines, training))
    first = _estimate_sharded_batch(machines, training, is_updated=True)
    later = _estimate_sharded_batch(machines, training, is_updated=False)
    return _accumulate(training, first, later)


def list_zero2_steps(
    machines: Machines, training: Training, measured: float | None = None
) -> dict[str, float]:
    """Return the seconds of ZeRO-2's step if its sums take another path than the relay.

    With "nccl", gradsum carries only the gather. With "group", the GPUs of a machine sum first.
    Other jobs have no such choice. ``measured`` is the step under torchrun.
    """
    if training.strategy != "zero2" or machines.count == 1:
        return {}
    gather = _time_whole_gather(time_gather(machines, training, is_updated=True))
    stock = measured or estimate_nccl(machines, training).seconds
    passes = stock - max(time_ring(machines, training.gathered_bytes / 1e9))
    steps = {"nccl": max(passes, training.compute) + gather}
    if machines.gpus > 1:
        forward, backward = _split_compute(training)
        sums = time_sum(machines, training, is_grouped=True)
        scatter = time_local_call(machines, training.trained * 4 / 1e9)  # always in float32
        returned = sums.up + time_local_call(machines, training.gradient_gb)
        batch = forward + scatter + sums.down + _time_service(sums)
        batch += _overlap(LAYERS, backward, returned)
        steps["group"] = training.micro_batches * batch + gather
    return steps


def bound_crossing(training: Training, step: Step) -> float:
    """Return the least seconds to which ``cross_barrier`` could shorten a step of DDP.

    The sums then also overlap with the next forward pass, but no resource has less work.
    """
    forward, _ = _split_compute(training)
    return max(step.seconds - forward, *step.busy)


def time_one_machine(machines: Machines, training: Training, compute: float) -> float:
    """Return the seconds of a step on one of the machines, if it computes for ``compute``."""
    return estimate_nccl(replace(machines, count=1), replace(training, compute=compute)).seconds


def find_compute(machines: Machines, training: Training, step: float) -> float:
    """Return the computation with which a step on one machine takes ``step`` seconds.

    NCCL's calls within the machine must take less than that.
    """
    low = 0.0
    high = step
    for _ in range(50):
        middle = (low + high) / 2
        if time_one_machine(machines, training, middle) < step:
            low = middle
        else:
            high = middle
    return high


def _estimate_ddp(machines: Machines, training: Training, sums: Busy) -> Step:
    """The GPUs scatter each bucket before it is sent, and gather all at the end of the pass."""
    forward, backward = _split_compute(training)
    local = time_local_call(machines, training.gradient_gb)
    pipeline = _overlap(LAYERS, backward, local, sums.down, _time_service(sums), sums.up, local)
    scatters_then_gathers = _overlap(LAYERS, backward, local) + local
    last = Step(forward + max(pipeline, scatters_then_gathers), sums._replace(local=2 * local))
    return _accumulate_ddp(machines, training, last)


def _accumulate_ddp(machines: Machines, training: Training, last: Step) -> Step:
    """Only the last micro-batch is summed, and its last sum takes a round trip between sites."""
    if machines.count > 1:
        last = _append(last, machines.network.round_trip, Busy())
    return _accumulate(training, last, Step(sum(_split_compute(training)), Busy()))


def _estimate_hsdp(machines: Machines, training: Training, sums: Busy) -> Step:
    """NCCL gathers and scatters within the machine, and the shards' all-reduces follow that."""
    forward, backward = _split_compute(training)
    gather = time_local_call(machines, training.parameters * training.weight_bytes / 1e9)
    scatter = time_local_call(machines, training.gradient_gb)
    within = _overlap(LAYERS, backward, gather + scatter)
    seconds = _overlap(LAYERS, gather, forward)
    seconds += _overlap(LAYERS, within, sums.down, _time_service(sums), sums.up)
    batch = Step(seconds, sums._replace(local=2 * gather + scatter))
    return _accumulate(training, batch, batch)


def _estimate_zero2(machines: Machines, training: Training, sums: Busy) -> Step:
    """Each all-reduce blocks the backward pass, and one gather follows the update."""
    forward, backward = _split_compute(training)
    # Only a bucket's upload runs beside the computation of the next one.
    seconds = forward + sums.down + _time_service(sums) + _overlap(LAYERS, backward, sums.up)
    batch = Step(seconds, sums)
    gather = time_gather(machines, training, is_updated=True)
    return _accumulate(training, _append(batch, _time_whole_gather(gather), gather), batch)


def _estimate_sharded_batch(machines: Machines, training: Training, *, is_updated: bool) -> Step:
    """Return a micro-batch of FSDP or ZeRO-3, which gather the weights for both passes."""
    forward, backward = _split_compute(training)
    gather = time_gather(machines, training, is_updated=is_updated)
    again = time_gather(machines, training, is_updated=False)
    again = again.scale(_find_regathered_share(training))
    scatter = time_scatter(machines, training)
    # One thread gathers a layer and then launches it, while the GPU computes the one before.
    seconds = _overlap(LAYERS, _time_whole_gather(gather) + LAUNCH_SHARE * forward, forward)
    seconds += _time_sharded_backward(training.strategy, backward, again, scatter)
    return Step(seconds, add_busy(gather, again, scatter))


def _time_sharded_backward(strategy: str, compute: float, gather: Busy, scatter: Busy) -> float:
    whole_gather = _time_whole_gather(gather)
    # Here a gather holds its thread only until the last window has been exchanged.
    held = _overlap(WINDOWS, gather.down, _time_exchange(gather))
    staging = scatter.local + scatter.down  # both are on the caller's stream
    whole_scatter = _overlap(WINDOWS, staging, _time_exchange(scatter), scatter.up)
    if strategy == "zero3":
        # Its scatters block the thread, but that has launched the next layer's kernels before.
        thread = max(held + LAUNCH_SHARE * compute, whole_gather) + whole_scatter
        return _overlap(LAYERS, thread, compute)
    # FSDP prefetches a layer once the GPU has finished its work, and before it launches more.
    layers = max(held + compute, whole_gather)
    if strategy == "fsdp1":
        # Its scatters wait for their gradients, and block the thread.
        return layers + whole_scatter + whole_gather / LAYERS
    # FSDP2's scatters have a thread of their own, which leaves the link to the gathers first.
    layers = max(layers, gather.local + staging)
    background = _time_exchange(scatter) + gather.link
    return _overlap(LAYERS, layers, background) + (whole_gather + staging) / LAYERS


def _time_exchange(call: Busy) -> float:
    """Return the seconds for which a thread works on its windows, and waits for their transfer."""
    return call.host + call.link


def _time_whole_gather(gather: Busy) -> float:
    return _overlap(WINDOWS, gather.down, _time_exchange(gather), gather.up, gather.local)


def _time_service(sums: Busy) -> float:
    """Return the seconds between the download and the upload, in which many slices overlap."""
    return max(sums.host, sums.relay, sums.link, sums.servers)


def _overlap(parts: int, *stages: float) -> float:
    """Return the seconds of a pipeline: its slowest stage, and one part of each other stage."""
    slowest = max(stages)
    return slowest + (sum(stages) - slowest) / parts


def _split_compute(training: Training) -> tuple[float, float]:
    """Return the seconds of a micro-batch's forward and backward computation."""
    forward = training.compute / training.micro_batches / 3
    return forward, 2 * forward


def _find_regathered_share(training: Training) -> float:
    """Return the share of the weights that the backward pass gathers again."""
    if training.strategy == "zero3":
        return max(1 - ZERO3_KEPT_PARAMETERS / training.parameters, 0.0)
    return 1.0


def _append(step: Step, seconds: float, busy: Busy) -> Step:
    return Step(step.seconds + seconds, add_busy(step.busy, busy))


def _accumulate(training: Training, one: Step, other: Step) -> Step:
    """Return a whole step, of which ``one`` is a micro-batch, and ``other`` each further one."""
    others = training.micro_batches - 1
    step = _append(one, others * other.seconds, other.busy.scale(others))
    return Step(step.seconds, step.busy._replace(gpu=training.compute))
