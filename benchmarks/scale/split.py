"""The formulas of the scale model for split models, whose tokens cross the link."""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from benchmarks.scale import costs
from benchmarks.scale.costs import BLOCK_BYTES, BLOCKS, SCALE, Cost
from benchmarks.scale.machines import CORE_SECONDS, Machine
from gradsum.deploy.plan.estimator.rates import GOODPUT

KINDS: Final = {"pipeline": "a pipeline", "experts": "experts"}

GPU_BYTES: Final = 8192 * 2 * 4096  # of the hidden states in bfloat16 of one GPU's tokens in a step
LAYERS: Final = 32
STAGES: Final = 2
MICROBATCHES: Final = 8
EXPERT_WIDTH: Final = 2048  # so that the routing takes as little of a token's bytes as at full size
ALL_TO_ALLS: Final = 4  # of a layer: there and back, in both passes


def count_tokens(machine: Machine, kind: str) -> int:
    """Return the tokens that a rank sends in one call, for all GPUs of its machine."""
    nbytes = machine.gpus * GPU_BYTES / SCALE
    if kind == "experts":
        return round(nbytes * LAYERS / BLOCKS / (2 * EXPERT_WIDTH))
    # A GPU has half of the layers, and so twice the tokens.
    return round(nbytes * STAGES / MICROBATCHES / (2 * costs.WIDTH))


def count_sent(machine: Machine, kind: str, blocks: int = BLOCKS) -> int:
    """Return the bytes that a machine sends in a step, before condensing. It receives as many."""
    if kind == "experts":
        return blocks * ALL_TO_ALLS * count_tokens(machine, kind) * 2 * EXPERT_WIDTH
    return MICROBATCHES * count_tokens(machine, kind) * 2 * costs.WIDTH


def list_costs(machine: Machine) -> dict[str, Cost]:
    """Return the cost of each charge at full size."""
    gpus = machine.gpus
    local = 0.0
    if gpus > 1 and machine.local is not None:
        local = (1 - 1 / gpus) / gpus / machine.local
    link = min(machine.link * GOODPUT, machine.nccl or math.inf) / 8
    cores = gpus * costs.compute_gain(machine, costs.count_shard_threads(machine) + 1)
    # A reduce-scatter between two machines sends half of its tensor, and receives half.
    host = Cost("host", CORE_SECONDS["scatter"] / cores)
    shared = costs.list_costs(machine, "fsdp")
    return {
        **{charge: shared[charge] for charge in ("forward", "backward", "download", "upload")},
        "all-to-all": Cost("link", max(1 / link, local)),
        "local all-to-all": Cost("local", local),
        "encrypt": host,
        "decrypt": host,
    }


def expect_bytes(
    machine: Machine, kind: str, blocks: int = BLOCKS, *, encrypts: bool
) -> Counter[str]:
    """Return the bytes that each charge must see in a step."""
    expected = Counter(forward=blocks * BLOCK_BYTES, backward=blocks * BLOCK_BYTES)
    charges = ["download", "upload"]
    if encrypts:
        charges += ["encrypt", "decrypt"]
    if kind == "experts":
        charges = [*charges, "local all-to-all"] if encrypts else ["all-to-all"]
    expected.update(dict.fromkeys(charges, count_sent(machine, kind, blocks)))
    return expected
