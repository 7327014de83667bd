"""Predicts jobs with the simulator of the tests, and fits its costs to measured jobs."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import linear_regression
from typing import Final

from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing
from gradsum.deploy.plan.estimator.link_bytes import Encoding
from gradsum.deploy.plan.estimator.rates import GOODPUT
from tests.scheduler.simulator.cluster import Cluster
from tests.scheduler.simulator.costs import ProcessCosts, read_costs
from tests.scheduler.simulator.fluid_model import fifo, optimum
from tests.scheduler.simulator.profiles import Layer, Profile, profile
from tests.scheduler.simulator.ratios import compute_ratios
from tests.scheduler.simulator.run import simulate

_LATENCY: Final = 100e-6  # seconds from one machine to another


def predict_round(spec: Spec, costs: Path) -> float:
    """Return the predicted seconds of one sum, with all processes on this machine's cores."""
    shape = Profile("sum", (Layer("sum", (spec.nbytes // 4,), 1e-6, 1e-6),))
    return simulate(shape, _model_lab(spec, costs), barrier=True).seconds


def predict_gain(plain: Timing, costs: Path) -> float:
    """Return the predicted speedup of ``cross_barrier``, from the layers of a job without it."""
    shape = _read_layers(plain)
    lab = _model_lab(plain.spec, costs)
    return simulate(shape, lab, barrier=True).seconds / simulate(shape, lab).seconds


def compute_best_gain(plain: Timing) -> float:
    """Return the speedup of ideal priorities over ideal FIFO, for a job's measured layers."""
    spec = plain.spec
    job = _read_layers(plain), spec.workers, spec.servers, spec.mbit * 1e6 / 8 * GOODPUT
    ratios = compute_ratios(_find_encoding(spec), spec.workers)
    return fifo(*job, ratios) / optimum(*job, ratios)


def _find_encoding(spec: Spec) -> Encoding:
    condense = dict(spec.settings).get("CONDENSE") not in ("0", "false")
    precision = dict(spec.options).get("precision", "fp32")
    divide_last = dict(spec.settings).get("DIVIDE_LAST") not in ("0", "false")
    return Encoding(precision, condense=condense, divide_last=divide_last)


def _read_layers(job: Timing) -> Profile:
    layers = [
        Layer(layer["name"], tuple(layer["tensors"]), layer["forward"], layer["backward"])
        for layer in job.summary["layers"]
    ]
    return Profile("measured", tuple(layers))


def simulate_step(spec: Spec, model: str, compute: float, costs: Path) -> tuple[float, float]:
    """Return a model's simulated step on machines with ample cores, and the best possible one."""

    def speed_up(role: ProcessCosts) -> ProcessCosts:
        return replace(role, protocol=replace(role.protocol, frame=1e-6))

    measured = read_costs(costs)
    worker = speed_up(measured.worker)
    server = speed_up(measured.server)
    cpu = replace(measured, worker=worker, server=server, shards=4, io_threads=4)
    rate = spec.mbit * 1e6 / 8 * GOODPUT
    cluster = Cluster.equal(
        spec.workers, spec.servers, rate, latency=spec.delay, processors=cpu, encoding=Encoding()
    )
    shape = profile(model).paced(compute)
    best = optimum(shape, spec.workers, spec.servers, rate, cluster.ratios)
    return simulate(shape, cluster).seconds, best


def fit_costs(timings: Sequence[Timing]) -> dict[str, float]:
    """Fit lines to the CPU times of jobs with different slice sizes, which must not condense.

    Returns the costs by their paths in the simulator's file, such as ``worker.io.s_per_gb``.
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
        latency=_LATENCY,
        per_machine=spec.per_machine,
        processors=cpu,
        encoding=_find_encoding(spec),
    )
