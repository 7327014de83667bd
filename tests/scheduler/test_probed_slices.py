"""Probes enlarge the first slices on fast links, and later ones where processors set the pace."""

from types import SimpleNamespace

import pytest

from gradsum.scheduler.coordinator.changes.rollout import fit_first_slices
from gradsum.scheduler.tuning.slice_controller import SliceController
from gradsum.scheduler.tuning.slice_size import START

from .unequal_job import MB, UnequalJob


def find_first_kib(rate, slow="", **options):
    rates = dict.fromkeys("abcde", rate * MB) | dict.fromkeys(slow, 10 * MB)
    return UnequalJob("abcd", "abcde", rates, **options).plan.slice_bytes >> 10


@pytest.mark.parametrize(("rate", "kib"), [(5, 256), (119, 256), (1190, 1024), (40_000, 2048)])
def test_the_first_slices_follow_the_probes(rate, kib):
    assert find_first_kib(rate, auto_slices=True) == kib


def test_a_slow_link_between_racks_keeps_them_small():
    def between(one, other):
        return 1e12 if (one in "ab") == (other in "ab") else 10 * MB

    assert find_first_kib(1190, auto_slices=True, between=between) == 256


def test_one_slow_training_machine_keeps_them_small_but_an_unused_spare_does_not():
    assert [find_first_kib(1190, slow, auto_slices=True) for slow in "ae"] == [256, 1024]


@pytest.mark.parametrize(
    ("options", "kib"),
    [
        ({"auto_slices": False, "slice_bytes": 64 << 10}, 64),
        ({"auto_slices": True, "deterministic": True}, 1024),
        ({"auto_slices": True, "probe_links": False}, 256),
    ],
)
def test_settings_come_before_probes(options, kib):
    assert [find_first_kib(rate, **options) for rate in (5, 40_000)] == [kib, kib]


@pytest.mark.parametrize(("probed", "kib"), [(0, 256), (50, 256), (238, 256), (9000, 512)])
def test_a_link_that_is_much_faster_than_the_job_at_most_doubles_the_slices(probed, kib):
    counters = {"load": 0.1, "info": {}, "pushed_plain": 0}
    senders = [SimpleNamespace(uplink=119 * MB, send_rate=119 * MB, **counters)] * 4
    found = SliceController().propose_size(senders, [], START, 320 << 20, 0.0, probed=probed * MB)
    assert (found or START) >> 10 == kib


@pytest.mark.parametrize("ranks", [2, 4, 16])
def test_jobs_with_relays_start_with_slices_that_fit_their_links(ranks):
    plan = UnequalJob("ab", "ab").plan
    plan = plan._replace(slice_bytes=START, machines=("a", "b"), members=((0, 0),) * ranks)
    config = SimpleNamespace(auto_slices=True, deterministic=False)
    links = SimpleNamespace(find_slowest_rate=lambda: 40_000 * MB, machines=())
    assert fit_first_slices(plan, config, links).slice_bytes >> 10 == 2048
