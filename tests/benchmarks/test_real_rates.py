"""The rows whose rates and sizes are not scaled down."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import measures
from benchmarks.driver import Options, compute_result
from benchmarks.guards import check_guards, update_guards
from benchmarks.rows import REAL_RATE_ROWS
from tests.benchmarks.timings import find_row, make_timing, make_timings

RUN = {"machine": {"processor": "Xeon", "cores": 2}}
BYTE_ROWS = [row for row in REAL_RATE_ROWS if row.measure is measures.LINK_SHARE]


def measure_bytes(row, share):
    nbytes = 2 * share * row.contenders["gradsum"].nbytes
    return compute_result(row, make_timings(row, [1.0], two_way_bytes=nbytes), Options())


@pytest.mark.parametrize("row", REAL_RATE_ROWS, ids=lambda row: row.name)
def test_every_row_has_keys_small_token_buckets_and_a_real_size(row):
    assert row.contenders["gradsum"].keys
    for spec in row.contenders.values():
        assert 0 < spec.network.burst <= 256 << 10
        assert 0 < spec.network.switch_burst <= 256 << 10
        assert not spec.network.sites  # whose links have the usual buckets
        assert spec.mbit >= 5000 and spec.nbytes >= 100e6
        assert spec.tcp.congestion_control == "cubic"


def test_the_rows_of_a_group_have_the_same_links():
    links = {(row.group, spec.mbit) for row in REAL_RATE_ROWS for spec in row.contenders.values()}
    assert len(links) == len({row.group for row in REAL_RATE_ROWS})


def test_each_job_runs_once_and_has_a_row_for_its_bytes():
    jobs = {(row.group, row.contenders["gradsum"]) for row in REAL_RATE_ROWS}
    assert jobs == {(row.group, row.contenders["gradsum"]) for row in BYTE_ROWS}
    assert len(jobs) == len({spec for _, spec in jobs}) == 6


@pytest.mark.parametrize("row", BYTE_ROWS, ids=lambda row: row.name)
def test_more_bytes_on_the_link_lose_their_guard(row):
    record = {"guards": {}, "losses": []}
    update_guards(record, RUN | {"rows": [measure_bytes(row, 0.4)]}, [])
    for share, is_lost in (0.404, False), (0.416, True), (1.0, True):
        lost, _ = check_guards(record, RUN | {"rows": [measure_bytes(row, share)]})
        assert bool(lost) == is_lost, share


@pytest.mark.parametrize(
    ("name", "figure", "earlier"),
    [
        ("real-bytes-4+1-10g", 0.45, 0.9),
        ("real-link-4+1", 1.673, 0.836),  # 400 MB take 335 ms with TCP's headers
        ("real-server", 20, 16),
    ],
)
def test_a_row_also_has_the_figure_of_the_earlier_commit(name, figure, earlier):
    row, before = find_row(name), Path("/before")
    timings = make_timings(row, [0.2], two_way_bytes=90e6, servers_cpu=0.16)
    assert not compute_result(row, timings, Options())["values"]
    old = replace(row.contenders["gradsum"], tree=before)
    timings[old] = make_timing(old, 0.4, two_way_bytes=180e6, servers_cpu=0.2)
    result = compute_result(row, timings, Options(before))
    assert result["figure"] == pytest.approx(figure, rel=1e-3)
    assert result["values"] == pytest.approx({"figure_before": earlier}, rel=1e-3)
