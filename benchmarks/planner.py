"""Predicts jobs with the model of ``gradsum plan``, and fits its costs to measured jobs."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import linear_regression
from typing import Final

from benchmarks.harness.errors import Failed
from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing
from gradsum.deploy.plan.costs import read_costs
from gradsum.deploy.plan.options import LATENCY_US
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.fluid_model import fifo, optimum
from gradsum.scheduler.estimator.link_bytes import Encoding
from gradsum.scheduler.estimator.profiles import Layer, Profile, parse
from gradsum.scheduler.estimator.rates import GOODPUT
from gradsum.scheduler.estimator.run import simulate

_WITHIN: Final = 120  # seconds for ``gradsum plan``


def predict_round(spec: Spec, costs: Path) -> float:
    """Return the predicted seconds of one sum, with all processes on this machine's cores."""
    shape = Profile("sum", (Layer("sum", (spec.nbytes // 4,), 1e-6, 1e-6),))
    return simulate(shape, _model_lab(spec, costs), barrier=True).seconds


def predict_gain(plain: Timing, costs: Path) -> float:
    """Return the predicted speedup of ``cross_barrier``, from the layers of a job without it."""
    shape = _read_layers(plain)
    lab = _model_lab(plain.spec, costs)
    return simulate(shape, lab, barrier=True).seconds / simulate(shape, lab).seconds


def predict_step(job: Timing, costs: Path) -> float:
    """Return the predicted seconds of a DDP step, from the measured layers of its one bucket."""
    layers = _read_layers(job).layers
    forward, backward = sum(it.forward for it in layers), sum(it.backward for it in layers)
    bucket = Layer("bucket", (job.spec.nbytes // 4,), forward, backward)
    return simulate(Profile("ddp", (bucket,)), _model_lab(job.spec, costs), barrier=True).seconds


def compute_best_gain(plain: Timing) -> float:
    """Return the speedup of ideal priorities over ideal FIFO, for a job's measured layers."""
    spec = plain.spec
    job = _read_layers(plain), spec.workers, spec.servers, spec.mbit * 1e6 / 8 * GOODPUT
    ratios = _find_encoding(spec).compute_ratios(spec.workers)
    return fifo(*job, ratios) / optimum(*job, ratios)


def _find_encoding(spec: Spec) -> Encoding:
    condense = dict(spec.settings).get("CONDENSE") not in ("0", "false")
    precision = dict(spec.options).get("precision", "fp32")
    return Encoding(precision, condense=condense, divide_last=("DIVIDE_LAST", "1") in spec.settings)


def _read_layers(job: Timing) -> Profile:
    return parse(json.dumps(job.summary["layers"]), "the measured layers")


def plan_step(spec: Spec, model: str, compute: float, tree: Path) -> tuple[float, float]:
    """Run ``gradsum plan`` for machines with ample cores; return its step and the best possible."""
    words = [sys.executable, "-m", "gradsum", "plan", "--json", f"--model={model}"]
    words += [f"--workers={spec.workers}", f"--servers={spec.servers}", f"--gbps={spec.mbit / 1e3}"]
    words += [f"--latency-us={spec.delay * 1e6}", f"--step-ms={compute * 1e3}"]
    words += ["--shards=4", "--io-threads=4", "--frame-us=1"]
    env = os.environ | {"PYTHONPATH": str(tree / "src")}
    try:
        (row,) = json.loads(subprocess.check_output(words, env=env, timeout=_WITHIN))["rows"]
    except subprocess.SubprocessError as error:
        raise Failed(str(error)) from None
    return row["seconds"], row["best_seconds"]


def fit_costs(timings: Sequence[Timing]) -> dict[str, float]:
    """Fit lines to the CPU times of jobs with different slice sizes, which must not condense.

    Returns the costs by their paths in the planner's file, such as ``worker.io.s_per_gb``.
    """
    frames = [math.ceil(job.nbytes / job.slice_bytes) / job.nbytes * 1e9 for job in timings]
    costs = {}
    for role in ("worker", "server"):
        total, io = (
            [job.compute_median(f"{role}s_{clock}") / job.wire_gb for job in timings]
            for clock in ("cpu", "io")
        )
        protocol = [whole - part for whole, part in zip(total, io, strict=True)]
        for thread, per_gb in {"protocol": protocol, "io": io}.items():
            frame, byte = linear_regression(frames, per_gb)
            costs[f"{role}.{thread}.us_per_frame"] = round(max(frame, 0) * 1e6, 1)
            costs[f"{role}.{thread}.s_per_gb"] = round(max(byte, 0), 3)
    return costs


def _model_lab(spec: Spec, costs: Path) -> Cluster:
    rate = spec.mbit * 1e6 / 8 * GOODPUT
    cores = len(os.sched_getaffinity(0))
    cpu = replace(read_costs(costs, encrypted=spec.keys), cores=cores, shared=True)
    return Cluster.equal(
        spec.machines,
        spec.servers,
        rate,
        latency=LATENCY_US / 1e6,
        per_machine=spec.per_machine,
        processors=cpu,
        encoding=_find_encoding(spec),
    )
