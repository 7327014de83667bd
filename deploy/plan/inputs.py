"""Turns the options of ``gradsum plan`` into a job, and fills in what they omit."""

from __future__ import annotations

import argparse
import math
from dataclasses import dataclass, replace
from typing import Final

from gradsum.deploy.plan import options as defaults
from gradsum.deploy.plan.estimator.collective_times import Machines, Threads, Training
from gradsum.deploy.plan.estimator.link_bytes import Encoding
from gradsum.deploy.plan.estimator.step_times import find_compute, time_one_machine
from gradsum.deploy.plan.models import Model, read_model
from gradsum.deploy.plan.network import read_network
from gradsum.deploy.service.daemons import count_servers
from gradsum.errors import ConfigError
from gradsum.system.payload_threads import share_cores

GIB: Final = 1 << 30

CACHE_FRACTION: Final = 0.25
"""The share of the memory that the cache takes by default."""

MAX_CACHE_FRACTION: Final = 0.5
"""The largest share that the plan recommends for it."""

COMPUTE_SECONDS_PER_PARAMETER: Final = 5 / 8e9
"""Of a micro-batch: about 4,096 tokens on a GPU that sustains 40 TFLOP/s."""

LOCAL_RATES: Final = {"pcie": 10.0, "nvlink": 200.0}
"""NCCL's assumed bus bandwidth within a machine in GB/s."""

TIME_RANGE_MS: Final = (0.1, 86_400_000.0)

MAX_PCIE_RATE: Final = 64.0
_MAX_LOCAL_RATES: Final = {"pcie": MAX_PCIE_RATE, "nvlink": 1800.0}  # the fastest generation's
_TIMING_NOISE: Final = 0.1  # by which a step on several machines may seem faster than on one


@dataclass(frozen=True, slots=True)
class Inputs:
    """A job with all of its values.

    Attributes:
        interconnect: A key of LOCAL_RATES, or "measured".
        sets_cache: Whether the cache's limit differs from the default, and so needs its flag.
        nccl_seconds: The measured step under NCCL.
        is_timed: Whether the computation's time was given, and not guessed.
    """

    machines: Machines
    training: Training
    vcpus: int
    memory: int
    interconnect: str
    sets_cache: bool
    nccl_seconds: float | None
    is_timed: bool


def read_inputs(args: argparse.Namespace) -> Inputs:
    """Return the job of the options. Raise ConfigError if they contradict each other."""
    gpus = args.workers_per_machine
    vcpus = args.vcpus or defaults.VCPUS_PER_GPU * gpus
    if vcpus < gpus:
        raise ConfigError(
            f"--vcpus {vcpus} is less than one for each of {gpus} GPUs",
            hint="give the vCPUs of a whole machine, and its GPUs with --workers-per-machine",
        )
    count = args.workers
    memory = args.memory or defaults.GIB_PER_GPU * GIB * gpus
    model = read_model(args)
    training = _read_training(args, model)
    cache_bytes = _choose_cache_bytes(args, training, memory)
    network = read_network(args)
    interconnect, local = _read_interconnect(args)
    machines = Machines(
        count=count,
        gpus=gpus,
        link=min(network.machines),
        bus=args.bus,
        local=local,
        threads=_plan_threads(gpus, vcpus),
        cache_bytes=cache_bytes,
        network=network,
        nccl=args.nccl_gbps,
    )
    sets_cache = cache_bytes != int(CACHE_FRACTION * memory)
    nccl_seconds = _read_seconds("--nccl-step-ms", args.nccl_step_ms)
    is_timed = any((args.step_ms, args.compute_ms, model.seconds))
    inputs = Inputs(
        machines, training, vcpus, memory, interconnect, sets_cache, nccl_seconds, is_timed
    )
    if step := _read_seconds("--step-ms", args.step_ms):
        inputs = _fit_step(inputs, step, may_choose_nvlink=args.interconnect is None)
    return _fit_nccl_step(inputs, args)


def _read_training(args: argparse.Namespace, model: Model) -> Training:
    adapters = None
    if args.lora is not None:
        adapters = args.lora.parameters or math.ceil(args.lora.share * model.parameters)
        if adapters >= model.parameters:
            raise ConfigError(
                f"--lora {adapters:,} is not less than the model's {model.parameters:,} parameters",
                hint="give only the adapters with --lora, and the whole model with --parameters",
            )
    compute = _read_seconds("--compute-ms", args.compute_ms)
    if compute is None:
        batch = model.seconds or COMPUTE_SECONDS_PER_PARAMETER * model.parameters
        compute = batch * args.micro_batches
    encoding = _read_encoding(args)
    return Training(
        args.strategy, model.parameters, adapters, encoding, args.micro_batches, compute
    )


def _read_encoding(args: argparse.Namespace) -> Encoding:
    precision = args.precision or ("amp" if args.strategy == "ddp" else "bf16")
    return Encoding(precision, args.compression, not args.no_condense)


def _read_seconds(flag: str, milliseconds: float | None) -> float | None:
    if milliseconds is None:
        return None
    least, most = TIME_RANGE_MS
    if not least <= milliseconds <= most:
        raise ConfigError(
            f"{flag} {milliseconds:g} is not a time from {least:g} ms to a day",
            hint="give milliseconds, or add a unit as in 0.5s",
        )
    return milliseconds / 1e3


def _read_interconnect(args: argparse.Namespace) -> tuple[str, float]:
    if isinstance(args.interconnect, float):
        return "measured", args.interconnect
    name = args.interconnect or "pcie"
    return name, LOCAL_RATES[name]


def _plan_threads(gpus: int, vcpus: int) -> Threads:
    servers = count_servers(vcpus - gpus, has_busy_relay=gpus == 1)
    return Threads(
        for_shards=share_cores(vcpus, gpus, 0),
        for_sums=share_cores(vcpus, gpus, servers),
        servers=servers,
        relay_shards=count_servers(vcpus - gpus),
    )


def _choose_cache_bytes(args: argparse.Namespace, training: Training, memory: int) -> int:
    """Return the user's limit, or the default one unless a higher one lets the model fit."""
    default = int(CACHE_FRACTION * memory)
    if "--gather-cache-bytes" in args.given:
        limit: int | None = args.gather_cache_bytes
        if limit is not None and limit > memory:
            raise ConfigError(
                f"--gather-cache-bytes {limit / GIB:g}GiB is more than "
                f"--memory {memory / GIB:g}GiB",
                hint="lower the limit, or give the machine's memory",
            )
        return default if limit is None else limit
    needed = training.gathered_bytes
    # ZeRO-3 may group the weights differently in each pass. Saves and exports add up to a quarter.
    copies = 2 if training.strategy == "zero3" else 1
    most = int(MAX_CACHE_FRACTION * memory)
    if copies * needed <= default or needed > most or args.no_condense:
        return default
    return min(math.ceil(max(copies, 1.25) * needed / GIB) * GIB, most)


def _fit_step(inputs: Inputs, step: float, *, may_choose_nvlink: bool) -> Inputs:
    """Divide a step on one machine into the computation and NCCL's calls within the machine."""
    machines = inputs.machines
    training = inputs.training
    if inputs.interconnect == "measured":
        least = time_one_machine(machines, training, 0.0)
        if least >= step:
            raise ConfigError(
                f"--step-ms {step * 1e3:g} is less than the {least * 1e3:.0f} ms that NCCL takes "
                f"within one machine at --interconnect {machines.local:g}",
                hint="correct one of them; if that time is only the computation, use --compute-ms",
            )
        compute = find_compute(machines, training, step)
        return replace(inputs, training=replace(training, compute=compute))
    # Calls that overlap with the computation hardly show in a step. Solving for the computation
    # would therefore magnify any error of the assumed rate, so both shrink by the same factor.
    factor = step / time_one_machine(machines, training, step)
    local = machines.local / factor
    if local <= _MAX_LOCAL_RATES[inputs.interconnect]:
        machines = replace(machines, local=local)
        return replace(inputs, machines=machines, training=replace(training, compute=factor * step))
    if may_choose_nvlink:
        machines = replace(machines, local=LOCAL_RATES["nvlink"])
        inputs = replace(inputs, machines=machines, interconnect="nvlink")
        return _fit_step(inputs, step, may_choose_nvlink=False)
    raise ConfigError(
        f"--step-ms {step * 1e3:g} is too short for this model, since NCCL would need "
        f"{local:.0f} GB/s within one machine, more than --interconnect {inputs.interconnect} has",
        hint="give the whole step in milliseconds or as in 5s, or correct --interconnect",
    )


def _fit_nccl_step(inputs: Inputs, args: argparse.Namespace) -> Inputs:
    """Make sure that the computation fits into the measured step under NCCL."""
    measured = inputs.nccl_seconds
    if measured is None:
        return inputs
    for flag, milliseconds in (("--step-ms", args.step_ms), ("--compute-ms", args.compute_ms)):
        if milliseconds is not None and args.nccl_step_ms < (1 - _TIMING_NOISE) * milliseconds:
            raise ConfigError(
                f"--nccl-step-ms {args.nccl_step_ms:g} is less than {flag} {milliseconds:g}",
                hint="measure both with the same batch for each GPU, and add a unit as in 5s",
            )
    compute = min(inputs.training.compute, measured)
    return replace(inputs, training=replace(inputs.training, compute=compute))
