"""``compression="auto"`` on shaped links, with and without the coordinator's survey."""

import pytest

from benchmarks.harness.links import Unavailable
from tests.e2e.auto_jobs import Job, run_job

pytestmark = [pytest.mark.netns, pytest.mark.long]

SITES = (("a", "east"), ("b", "east"), ("c", "west"), ("d", "west"))


def choose(folder, job, is_probed):
    """Return the reason that all ranks give, once their mean has the bits of its format."""
    try:
        results = run_job(folder, job, is_probed)
    except Unavailable as why:
        pytest.skip(str(why))
    (note,) = {result["note"] for result in results}
    chosen = note.split(",")[0]
    for result in results:  # the order of additions may differ
        assert result["errors"].pop(chosen) < 1e-3 < min(result["errors"].values())
    return note


@pytest.mark.parametrize(
    ("job", "is_probed"),
    [
        (Job(10_000), True),
        (Job(10_000), False),
        (Job(10_000, "ab", "x"), False),
        (Job(10_000, "ab", "ab", is_launched=True), True),
    ],
    ids=["survey", "no survey", "separate server", "launch"],
)
def test_fast_links_are_not_compressed(tmp_path, job, is_probed):
    assert choose(tmp_path, job, is_probed).startswith("none, because")


def test_one_machine_is_not_compressed(tmp_path):
    note = choose(tmp_path, Job(100, "aa", "a", is_launched=True), is_probed=True)
    assert note == "none, because all gradients stay within one machine"


@pytest.mark.parametrize(
    ("job", "is_probed"),
    [
        (Job(100), True),
        (Job(100), False),
        (Job(100, "ab", "ab", is_launched=True), True),
        (Job(100, "aabb", "ab", is_launched=True), False),
        (Job(100, "ab", "x", options=("--jobs", 2)), True),
        (Job(100, "aabb", "x", relays="ab"), False),
        (Job(100, relays="abcd", sites=SITES), False),
    ],
    ids=["survey", "no survey", "launch", "launch without survey", "jobs", "relays", "sites"],
)
def test_slow_links_are_compressed_and_their_rate_is_logged(tmp_path, job, is_probed):
    note = choose(tmp_path, job, is_probed)
    assert note.startswith("int8, because the slowest link carries")
    assert float(note.split()[-2]) == pytest.approx(job.mbit / 8, rel=0.5)
