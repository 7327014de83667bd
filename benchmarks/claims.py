"""The central claim of each system that gradsum builds on, and its limit."""

from __future__ import annotations

from typing import Final

from benchmarks.row import Claim, Comparison
from gradsum.deploy.plan.estimator.rates import GOODPUT


def _time_link(jobs: Comparison, nbytes: float) -> float:
    return nbytes / (jobs.ours.spec.mbit * 1e6 / 8 * GOODPUT)


def _time_one_copy(jobs: Comparison) -> float:
    return _time_link(jobs, jobs.ours.spec.nbytes)


def _time_active_blocks(jobs: Comparison) -> float:
    epochs = zip(jobs.peer.summary["epochs"], jobs.ours.summary["work"], strict=True)
    return float(sum(seconds * share for seconds, share in epochs))


BYTEPS: Final = Claim(
    "BytePS",
    "Spare CPU machines beat all-reduce: a sum of 32 MB, 4 workers and 4 servers",
    "the links",
    "one copy of the tensor on a link",
    _time_one_copy,
)
BYTESCHEDULER: Final = Claim(
    "ByteScheduler",
    "Priorities hide communication: a step of a GPT-2 of 16 MB, 2 workers and 2 servers",
    "the links",
    "the transfer alone, without any computation. Scheduling cannot reach it here",
    _time_one_copy,
    baseline="FIFO",
)
HERRING: Final = Claim(
    "Herring",
    "Each machine sends one copy: a sum of 16 MB on 2 machines of 4 workers",
    "the machines and links",
    "one copy per machine",
    _time_one_copy,
)
PARALLAX: Final = Claim(
    "Parallax",
    "Sparse tables belong on servers: a step of a 1 GB table, 4 workers, Zipf ids",
    "the links",
    "a worker's own rows on its link",
    lambda jobs: _time_link(jobs, jobs.ours.summary["own_bytes"]),
)
HETPIPE: Final = Claim(
    "HetPipe",
    "Pipelines put small, slow GPUs to use: a step on 8 unequal, emulated devices",
    "the devices, by sleeping",
    "all devices always busy",
    lambda jobs: float(jobs.ours.summary["limit"]),
)
FASTMOE: Final = Claim(
    "FastMoE",
    "Expert parallelism is cheap: a step of a small Mixtral with 64 experts on 2 ranks",
    "nothing",
    "a rank's computation alone",
    None,
)
PIPETRANSFORMER: Final = Claim(
    "PipeTransformer",
    "Freezing shrinks a pipeline: 10 epochs of fine-tuning MiniLM on 2 ranks",
    "nothing; the peer is gradsum's own pipeline without freezing",
    "only the active blocks, without a bubble (estimated)",
    _time_active_blocks,
)
