"""The scheduler on virtual time: against closed formulas, the fluid model, and itself."""

from __future__ import annotations

import functools
import random

import pytest

from gradsum.errors import ConfigError
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from tests.scheduler.simulator import cluster as clusters
from tests.scheduler.simulator.clock import Deadlock, Event, VirtualClock
from tests.scheduler.simulator.closed_form import shares
from tests.scheduler.simulator.cluster import Cluster
from tests.scheduler.simulator.costs import Cost
from tests.scheduler.simulator.fluid_model import optimum, service_cost
from tests.scheduler.simulator.job import SliceVersion, build_job
from tests.scheduler.simulator.members import SimulatedClient, SimulatedServer
from tests.scheduler.simulator.network import Network, SimulatedMachine
from tests.scheduler.simulator.profiles import Layer, Profile, profile
from tests.scheduler.simulator.run import simulate
from tests.scheduler.simulator.threads import SimulatedThread

RATE = 25e6
MODEL_BYTES = 32_000_000
LONG = pytest.mark.long


def shaped(name: str, workers: int, servers: int, busy: float = 1.0) -> Profile:
    """A model whose communication is ``busy`` times its computation."""
    shape = profile(name).shrunk(MODEL_BYTES)
    return shape.paced(shape.nbytes * service_cost(workers, servers, RATE) / busy)


@functools.cache
def simulate_baseline(shape):
    """Return the step time with 4 workers and 4 servers, which several tests compare with."""
    return simulate(shape, Cluster.equal(4, 4, RATE)).seconds


def test_events_happen_in_order_and_a_clock_without_any_is_stuck() -> None:
    clock, seen = VirtualClock(), list[tuple[float, str]]()
    for when, what in ((2.0, "c"), (1.0, "a"), (1.0, "b")):
        clock.at(when, lambda what=what: seen.append((clock.now, what)))  # type: ignore[misc]
    clock.run(lambda: len(seen) == 3)
    assert seen == [(1.0, "a"), (1.0, "b"), (2.0, "c")]
    with pytest.raises(Deadlock, match=r"ran out of events after 2\.0"):
        clock.run(lambda: False)


def test_a_frame_takes_its_bytes_once_and_waits_for_those_before_it_on_both_ways() -> None:
    clock, arrived = VirtualClock(), dict[str, float]()
    network = Network(clock, latency=0.5)
    one, two, three = SimulatedMachine(10.0), SimulatedMachine(10.0), SimulatedMachine(5.0)

    def send(name: str, source: SimulatedMachine, target: SimulatedMachine, nbytes: float) -> None:
        def deliver() -> None:
            arrived[name] = clock.now

        network.send(source, target, nbytes, nbytes, deliver)

    send("first", one, three, 10.0)  # in 1 s out, in 2 s into a slower link
    send("second", one, two, 10.0)  # behind it on the way out
    send("third", two, three, 10.0)  # behind it on the way in
    send("at home", one, one, 100.0)
    clock.run(lambda: len(arrived) == 4)
    assert arrived == pytest.approx({"first": 2.5, "second": 2.5, "third": 4.5, "at home": 0.0})
    assert (one.up.carried, three.down.carried, one.down.carried) == (20.0, 20.0, 0.0)


def test_a_group_keeps_its_share_of_the_bytes_on_its_machine() -> None:
    clock, done = VirtualClock(), list[float]()
    group = SimulatedMachine(10.0, count=4)
    Network(clock, 0.0).send(group, group, 40.0, 40.0, lambda: done.append(clock.now))
    clock.run(lambda: bool(done))
    assert done == [3.0]


@pytest.mark.parametrize("servers", [*(pytest.param(n, marks=LONG) for n in (0, 1, 2, 4)), 3])
def test_each_machine_carries_what_the_formula_says(servers: int) -> None:
    shape, cluster = shaped("vgg16", 4, servers), Cluster.equal(4, servers, RATE)
    found = simulate(shape, cluster, warmup=4, steps=4)  # steps differ by what is under way
    own, extra = shares([RATE] * 4, [RATE] * servers)
    wanted = [(1 + 2 * part) * MODEL_BYTES for part in own] + [
        4 * part * MODEL_BYTES for part in extra
    ]
    frames = 1 + FRAME_COST / found.slice_bytes
    for (up, down), nbytes in zip(found.carried, wanted, strict=True):
        assert up == pytest.approx(nbytes * frames, rel=0.01)
        assert down == pytest.approx(nbytes * frames, rel=0.01)


@LONG
def test_machines_of_groups_carry_it_too() -> None:
    """20 workers as 16 machines; 7 CPU servers as 6."""
    found = simulate(shaped("vgg16", 20, 7), Cluster.equal(20, 7, RATE))
    own, extra = shares([RATE] * 20, [RATE] * 7)
    assert len(found.carried) == 16 + 6
    for number, ways in enumerate(found.carried):
        nbytes = (1 + 18 * own[0] if number < 16 else 20 * extra[0]) * MODEL_BYTES
        assert ways == pytest.approx((nbytes, nbytes), rel=0.02)


def connect_clients(count):
    """Return a clock, the slices of a tensor, the clients of one server, and the sums of each."""
    job = build_job(
        Profile("x", (Layer("a", (1 << 20,), 0.1, 0.2),)),
        SCHEDULES["gradsum"],
        barrier=False,
        slice_bytes=1 << 16,
        frame_bytes=1 << 16,
        pack_bytes=0,
        weights=(1.0,),
    )
    clock, sums = VirtualClock(), [[] for _ in range(count)]

    def place():
        thread = SimulatedThread(clock, Cost())
        return clock, Network(clock, 0.0), SimulatedMachine(RATE), job, thread

    clients = [SimulatedClient(rank, *place(), sums[rank].append) for rank in range(count)]
    SimulatedServer(0, *place(), clients)
    return clock, [SliceVersion(0, each, 1) for each in job.units[0].slices], clients, sums


def test_a_sum_leaves_when_all_copies_are_in_and_goes_to_everybody() -> None:
    clock, (piece, *_), clients, sums = connect_clients(3)
    for client in clients:
        with pytest.raises(Deadlock):
            clock.run(lambda: any(sums))
        client.push(piece)
    clock.run(lambda: sums == [[piece]] * 3)


def test_a_shard_whose_senders_are_quiet_lets_the_clock_come_to_an_end() -> None:
    clock, pieces, clients, sums = connect_clients(2)
    for number, piece in enumerate(pieces):
        for client in clients if number < 2 else clients[:1]:
            client.push(piece)
    with pytest.raises(Deadlock):
        clock.run(lambda: False)
    assert sums == [pieces[:2]] * 2


def test_f3_opposite_orders_keep_the_link_busy():
    clock, pieces, clients, sums = connect_clients(2)
    for client, order in zip(clients, (pieces, pieces[::-1]), strict=True):
        for piece in order:
            client.push(piece)
    clock.run(lambda: len(sums[0]) == len(sums[1]) == len(pieces))
    assert clock.now < 1.3 * 2 * (4 << 20) / RATE


def test_each_further_server_shortens_a_sum_nearly_as_the_formula_says():
    shape = Profile("sum", (Layer("sum", (4_000_000,), 1e-6, 1e-6),))
    clusters = (Cluster.equal(4, k, RATE, latency=1e-4, frame=5e-5) for k in range(5))
    times = [simulate(shape, each, barrier=True, warmup=1, steps=1).seconds for each in clusters]
    assert times == sorted(times, reverse=True)
    assert times == pytest.approx([shape.nbytes * service_cost(4, k, RATE) for k in range(5)], 0.1)


@pytest.mark.parametrize(
    "name", ["vgg16", *(pytest.param(n, marks=pytest.mark.long) for n in ("resnet50", "gpt2"))]
)
@pytest.mark.parametrize("busy", [0.5, 1.0, 2.0])
def test_nothing_beats_the_fluid_model_and_small_slices_come_near_it(
    name: str, busy: float
) -> None:
    shape = shaped(name, 4, 4, busy)
    best = optimum(shape, 4, 4, RATE)
    taken = simulate_baseline(shape)
    assert best * 0.999 <= taken <= best * 1.08  # the pipeline of slices fills and drains


def test_a_simulation_comes_out_the_same_each_time() -> None:
    shape, cluster = shaped("gpt2", 3, 2), Cluster.equal(3, 2, RATE, latency=1e-3, frame=1e-4)
    assert simulate(shape, cluster) == simulate(shape, cluster)


def test_schedules_differ_as_they_should() -> None:
    shape, cluster = shaped("vgg16", 4, 4), Cluster.equal(4, 4, RATE)
    ours = simulate_baseline(shape)
    fifo = simulate(shape, cluster, SCHEDULES["fifo"], barrier=True).seconds
    large = simulate(shape, cluster, SCHEDULES["bytescheduler"]).seconds
    assert 1.25 < fifo / ours < 1.36  # limit 1.33 for this profile
    assert ours < large


@pytest.mark.long
def test_work_for_each_frame_and_latency_cost_time() -> None:
    shape = shaped("resnet50", 4, 4)
    free = simulate_baseline(shape)
    late = simulate(shape, Cluster.equal(4, 4, RATE, latency=0.01)).seconds
    slow = simulate(shape, Cluster.equal(4, 4, RATE, frame=0.002), slice_bytes=64 << 10).seconds
    assert free < late < 1.05 * free
    frames = 2 * MODEL_BYTES / (64 << 10)
    assert slow > frames * 0.002 > free * 1.2


def test_one_slow_server_gets_less_and_holds_nobody_back() -> None:
    shape = shaped("vgg16", 4, 4)
    slow = Cluster((RATE,) * 4, (RATE, RATE, RATE, RATE / 5))
    found = simulate(shape, slow)
    assert found.carried[-1][0] < found.carried[-2][0] / 4
    equal = simulate_baseline(shape)
    # by the formula 1.07; and a slice of that server takes five times as long in and out
    assert 1.07 * equal < found.seconds < 1.25 * equal


def test_a_layer_without_tensors_and_a_single_layer() -> None:
    shape = Profile("x", (Layer("a", (1000,), 0.1, 0.2), Layer("b", (), 0.1, 0.2)))
    found = simulate(shape, Cluster.equal(2, 2, RATE))
    assert found.seconds == pytest.approx(0.6, rel=0.01)
    assert found.waited == pytest.approx(found.seconds - 0.6, abs=1e-9)


@pytest.mark.parametrize("servers", [0, *(pytest.param(n, marks=LONG) for n in (8, 16))])
def test_groups_do_as_their_machines(servers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    shape = shaped("vgg16", 16, servers).shrunk(MODEL_BYTES // 8)
    cluster = Cluster.equal(16, servers, 2 * RATE)
    every = simulate(shape, cluster).seconds
    monkeypatch.setattr(clusters, "EXACT", 8)
    assert cluster.scale == 2
    assert simulate(shape, cluster).seconds == pytest.approx(every, rel=0.05)


def test_ten_thousand_workers() -> None:
    cluster = Cluster.equal(10_000, 5_000, 12.5e9, latency=20e-6, frame=20e-6)
    shape = profile("gpt2").paced(0.5)
    found = simulate(shape, cluster)
    assert optimum(shape, 10_000, 5_000, 12.5e9) < found.seconds < 2.0
    with pytest.raises(ConfigError, match="equal links"):
        simulate(shape, Cluster((1e9,) * 17, (2e9,)))


def test_a_link_whose_receivers_are_busy_at_times_is_used_all_the_same(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """What comes some milliseconds late must not make a sender send less and less."""
    rng, send, tell = random.Random(0), Network.send, Network.tell

    def busy(network: Network, event: Event) -> Event:
        return lambda: network._clock.at(network._clock.now + rng.expovariate(500), event)

    def send_late(
        network: Network,
        source: SimulatedMachine,
        target: SimulatedMachine,
        out: float,
        into: float,
        event: Event,
    ) -> None:
        send(network, source, target, out, into, busy(network, event))

    shape, cluster = shaped("vgg16", 2, 2, busy=20.0), Cluster.equal(2, 2, RATE)
    calm = simulate(shape, cluster).seconds
    monkeypatch.setattr(Network, "send", send_late)
    monkeypatch.setattr(Network, "tell", lambda network, event: tell(network, busy(network, event)))
    assert simulate(shape, cluster, warmup=4, steps=4).seconds < 1.1 * calm
