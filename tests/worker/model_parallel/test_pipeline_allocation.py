"""The choice of ``stages="auto"`` on given costs, against the best of all groupings."""

import functools
import itertools
import math
import random
import sys

import pytest

from gradsum.errors import UsageError
from gradsum.worker.model_parallel.pipeline.allocation import Allocator
from gradsum.worker.model_parallel.pipeline.partition import Costs, Device, Weight, partition
from gradsum.worker.model_parallel.pipeline.scaling import ScalableCosts, fit_costs
from gradsum.worker.model_parallel.pipeline.sizing import Sizing

GIGABYTE = 10**9
HETPIPE = [(16.3, 24), (14.9, 12), (5.3, 8), (6.5, 6)] * 2
MIXES = {  # the teraflops and gigabytes of each device, and the gigabytes of the model
    "HetPipe's": (HETPIPE, 7),
    "none holds the model": ([(16, 12), (15, 12), (5, 8), (7, 6), (7, 6), (10, 8)], 14),
    "a small one needs a large one": ([(30, 40), (8, 24), (20, 6)], 20),
    "fast and small": ([(40, 8)] * 4 + [(10, 32)] * 2, 20),
    "five equal ones": ([(10, 8)] * 5, 12),
}


def make_costs(devices, gigabytes, blocks=16, hosts=None):
    """Return the costs of equal blocks. A tenth of a sample's time does not depend on the batch."""
    devices = tuple(
        Device("gpu", host, memory * GIGABYTE, (0.016 / speed,) * blocks)
        for (speed, memory), host in zip(devices, hosts or [0] * len(devices), strict=True)
    )
    weights = tuple(Weight((block,), gigabytes * GIGABYTE // blocks) for block in range(blocks))
    activations = (2 * 10**6,) * blocks
    unit = Costs(devices, weights, activations, (10**6,) * blocks, (1e-10, 1e-8))
    return ScalableCosts(unit, (0.9,) * len(devices), activations)


def choose_plan(costs, units=256, most=sys.maxsize):
    sizing = Sizing(None, (most,), False)
    return sizing.adopt_allocation(costs, units, sizing.allocate(costs, units))


def estimate_seconds(plan):
    """Return the step's time by the cost model, with the exact mean size of the micro-batches."""
    times = []
    for index, layout in enumerate(plan.pipelines):
        costs, count = plan.get_costs(index), plan.microbatches[index]
        filled = plan.parts[index] / count / math.ceil(plan.parts[index] / count)
        times.append(costs.estimate_interval(layout) * count * filled)
    return max(times)


def list_groupings(ranks):
    if not ranks:
        yield []
        return
    first, *others = ranks
    for count in range(len(ranks)):
        for chosen in itertools.combinations(others, count):
            for rest in list_groupings([rank for rank in others if rank not in chosen]):
                yield [(first, *chosen), *rest]


def find_best_seconds(costs, units):
    """Try all groupings, with batches that may be divided as finely as one likes."""
    devices, resize = costs.unit.devices, functools.cache(costs.resize)
    speeds = [1 / device.seconds[0] for device in devices]

    @functools.cache
    def find_throughput(group):
        share, best = units * sum(speeds[rank] for rank in group) / sum(speeds), 0
        for size in (1, 2, 4, 8, 16, 32, 64):
            sized = resize(size, max(round(share / size), 1))
            layout = partition(sized, group)
            needs = zip(layout.ranks, sized.estimate_memory(layout), strict=True)
            if size <= max(share, 1) and all(sum(n) <= devices[r].memory for r, n in needs):
                best = max(best, size / sized.estimate_interval(layout))
        return best

    def add_throughputs(groups):
        alike = (tuple(sorted(devices.index(devices[rank]) for rank in each)) for each in groups)
        found = list(map(find_throughput, alike))
        return sum(found) if all(found) else 0

    best = max(map(add_throughputs, list_groupings(list(range(len(devices))))))
    return units / best if best else math.inf


@pytest.mark.parametrize(
    "mix", [*list(MIXES)[2:], *(pytest.param(m, marks=pytest.mark.long) for m in list(MIXES)[:2])]
)
def test_the_choice_is_within_a_tenth_of_the_best_grouping(mix):
    costs = make_costs(*MIXES[mix])
    assert estimate_seconds(choose_plan(costs)) <= 1.1 * find_best_seconds(costs, 256)


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 80), marks=pytest.mark.long)])
def test_random_mixes(seeds):
    for seed in seeds:
        rng = random.Random(seed)
        size = rng.randint(2, 4 if seed < 4 else 6)
        devices = [(rng.choice([5, 8, 15, 30]), rng.choice([6, 8, 12, 24])) for _ in range(size)]
        costs = make_costs(devices, rng.randint(5, 20), hosts=rng.choices([0, 1], k=size))
        best = find_best_seconds(costs, 256)
        if math.isfinite(best):
            assert estimate_seconds(choose_plan(costs)) <= 1.1 * best, seed


def test_large_devices_train_alone_and_small_ones_are_joined():
    plan = choose_plan(make_costs(HETPIPE, 7))
    assert plan.stages == [[0], [1], [2], [3, 7], [4], [5], [6]]
    assert sum(plan.parts) == 256
    speeds = [16.3, 14.9, 5.3, 13, 16.3, 14.9, 5.3]
    assert plan.shares == pytest.approx([speed / 86 for speed in speeds], abs=0.02)
    assert plan.microbatches[:3] == (1, 1, 1)
    assert plan.microbatches[3] >= 4


def test_pipelines_stay_on_their_machines():
    plan = choose_plan(make_costs([(10, 8)] * 4, 12, hosts=[0, 1, 0, 1]))
    assert plan.stages == [[0, 2], [1, 3]]


def test_activations_decide_the_micro_batches_of_a_lone_device():
    plan = choose_plan(make_costs([(10, 8), (10, 24)], 7))  # a sample needs 32 MB
    assert plan.stages == [[0], [1]]
    assert math.ceil(plan.parts[0] / plan.microbatches[0]) <= 31
    assert plan.microbatches[1] == 1


def test_a_limit_on_the_micro_batches_shrinks_the_share():
    plan = choose_plan(make_costs([(10, 8), (10, 24)], 7), most=1)
    assert plan.microbatches == (1,) * len(plan.pipelines)


def test_devices_are_joined_if_they_hold_the_model_but_not_the_batch():
    plan = choose_plan(make_costs([(10, 8)] * 3, 7), most=1)  # each has room for 31 samples
    assert max(map(len, plan.stages)) > 1
    assert sum(plan.parts) == 256
    with pytest.raises(UsageError, match="no layout.*lacks"):
        choose_plan(make_costs([(10, 8)] * 3, 7), units=600, most=1)


def test_a_cluster_with_more_devices_than_blocks():
    hosts = [rank // 8 * 8 for rank in range(64)]
    allocator = Allocator(make_costs([(10, 8)] * 64, 26, hosts=hosts), 1024, sys.maxsize, False)
    found = allocator.allocate()
    assert [len(layout.ranks) for layout in found.layouts] == [4] * 16
    assert found.units == [64] * 16


def test_the_error_names_the_missing_memory():
    with pytest.raises(UsageError, match=r"no layout.*lacks .* on rank 0, .* on rank 1.*needs"):
        choose_plan(make_costs([(10, 8), (10, 6)], 16))


def test_the_costs_of_other_sizes_lie_on_the_measured_line():
    def measure(size):
        device = Device("gpu", 0, 1 << 30, (2.0 + size, 4.0 + 2 * size))
        return Costs((device,), (), (100 + 10 * size, 7 * size), (3 * size, size))

    found = fit_costs(measure(1), measure(8), 8).resize(5, 1)
    assert found.devices[0].seconds == pytest.approx(measure(5).devices[0].seconds)
    assert (found.activation_bytes, found.output_bytes) == ((150, 35), (15, 5))
