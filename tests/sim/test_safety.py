"""Seeds: nothing wrong under faults, everything done and tidy once they end.

A failed run prints every option of its seed; ``run(draw(seed))`` replays it exactly.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.cluster import Cluster, run
from tests.sim.workload import draw

QUICK = range(100)
LONG = range(1_000, 8_000)
"""Each twice, with and without losses: tens of millions of events in all."""
BLOCK = 25

REGRESSIONS: dict[int, str] = {
    1: "V2: a plan with operations at hand, before the connections exist: KeyError",
    7: "C5: a sum behind a window of lost sums waited for ever",
    15: "C5: the same for a window of a few hundred bytes",
    17: "S6: the park budget went below zero when a plan came after frames of its epoch",
    28: "E8: a plan whose packing named keys that the table did not have yet: IndexError",
}
"""Seeds that failed once, each with the rule and the mistake."""


class Reach:
    """What happened in the runs of the quick seeds so far."""

    def __init__(self) -> None:
        self.seeds: set[int] = set()
        self.counts: Counter[str] = Counter()

    def add(self, seed: int) -> None:
        """Run a seed, unless that is done."""
        if seed in self.seeds:
            return
        cluster = run(draw(seed))
        self.seeds.add(seed)
        table, plan = cluster.coordinator.table, cluster.coordinator.plan
        narrow = [0 < len(spec.policy.ranks) < cluster.job.workers for spec in table.since(0)]
        self.counts.update(
            narrow=sum(narrow),
            lost=cluster.network.lost,
            checked=cluster.oracle.checked,
            epochs=plan.epoch - 1 if plan else 0,
        )
        network = cluster.network
        self.counts.update(network.struck + network.incidents)
        self.counts.update(exposed=network.frames[True], calm=network.frames[False])
        for worker in cluster.workers:
            packed = any(stream.unit.packed for stream in worker.core.operations.streams.values())
            self.counts.update(resends=worker.core.counters["resends"], packed=packed)
        for server in cluster.servers:
            counters = server.engine.counters
            self.counts.update(duplicates=counters["duplicates"], parked=counters["parked"])


@pytest.fixture(scope="module")
def reach() -> Reach:
    return Reach()


@pytest.mark.parametrize("start", QUICK[::BLOCK])
def test_seeds(start: int, reach: Reach) -> None:
    """Connections that break, hang and stall; busy peers; fences; joins."""
    for seed in range(start, start + BLOCK):
        reach.add(seed)


@pytest.mark.parametrize("seed", REGRESSIONS)
def test_seeds_that_failed_once(seed: int) -> None:
    run(draw(seed, domains=False))


def test_half_types_travel_with_their_exponent() -> None:
    """S2 end to end: float16 sums are scaled on the server and exact at the worker."""
    checked = 0
    for seed in range(40):
        job = draw(seed, halves=True)
        if any(spec.wire == "float16" for spec in job.early):
            checked += run(job).oracle.checked
    assert checked > 200


def test_coded_sums_survive_losses() -> None:
    """Their bytes differ from those of a push, also where a lost server's sums are given back."""
    checked = sum(
        run(draw(seed, coded=True, losses=seed % 2 > 0)).oracle.checked for seed in range(14)
    )
    assert checked > 150


def test_a_seed_is_replayed_exactly() -> None:
    """The same seed gives the same run, event by event."""

    def trace(cluster: Cluster) -> tuple[object, ...]:
        counters = [tuple(w.core.counters.items()) for w in cluster.workers]
        return cluster.clock.events, cluster.network.lost, cluster.clock.now, counters

    assert trace(run(draw(11))) == trace(run(draw(11)))


def test_the_seeds_reach_what_they_are_meant_to_reach(reach: Reach) -> None:
    """Faults, fences with packing, joins, parking and full windows all occur in the quick seeds."""
    for seed in QUICK:
        reach.add(seed)
    counts = reach.counts
    assert min(counts["lost"], counts["resends"], counts["duplicates"]) > 600
    assert counts["checked"] > 2_000
    assert min(counts["epochs"], counts["packed"], counts["parked"]) > 10
    assert counts["narrow"] > 30
    assert min(counts[name] for name in ("full", "hangs", "mangles", "pauses", "timeouts")) > 5
    assert counts["data"] + counts["recovery"] > 2 * (counts["handshake"] + counts["idle"])
    assert counts["exposed"] > 4 * counts["calm"], "most frames are sent before the faults end"


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("start", LONG[::500])
def test_millions_of_events(start: int) -> None:
    events = messages = faults = 0
    for seed in range(start, start + 500):
        for losses in (False, True):
            cluster = run(draw(seed, losses=losses))
            events += cluster.clock.events
            messages += cluster.network.carried
            faults += cluster.network.faults
    assert events > 2_000_000 and messages > 500_000 and faults > 12_000


@pytest.mark.parametrize("start", QUICK[:75:BLOCK])
def test_e2_seeds_in_which_ranks_are_killed(start: int) -> None:
    """Survivors go on, with the same sums: a killed rank counts once or not, slice by slice."""
    for seed in range(start, start + BLOCK):
        run(draw(seed, losses=True))


def test_memory_of_lost_workers_is_given_up():
    job = draw(1, losses=True)
    job.placed = True
    cluster = run(job)
    assert cluster.coordinator.gone
    for workers in [server.workers for server in cluster.servers if not server.killed]:
        assert workers._memory.peers == set(dict(cluster.coordinator.plan.members))
        workers.disconnect_all(cluster.clock.now)
        assert not workers._memory.peers and not workers._memory.active
