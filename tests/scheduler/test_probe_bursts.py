"""Shaped links deliver in bursts, which must not make equal links look unequal."""

import random

import pytest

from gradsum.scheduler.links.probe_meter import ProbeMeter
from gradsum.scheduler.links.survey import ATTEMPTS, SIMILAR, Survey


def probe_link(rate, seed):
    """Return the finished probe of a token bucket that passes one to four frames in a packet."""
    rng, meter = random.Random(seed), ProbeMeter(0.12, 0.0)
    burst = 128e3 / rate
    now, free, queued = 0.0, -burst, []
    while True:
        while size := meter.take_frame(now):
            queued.append(size)
        count = rng.randint(1, 4)
        packet, queued = queued[:count], queued[count:]
        free = max(free, now - burst) + sum(packet) / rate
        for _ in packet:
            now = max(now, free) + 1e-4
            if now >= meter.end and meter.is_over(meter.end):
                return meter
            meter.record_echo(0, now)


@pytest.mark.parametrize("mbit", [12, 20, 30, 40, 60, 200])
def test_probes_of_one_link_agree_although_echoes_arrive_in_packets(mbit):
    rates = [8e-6 * probe_link(mbit * 1e6 / 8, seed).compute_rate() for seed in range(100)]
    assert SIMILAR * max(rates) < mbit < min(rates) / SIMILAR


@pytest.mark.parametrize(("mbit", "seconds"), [(8, 0.4), (20, 0.4), (40, 0.24), (100, 0.12)])
def test_only_a_slow_link_prolongs_a_probe(mbit, seconds):
    assert probe_link(mbit * 1e6 / 8, 0).end == pytest.approx(seconds)


def test_bursts_neither_prolong_a_large_survey_nor_keep_spares_from_summing():
    survey, rounds = Survey(), 0
    homes, spares = ([f"{kind}{number}" for number in range(16)] for kind in "ws")
    survey.set_places(homes, spares)
    for samples in survey.measure():
        assert not rounds or survey.rates.keys() >= set(spares), "it may be interrupted here"
        for sample in samples:
            sample.rate = 1.5e6
        samples[0].rate = 6e6
        rounds += 1
    assert rounds <= ATTEMPTS
    assert (survey.usual, survey.slow) == (1.5e6, set())
