"""The slice size follows the links and the processors, but not late ranks or noise."""

import random
from types import SimpleNamespace

import pytest

from gradsum.scheduler.tuning.slice_controller import MEMORY, SliceController
from gradsum.scheduler.tuning.slice_size import START

MB = 1e6
KIB = 1 << 10


class Job:
    """Four senders, whose heartbeats a controller follows."""

    ratio = 1.0

    def __init__(self):
        self.controller, self.now, self.sizes, self.pushed = SliceController(), 0.0, [START], 0

    def beat(self, *rates, load=0.2, sending=0.5, is_sustained=True):
        self.now += 0.5
        self.pushed += 0.5 * sending * max(rates) * MB
        common = {"load": load, "pushed_plain": self.pushed, "info": {"ratio": self.ratio}}
        senders = [
            SimpleNamespace(uplink=is_sustained * rate * MB, send_rate=rate * MB, **common)
            for rate in rates * (4 // len(rates))
        ]
        size = self.controller.propose_size(senders, [], self.sizes[-1], 320 << 20, self.now)
        self.sizes += [size] if size else []
        return self.sizes[-1] // KIB

    def run(self, seconds, *rates, **measurements):
        return [self.beat(*rates, **measurements) for _ in range(int(2 * seconds))][-1]


def test_slices_follow_a_link_that_has_slowed_down_but_not_a_dip():
    job = Job()
    assert job.run(5, 119) == 256
    assert job.run(MEMORY - 1, 20) == 256
    assert job.run(2, 20) == 64
    assert job.beat(119) == 256


def test_short_bursts_count_at_once_but_only_until_a_rate_is_sustained():
    job = Job()
    assert job.beat(1000, is_sustained=False) == 4096
    assert job.beat(20) == 64


def test_senders_that_wait_for_a_late_one_do_not_make_the_link_look_slow():
    assert Job().run(99, 119, 10, 10, 10) == 256


def test_on_busy_processors_slices_are_four_times_as_large():
    job = Job()
    for _ in range(400):
        job.beat(min(job.sizes[-1] / KIB / 3, 400), load=1.0)
    assert [size // KIB for size in job.sizes] == [256, 1024, 4096]
    assert Job().run(3 * MEMORY, 119, load=1.0) == 1024, "the link is full"


@pytest.mark.parametrize(("pinned", "size"), [(1.0, 1024), (0.9, 256), ("x", 256)])
def test_the_cores_of_a_confined_server_count_like_a_machine(pinned, size):
    controller = SliceController()
    server = SimpleNamespace(load=0.1, info={"pinned_load": pinned})
    for second in range(3):
        counters = {"load": 0.1, "info": {}, "pushed_plain": second * 119 * MB}
        senders = [SimpleNamespace(uplink=119 * MB, send_rate=119 * MB, **counters)] * 4
        proposed = controller.propose_size(senders, [server], START, 320 << 20, second)
    assert (proposed or START) // KIB == size


def test_bytes_that_were_pushed_before_a_machine_became_busy_do_not_count():
    job = Job()
    job.pushed = 1e12  # as after a restart of the coordinator
    assert job.beat(119, load=1.0) == 256
    job.pushed = 0  # and of the relays
    assert job.run(2, 119, load=1.0) == 1024


@pytest.mark.parametrize(("ratio", "size"), [(0.5, 512), (0.25, 1024), (0.01, 256), ("x", 256)])
def test_slices_are_larger_by_as_much_as_they_are_condensed(ratio, size):
    job = Job()
    job.ratio = ratio
    assert job.run(9, 119) == size


def test_processors_that_are_busy_only_with_the_backward_pass_do_not_count():
    job = Job()
    for _ in range(20):
        job.run(2, 7, load=1.0)
        assert job.run(2, 7, load=0.6, sending=1.0) == 64


def test_slices_shrink_less_on_a_loaded_machine_but_do_not_grow():
    assert [Job().run(9, 30, load=load) for load in (0.6, 0.8)] == [64, 128]
    assert Job().run(9, 119, load=0.8) == 256


@pytest.mark.parametrize(("has_sites", "size"), [(False, 64), (True, 256)])
def test_the_shards_of_a_site_count_as_one_sender(has_sites, size):
    counters = {"load": 0.1, "info": {}, "pushed_plain": 0}
    shards = [SimpleNamespace(uplink=8 * MB, send_rate=8 * MB, **counters)] * 6
    places = "aaabbb" if has_sites else "abcdef"
    found = SliceController().propose_size(shards, shards, START, 16 * MB, 0.0, places, has_sites)
    assert (found or START) // KIB == size


@pytest.mark.parametrize("seed", range(20))
def test_noise_never_makes_slices_shrink_and_grow_in_turn(seed):
    job, rng = Job(), random.Random(seed)
    link = 10 ** rng.uniform(0, 4)
    for _ in range(400):
        job.beat(*(link * rng.uniform(0.5, 1.1) for _ in range(4)))
    assert job.sizes[1:] == sorted(job.sizes[1:]) and len(job.sizes) <= 3, job.sizes


@pytest.mark.parametrize("seed", range(20))
def test_busy_processors_never_make_slices_shrink_and_grow_in_turn(seed):
    """Small slices saturate the processors, large ones nearly do, and the rates scatter."""
    job, rng = Job(), random.Random(seed)
    for _ in range(400):
        is_small = job.sizes[-1] <= 256 * KIB
        rates = [119 * rng.choice((0.1, 0.3, 0.6, 1.0)) for _ in range(4)]
        job.beat(*rates, load=rng.uniform(0.93 if is_small else 0.7, 1.0))
    growth = job.sizes[job.sizes.index(min(job.sizes)) :]
    assert growth == sorted(growth) and len(job.sizes) <= 6, job.sizes
