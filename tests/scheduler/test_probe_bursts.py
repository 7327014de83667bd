"""Among many probes, a few are flattered by the bursts of shaped links."""

from gradsum.scheduler.changes.survey import ATTEMPTS, Survey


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
