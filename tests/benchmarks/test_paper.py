"""The arithmetic and the list of ``make paper``."""

from benchmarks.comparison import Comparison
from benchmarks.paper.claims import CLAIMS


def test_a_speedup_is_against_the_fastest_peer():
    times = {"gradsum": 2.0, "gradsum, keys": 8.0, "slow peer": 6.0, "fast peer": 4.0}
    assert [Comparison(times, 1.0).compute_speedup(name) for name in list(times)[:2]] == [2, 0.5]


def test_the_manual_shows_a_plot_for_each_claim(repository):
    page = (repository / "docs/performance.md").read_text("utf-8")
    assert len(CLAIMS) == 7
    for claim in CLAIMS:
        assert f"(images/paper/{claim.system.lower()}.png)" in page
