"""Predicts a job in the lab with the model of ``gradsum plan``."""

from __future__ import annotations

from benchmarks.turns.spec import Spec
from gradsum.deploy.plan import FRAME_US, GOODPUT, LATENCY_US
from gradsum.scheduler.simulator.cluster import Cluster
from gradsum.scheduler.simulator.profiles import Layer, Profile
from gradsum.scheduler.simulator.run import simulate


def predict_round(spec: Spec) -> float:
    """Return the predicted seconds of one sum. Nothing measured in the lab is used."""
    shape = Profile("sum", (Layer("sum", (spec.nbytes // 4,), 1e-6, 1e-6),))
    rate = spec.mbit * 1e6 / 8 * GOODPUT
    cluster = Cluster.equal(
        spec.workers, spec.servers, rate, latency=LATENCY_US / 1e6, frame=FRAME_US / 1e6
    )
    return simulate(shape, cluster, barrier=True).seconds
