"""Jobs whose slices are large enough to be condensed, among processes of all levels.

Each is a usual job with all sizes multiplied, so it has about as many frames and faults.
"""

from __future__ import annotations

import random
from dataclasses import replace

from gradsum.proto.condensing import EVERYTHING, NOTHING, ZERO_ROWS
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.plan.table import TensorSpec
from tests.sim.machines import settle
from tests.sim.oracle import VARIED
from tests.sim.running import BITS, running
from tests.sim.workload import Job, draw

SCALE = 550
"""The smallest slice, of 8 bytes, gets whole blocks, a row that forms none, and a rest."""
WIRES = ("float32", "float32", "float32", "bfloat16", "bfloat16", "int32")
MIXED = (EVERYTHING, EVERYTHING, ZERO_ROWS, NOTHING)
EXACT_RANKS = 4  # whose sums fit into a bfloat16


def draw_large(seed: int) -> Job:
    """Return the job of a seed: in turn a plain one, one with relays, and one with running values.

    Most lose members.
    """
    losses = seed % 4 != 3
    job = running(seed, losses=losses) if seed % 3 == 2 else draw(seed, losses=losses)
    return enlarge(settle(job, seed) if seed % 3 == 1 else job)


def enlarge(job: Job) -> Job:
    """Return the job with larger tensors, slices and budgets, and mostly with floats."""
    rng = random.Random(job.seed ^ 0xB16)

    def enlarge_tensor(spec: TensorSpec) -> TensorSpec:
        spec = spec._replace(shape=(spec.elements * SCALE,))
        if spec.policy.op == STATE:
            return spec._replace(dtype="float32", wire="float32")
        wire = rng.choice(WIRES)
        if wire == "bfloat16" and job.workers > EXACT_RANKS:
            wire = "float32"
        dtype = "float32" if wire == "bfloat16" else wire
        return spec._replace(name=VARIED + spec.name, dtype=dtype, wire=wire)

    return replace(
        job,
        scale=SCALE,
        levels=rng.choice(((EVERYTHING,), MIXED)),
        slice_bytes=job.slice_bytes * SCALE,
        window=job.window * SCALE // 8,  # a frame's fixed cost no longer fills it
        skew=job.skew and job.skew * SCALE // 8,
        park=job.park * SCALE,
        additions=min(job.additions, BITS["float32"] // job.workers - 1),
        early=[enlarge_tensor(spec) for spec in job.early],
        late=[(window, enlarge_tensor(spec)) for window, spec in job.late],
        absent={(VARIED + name, rank, version) for name, rank, version in job.absent},
    )


def draw_process(job: Job, incarnation: int) -> tuple[int, bool]:
    """Return a process's level of condensing, and whether it can share memory."""
    rng = random.Random(f"{job.seed} {incarnation}")
    return rng.choice(job.levels), rng.random() < 0.6
