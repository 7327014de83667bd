"""The formulas of the scale model: what each charge costs, and which bytes it must see in a step.

A charge is one kind of work on one resource. One rank stands for all ranks of its machine, so the
bytes are those of the whole machine. Seconds are real, and bytes are ``SCALE`` times too few.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import Final, NamedTuple
from unittest.mock import patch

from benchmarks.scale.machines import CORE_SECONDS, Machine
from gradsum.deploy.plan.estimator.rates import GOODPUT
from gradsum.deploy.service.daemons import count_servers
from gradsum.settings.table import Settings
from gradsum.system import machine_limits, payload_threads

MODEL_GB: Final = 16  # 8B weights in bfloat16
BLOCKS: Final = 12
BLOCK_BYTES: Final = 2 * 512**2
WIDTH: Final = 510  # leaves room for the bias, which would otherwise need a fifth window
WINDOWS: Final = 4  # of a block, as for a layer at full size
STAGING_BYTES: Final = 4 << 20
SCALE: Final = MODEL_GB * 1e9 / (BLOCKS * BLOCK_BYTES)
KEPT_BLOCKS: Final = 3  # that ZeRO-3 does not gather again for the backward pass

KINDS: Final = {
    "fsdp": "FSDP2",
    "lora": "FSDP2 that trains only biases",
    "fsdp1": "FSDP1",
    "ddp": "DDP",
    "hsdp": "HSDP",
    "zero2": "ZeRO-2",
    "zero3": "ZeRO-3",
}
RESOURCES: Final = ("gpu", "down", "host", "link", "up", "local", "servers", "relay")


class Cost(NamedTuple):
    """The resource that a charge occupies, and for how long."""

    resource: str
    seconds_per_gb: float


class Calls(NamedTuple):
    """The bytes of the whole tensors in a step's collectives between the machines."""

    changed: int = 0  # gathered after an update
    repeated: int = 0  # gathered without one
    scattered: int = 0
    summed: int = 0


def scale_link(machine: Machine) -> float:
    """Return the Mbit/s of the emulated link."""
    return machine.link * 1e3 / SCALE


def compute_gain(machine: Machine, threads: int) -> float:
    """Return the speedup of the host's work if so many threads divide what can be divided."""
    return round(1 / (1 - machine.threaded + machine.threaded / max(threads, 1)), 1)


def count_shard_threads(machine: Machine) -> int:
    """Return the payload threads for a rank's gathers, scatters and sums in one hop."""
    if machine.threads is not None:
        return machine.threads
    settings = Settings(collectives="all", local_size=machine.gpus)
    with patch.object(machine_limits, "cores", return_value=machine.vcpus):
        return payload_threads.count_payload_threads(settings, is_worker=True)


def uses_relay(machine: Machine, kind: str) -> bool:
    """Return whether each GPU sends a whole all-reduce, as for callers other than DDP and FSDP2."""
    return machine.gpus > 1 and kind not in ("ddp", "hsdp")


def takes_one_hop(machine: Machine, kind: str, sums: str = "") -> bool:
    """Return whether each GPU sums with its counterpart on the other machine, without servers."""
    return sums != "group" and not uses_relay(machine, kind)


def list_costs(machine: Machine, kind: str, sums: str = "") -> dict[str, Cost]:
    """Return the cost of each charge at full size. ``sums`` is the option of ``ScaledSteps``."""
    gpus = machine.gpus
    within = math.inf
    if gpus > 1 and machine.local is not None:
        within = machine.local
    local = (1 - 1 / gpus) / within
    link = min(machine.link * GOODPUT, machine.nccl or math.inf) / 8
    tree = 1 / link
    if kind != "hsdp":  # whose all-reduces have one GPU on each machine
        if machine.nccl:  # a bus bandwidth counts the bytes of a ring through all GPUs
            tree = 2 * (1 - 1 / (2 * gpus)) * 8 / machine.nccl
        tree = max(tree, 2 * local)
    cores = gpus * compute_gain(machine, count_shard_threads(machine) + 1)  # the caller works too
    if takes_one_hop(machine, kind, sums):
        sum_costs = _list_hop_costs(machine)
    else:
        sum_costs = _list_sum_costs(machine, "ddp" if sums == "group" else kind)
    return {
        "forward": Cost("gpu", machine.compute / 3 / MODEL_GB),
        "backward": Cost("gpu", machine.compute * 2 / 3 / MODEL_GB),
        "ring": Cost("link", (1 - 1 / (2 * gpus)) / min(link, within)),
        "tree": Cost("link", tree),
        "local gather": Cost("local", local),
        "local scatter": Cost("local", local),
        "download": Cost("down", 1 / gpus / machine.bus),
        "upload": Cost("up", 1 / gpus / machine.bus),
        "changed gather": Cost("host", CORE_SECONDS["changed gather"] / cores),
        "repeated gather": Cost("host", CORE_SECONDS["repeated gather"] / cores),
        "scatter": Cost("host", CORE_SECONDS["scatter"] / cores),
        **sum_costs,
    }


def _list_hop_costs(machine: Machine) -> dict[str, Cost]:
    """Return the charges of sums in one hop, whose thread waits for those of the exchange."""
    cores = machine.gpus * compute_gain(machine, count_shard_threads(machine))
    half = Cost("host", CORE_SECONDS["hop"] / 2 / cores)
    return {"hop send": half, "hop add": half}


def _list_sum_costs(machine: Machine, kind: str) -> dict[str, Cost]:
    """Return the charges of all-reduces on the service, whose callers wait for their threads."""
    gpus = machine.gpus
    # gradsum run divides the cores before it knows the script, and expects the GPUs to sum first.
    servers = count_servers(machine.vcpus - gpus, has_busy_relay=gpus == 1)
    gain = compute_gain(machine, payload_threads.share_cores(machine.vcpus, gpus, servers))
    costs = {"serve": Cost("servers", CORE_SECONDS["serve"] / servers / gain)}
    if not uses_relay(machine, kind):
        return costs | {"send": Cost("host", CORE_SECONDS["send"] / gpus / gain)}
    relay = gpus * CORE_SECONDS["serve locally"] + CORE_SECONDS["send"]
    shards = count_servers(machine.vcpus - gpus)
    rest = (1 - 1 / gpus) / machine.bus  # beyond a GPU's share, for which every copy is charged
    return costs | {
        "send": Cost("host", CORE_SECONDS["send locally"] / gain),
        "relay": Cost("relay", relay / shards / gain),
        "whole download": Cost("down", rest),
        "whole upload": Cost("up", rest),
    }


def count_calls(kind: str, blocks: int) -> Calls:
    """Return what a step of this kind gathers, scatters and all-reduces."""
    block = 2 * (WIDTH**2 + WIDTH)
    model = blocks * block
    return {
        "fsdp": Calls(model, model, model),
        "lora": Calls(repeated=2 * model, scattered=blocks * 2 * WIDTH),
        "fsdp1": Calls(model, model, model),
        "ddp": Calls(summed=2 * model),
        "hsdp": Calls(summed=model),
        "zero2": Calls(changed=model, summed=model),
        "zero3": Calls(model, max(blocks - KEPT_BLOCKS, 0) * block, model),
    }[kind]


def expect_bytes(
    machine: Machine, kind: str, system: str, blocks: int = BLOCKS, sums: str = ""
) -> Counter[str]:
    """Return the bytes that each charge must see in a step of ``gradsum`` or of ``nccl``."""
    changed, repeated, scattered, summed = count_calls(kind, blocks)
    gathered = changed + repeated
    expected = Counter(forward=blocks * BLOCK_BYTES, backward=blocks * BLOCK_BYTES)
    if kind == "hsdp":
        expected.update({"local gather": 2 * summed, "local scatter": summed})
    if system == "nccl":
        expected.update(ring=gathered + scattered, tree=summed)
        return expected
    expected.update({"changed gather": changed, "repeated gather": repeated, "scatter": scattered})
    expected.update({"local gather": gathered, "local scatter": scattered})
    expected.update(download=gathered // 2 + scattered, upload=(gathered + scattered) // 2)
    charges = ["download", "send", "serve", "upload"]
    if takes_one_hop(machine, kind, sums):
        charges = ["download", "hop send", "hop add", "upload"]
    if sums == "nccl":
        charges = ["tree"]
    elif sums == "group":  # which scatters 16-bit values as float32
        expected.update({"local scatter": 2 * summed, "local gather": summed})
    elif uses_relay(machine, kind):
        charges += ["whole download", "relay", "whole upload"]
    elif kind == "ddp":
        charges += ["local scatter", "local gather"]
    expected.update(dict.fromkeys(charges, summed))
    return expected
