"""Predicts a job in the lab with the model of ``gradsum plan``."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from benchmarks.turns.spec import Spec
from gradsum.deploy.plan.costs import read_costs
from gradsum.deploy.plan.run import GOODPUT, LATENCY_US
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.profiles import Layer, Profile
from gradsum.scheduler.estimator.run import simulate


def predict_round(spec: Spec, costs: Path) -> float:
    """Return the predicted seconds of one sum, with all processes on this machine's cores."""
    shape = Profile("sum", (Layer("sum", (spec.nbytes // 4,), 1e-6, 1e-6),))
    rate = spec.mbit * 1e6 / 8 * GOODPUT
    cores = len(os.sched_getaffinity(0))
    cpu = replace(read_costs(costs, encrypted=spec.keys), cores=cores, shared=True)
    cluster = Cluster.equal(
        spec.workers, spec.servers, rate, latency=LATENCY_US / 1e6, processors=cpu
    )
    return simulate(shape, cluster, barrier=True).seconds
