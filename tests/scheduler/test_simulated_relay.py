"""Several workers on each simulated machine: through a relay, and each on its own."""

from __future__ import annotations

import pytest

from gradsum.scheduler.transfer.credit import FRAME_COST
from tests.scheduler.simulator.cluster import ADDS, Cluster
from tests.scheduler.simulator.fluid_model import optimum, service_cost
from tests.scheduler.simulator.profiles import Profile, profile
from tests.scheduler.simulator.run import simulate

RATE = 25e6
MODEL_BYTES = 8_000_000


def shaped(machines: int, servers: int, rate: float = RATE) -> Profile:
    """A model whose communication takes as long as its computation, with one worker a machine."""
    shape = profile("vgg16").shrunk(MODEL_BYTES)
    return shape.paced(shape.nbytes * service_cost(machines, servers, rate))


def test_one_worker_on_each_machine_needs_no_relay() -> None:
    cluster = Cluster.equal(4, 2, RATE, latency=1e-4, frame=1.5e-4, per_machine=1)
    flat = Cluster.equal(4, 2, RATE, latency=1e-4, frame=1.5e-4, per_machine=1, relays=False)
    seconds = simulate(shaped(4, 2), cluster).seconds
    assert seconds == simulate(shaped(4, 2), flat).seconds
    assert seconds == pytest.approx(0.479333481328, rel=1e-12)  # changes with flow control


@pytest.mark.parametrize(
    ("servers", "workers"), [pytest.param(0, 2, marks=pytest.mark.long), (2, 4)]
)
def test_a_relay_saves_the_link_what_the_fluid_model_says(servers: int, workers: int) -> None:
    """Links are slow here, so the additions do not count."""
    shape = shaped(4, servers)
    relayed = simulate(shape, Cluster.equal(4, servers, RATE, per_machine=workers))
    flat = simulate(shape, Cluster.equal(4, servers, RATE, per_machine=workers, relays=False))
    once, often = (optimum(shape, 4, servers, RATE / copies) for copies in (1, workers))
    assert 0.8 < flat.seconds / relayed.seconds / (often / once) < 1.1
    frames = 1 + FRAME_COST / relayed.slice_bytes
    for one, all_copies in zip(relayed.carried, flat.carried, strict=True):
        assert all_copies[0] == pytest.approx(workers * one[0], rel=0.05)
    if not servers:
        assert relayed.carried[0][0] == pytest.approx(1.5 * MODEL_BYTES * frames, rel=0.05)


def test_on_fast_links_a_step_takes_as_long_as_the_additions() -> None:
    shape = profile("vgg16").paced(1e-3)
    for relays in (True, False):
        cluster = Cluster.equal(2, 0, 1e12, per_machine=8, relays=relays)
        adding = 7 * shape.nbytes / ADDS
        assert adding < simulate(shape, cluster).seconds < 1.1 * adding


def test_the_hand_over_takes_the_relay_a_frame_for_each_worker() -> None:
    shape, size = profile("resnet50").paced(1e-3), 1 << 20
    cluster = Cluster.equal(2, 0, 1e12, frame=0.01, per_machine=4)
    frames = 2 * 4 * shape.nbytes / size
    assert simulate(shape, cluster, slice_bytes=size).seconds > frames * 0.01


def test_workers_of_a_single_machine_share_its_server() -> None:
    shape = profile("resnet50").paced(0.1)
    fast, slow = (simulate(shape, Cluster.equal(1, 0, rate, per_machine=4)) for rate in (1e9, 1e7))
    assert fast == slow
    assert fast.carried == ((0.0, 0.0),)
    assert fast.seconds > 0.1
