"""F8: a CPU server gets its share at real rates, also if a cloud limits each TCP flow."""

import math
from collections import Counter
from itertools import product

import pytest

from gradsum.proto.control import Probe, Probed
from gradsum.scheduler.plan.placement import balance
from gradsum.worker.network.prober import count_connections

from .unequal_job import UnequalJob

GBIT = 1e9 / 8
ECHO = 30 * GBIT  # that one process can echo
SUMS = 21 * GBIT  # that one server can sum
LARGE = 1_500_000_000  # numbers of the model
HOMES = "abcd"


class CloudJob(UnequalJob):
    """Each flow of a probe is limited to ``flow``, and each of its processes to ``echo``."""

    def __init__(self, workers, shards, link, flow, slow=None, echo=ECHO):
        self.flow, self.echo, self.shards = flow, echo, shards
        self._orders, self.homes = [], list(workers)
        homes = [home for home, count in workers.items() for _ in range(count)]
        hosts = [host for host, count in shards.items() for _ in range(count)]
        rates = dict.fromkeys([*workers, *shards], link) | (slow or {})
        super().__init__(homes, hosts, rates, numbers=LARGE)

    def _receive(self, peer, message):
        if isinstance(message, Probe) and peer in self.workers:
            self._orders.append((peer, message))
        else:
            super()._receive(peer, message)

    def run(self, seconds):
        for _ in range(round(seconds * 8)):
            orders, self._orders = self._orders, []
            self._answer(orders)
            super().run(1 / 8)

    def _train(self):
        """Let a machine's workers push one copy together, and its shards divide their bytes."""
        before = {peer: self.counters[peer].copy() for peer in self.machines}
        super()._train()
        part = len(self.homes) / len(self.workers)
        for peer, machine in self.machines.items():
            each = part / self.shards[machine]
            parts = {
                "sending_bytes": part,
                "busy_seconds": part,
                "bytes_in": each,
                "bytes_out": each,
            }
            for name, factor in parts.items():
                gain = self.counters[peer][name] - before[peer][name]
                self.counters[peer][name] = before[peer][name] + factor * gain

    def _answer(self, orders):
        wanted, totals = [], Counter()
        for _, order in orders:
            wanted.append(min(count_connections(order) * self.flow, self.echo))
            totals[order.server.machine] += wanted[-1]
        for (peer, order), rate in zip(orders, wanted, strict=True):
            host = order.server.machine
            link = min(self.rates[host], self.rates[self.machines[peer]])
            rate *= min(link / totals[host], 1)
            is_busy = rate > 0.6 * self.echo
            self.driver.send(peer, Probed(order.token, rate, is_busy, is_busy))

    def compute_loss(self):
        """Return the time of the transfers, relative to that with the best shares."""
        best = balance(self.homes, list(self.shards), self.rates, 1.0, self.processors)
        return self.compute_time() / self.compute_time(best)


def start(gpus, shards, spares, link, flow, **options):
    counts = dict.fromkeys(HOMES, gpus) | dict.fromkeys(spares, shards)
    return CloudJob(dict.fromkeys(HOMES, gpus), counts, link * GBIT, flow * GBIT, **options)


@pytest.mark.parametrize("flow", [5, math.inf])
@pytest.mark.parametrize("gpus", [1, 4, 8])
def test_equal_links_get_the_best_shares_with_any_number_of_shards(gpus, flow):
    losses = {}
    for case in product([1, 2, 4, 16], ["x", "wxyz"], [10, 25, 40, 100]):
        losses[case] = start(gpus, *case, flow).compute_loss()
    assert {case: loss for case, loss in losses.items() if loss > 1.1} == {}


@pytest.mark.parametrize("link", [25, 40, 100])
@pytest.mark.parametrize("echo", [ECHO, math.inf])
def test_machines_with_few_processes_are_not_taken_for_slow_ones(link, echo):
    workers = {"a": 8, "b": 8, "c": 1, "d": 4}
    shards = {"a": 8, "b": 8, "c": 1, "d": 2, "x": 1, "y": 16}
    job = CloudJob(workers, shards, link * GBIT, 5 * GBIT, echo=echo)
    assert [machine for machine in shards if job.describe(machine)["limit"]] == []
    assert job.compute_loss() == pytest.approx(1)


@pytest.mark.parametrize("flow", [5, math.inf])
@pytest.mark.parametrize("shards", [1, 2, 16])
@pytest.mark.parametrize("gpus, link, slow", [(1, 25, 10), (4, 40, 10), (8, 25, 2), (8, 100, 15)])
def test_a_slow_link_is_found_at_its_own_rate(gpus, link, slow, shards, flow):
    job = start(gpus, shards, "xy", link, flow, slow={"x": slow * GBIT})
    assert job.describe("x")["limit"] == "link" and not job.describe("y")["limit"]
    assert job.describe("x")["rate"] == pytest.approx(slow * GBIT)
    assert job.compute_loss() <= 1.1


@pytest.mark.parametrize(
    "shards, link, spares", [(1, 25, "wxyz"), (1, 40, "x"), (1, 100, "wxyz"), (2, 100, "wxyz")]
)
def test_a_server_whose_core_is_the_limit_is_relieved_within_seconds(shards, link, spares):
    job = start(8, shards, spares, link, 5)
    job.processors = {machine: count * SUMS for machine, count in job.shards.items()}
    assert job.compute_loss() > 1.1
    job.run(10)
    assert job.compute_loss() <= 1.1
    job.run(20)
    assert job.compute_loss() <= 1.1 and job.fences == 1


def test_a_spare_whose_first_probe_has_failed_is_soon_probed_again():
    job = UnequalJob("abcd", "abcd")
    job.run(5)
    job.unreachable = "x"
    job.add_server("x")
    job.run(15)
    assert job.shares["x"] == 0
    job.unreachable = ""
    job.run(45)
    assert job.shares["x"] == pytest.approx(1 / 3)
