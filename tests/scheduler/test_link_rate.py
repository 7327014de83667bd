"""The verdict on a job's links, for sums that take the time which their bytes need."""

import itertools
from collections import Counter

import pytest

from gradsum.scheduler.transfer.link_rate import (
    MAX_ECHOES,
    NO_SURVEY,
    Load,
    SurveyRate,
    Timing,
    count_load,
    judge_links,
)
from gradsum.scheduler.transfer.link_report import (
    LINK,
    PROCESSOR,
    LinkReport,
    MachineShare,
    PairRate,
)

GBIT = 0.95e9 / 8  # bytes/s of payload
MIB = 1 << 20


class Network:
    """Worker machines w0, w1, ... and servers that take the slices in turn."""

    def __init__(self, gbit, workers, servers=None, *, copies=1, slice_bytes=256 << 10, **options):
        self.senders = {f"w{n}": copies for n in range(workers)}
        self.servers = servers or list(self.senders)
        self.rates = dict.fromkeys([*self.senders, *self.servers], gbit) | options.get("rates", {})
        self.slice_bytes = slice_bytes
        self.latency = options.get("latency", 0.001)
        self.burst = options.get("burst", 0)
        self.core = options.get("core", 1e12)  # bytes/s that a processor moves over its link
        self.calls = []

    def time_sum(self, nbytes, senders=None):
        senders = senders or self.senders
        self.calls.append((len(senders), nbytes))
        lengths = [min(self.slice_bytes, nbytes - at) for at in range(0, nbytes, self.slice_bytes)]
        slices = list(zip(itertools.cycle(self.servers), lengths))
        carried = Counter()
        for (server, length), (sender, copies) in itertools.product(slices, senders.items()):
            if sender != server:
                carried.update(dict.fromkeys((sender, server), copies * length))
        times = [(n - self.burst) / (GBIT * self.rates[name]) for name, n in carried.items()]
        link, core = max([0, *times]), max([0, *carried.values()]) / self.core
        if len(slices) < len(self.servers):  # the sums follow the pushes
            link *= 2
        load = count_load(senders, slices, len(self.servers))
        return Timing(self.latency + max(link, core), load, core > link)

    def judge(self, survey=NO_SURVEY):
        echoes = [lambda n, name=name: self.time_sum(n, {name: 1}) for name in self.senders]
        return judge_links(self.time_sum, survey, echoes)


LAYOUTS = {
    "2 machines": {"workers": 2},
    "4 machines": {"workers": 4},
    "32 machines": {"workers": 32},
    "8 ranks each": {"workers": 4, "copies": 8},
    "8 shards each": {"workers": 32, "servers": [f"w{n // 8}" for n in range(256)]},
    "1 CPU server": {"workers": 16, "servers": ["c0"]},
    "4 CPU servers": {"workers": 4, "servers": ["c0", "c1", "c2", "c3"]},
    "large slices": {"workers": 4, "slice_bytes": 4 * MIB},
    "far apart": {"workers": 2, "latency": 0.1},
    "bursts": {"workers": 2, "burst": MIB},
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("gbit", [2, 2.5, 10, 100])
def test_fast_links_are_not_compressed(layout, gbit):
    verdict = Network(gbit, **LAYOUTS[layout]).judge()
    assert verdict == (False, 0, "links are faster than a core compresses")


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("gbit", [0.2, 1, 1.5])
def test_slow_links_are_found_with_their_rate(layout, gbit):
    verdict = Network(gbit, **LAYOUTS[layout]).judge()
    assert verdict.is_slow
    assert verdict.rate == pytest.approx(gbit * GBIT, rel=0.25)
    assert verdict.reason == f"the slowest link carries {verdict.rate / 1e6:.3g} MB/s"


def test_a_slow_worker_does_not_hide_behind_one_fast_server():
    verdict = Network(10, 16, ["c0"], rates={"w9": 1}).judge()
    assert verdict.is_slow and verdict.rate == pytest.approx(GBIT, rel=0.01)


def test_the_echoes_of_a_large_job_are_limited():
    network = Network(100, 4 * MAX_ECHOES, ["c0"])
    assert not network.judge().is_slow
    assert network.calls.count((1, 64 << 10)) == 3 * MAX_ECHOES


def test_busy_processors_do_not_make_a_link_slow():
    verdict = Network(10, 4, core=100e6).judge(SurveyRate(100e6))
    assert verdict == (False, 0, "busy processors hide the rate of the links")


def test_one_busy_sum_of_a_size_is_a_doubt():
    network = Network(1, 4)

    def time_sum(nbytes):
        timing = network.time_sum(nbytes)
        if network.calls.count((4, nbytes)) == 2:
            return Timing(1.1 * timing.seconds, timing.load, is_busy=True)
        return timing

    assert judge_links(time_sum).reason == "busy processors hide the rate of the links"


def test_equally_loaded_links_need_no_echoes():
    network = Network(2, 4, latency=0.1)
    assert not network.judge().is_slow
    assert {senders for senders, _ in network.calls} == {4}


def test_one_stall_of_each_size_does_not_make_a_link_slow():
    network = Network(10, 4)

    def time_sum(nbytes):
        timing = network.time_sum(nbytes)
        is_first = network.calls.count((4, nbytes)) == 1
        return timing._replace(seconds=5.0) if is_first else timing

    assert not judge_links(time_sum).is_slow


@pytest.mark.parametrize("survey", [NO_SURVEY, SurveyRate(0.02 * GBIT, is_certain=True)])
def test_no_sum_comes_near_a_short_timeout(survey):
    network = Network(0.02, 2)
    assert judge_links(network.time_sum, survey, timeout=1.5).is_slow
    assert max(nbytes for _, nbytes in network.calls) == MIB


def test_a_fast_survey_needs_no_sums():
    network = Network(10, 4, core=1e6)
    assert not network.judge(SurveyRate(4 * GBIT)).is_slow
    assert network.calls == []


def test_a_slow_survey_holds_even_if_processors_limit_the_sums():
    verdict = Network(1, 4, core=50e6).judge(SurveyRate(GBIT, is_certain=True))
    assert verdict == (True, GBIT, "the slowest link carries 119 MB/s")


@pytest.mark.parametrize("is_certain", [False, True])
def test_sums_refute_a_survey_that_a_limit_for_each_flow_has_lowered(is_certain):
    assert not Network(10, 8).judge(SurveyRate(GBIT, is_certain)).is_slow


def test_all_copies_of_one_slice_cross_its_servers_link():
    senders = dict.fromkeys("abcd", 1)
    assert count_load(senders, [("a", 100)], 4) == Load(300, 100, 600, 0.25)
    assert count_load(senders, [("x", 100)], 1) == Load(400, 100, 800, 1)
    assert count_load(senders, [(name, 100) for name in "abcd"], 4) == Load(600, 600, 600, 1)
    assert count_load({"a": 8}, [("a", 100)], 1) == Load(800, 800, 1600, 1)


def describe(name, rate, share=0.5, limit="", site="", site_rate=0.0):
    return MachineShare(name, name, site, name == "spare", rate, limit, share, "", site_rate)


A, B = describe("a", 1e9), describe("b", 2e9)
EAST = describe("a", 1e9, site="east")


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (LinkReport(), NO_SURVEY),
        (LinkReport((A, B)), (1e9, False)),
        (LinkReport((A, describe("b", 0))), NO_SURVEY),
        (LinkReport((A, describe("b", 1e7, limit=LINK))), (1e7, True)),
        (LinkReport((A, describe("b", 1e7, limit=PROCESSOR))), (1e7, False)),
        (LinkReport((A, describe("b", 1e7)), doubtful=frozenset("b")), (1e7, False)),
        (LinkReport((A, B, describe("spare", 1e7, share=0))), (1e9, False)),
        (LinkReport((A, B, describe("spare", 1e7))), (1e7, True)),
        (LinkReport((describe("a", 1e7), describe("spare", 1e7, share=0))), NO_SURVEY),
        (LinkReport((A, B), (PairRate("a", "b", 1e7, True),)), (1e7, False)),
        (LinkReport((EAST._replace(site_rate=1e7), B)), (1e7, True)),
        (LinkReport((EAST, B._replace(site="west"))), NO_SURVEY),
    ],
)
def test_the_survey_counts_the_links_in_use(report, expected):
    assert report.find_survey_rate() == expected
