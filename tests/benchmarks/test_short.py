"""The rows of ``make bench-short``, and the jobs that it times in turns."""

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest
from torch import nn

from benchmarks.__main__ import main
from benchmarks.driver import Options, compute_result
from benchmarks.harness.agreement import compare_results
from benchmarks.harness.errors import Failed, Unavailable
from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import time_in_turns
from benchmarks.predictions import predict_gain
from benchmarks.report import NAME_WIDTH, format_row
from benchmarks.rows import SHORT_ROWS
from benchmarks.workloads.sleeping_model import Pace, SleepingLayer
from benchmarks.workloads.stopwatch import Stopwatch
from tests.benchmarks.timings import find_row, make_timing, make_timings
from tests.scheduler.simulator.costs import MEASURED
from tests.scheduler.simulator.profiles import Layer


def format_verdict(name, seconds):
    row = find_row(name)
    timings = make_timings(row, seconds, kept=0.9, p99_ms=20.0)
    return next(format_row(compute_result(row, timings, Options())))


@pytest.mark.parametrize(
    ("name", "seconds", "expected"),
    [
        ("default", [1.2, 3.0, 1.0, 2.0, 4.0], "1.20  <= 1.1  MISSED"),  # the best floor counts
        ("1g", [1.0, 1.4], "1.40  >= 1.35  ok"),
        ("1g", [1.0, 1.1], "1.10  >= 1.35  MISSED"),
        ("10g", [1.0, 5.0], "0.75  <= 1.2  ok"),  # equal processor time; 8 copies against 6
        ("10g-worker", [1.0, 5.0], "1.00  <= 0.8  MISSED"),  # the servers do not count
        ("1g-async", [1.1, 1.0], "1.10  <= 1.03  MISSED"),
        ("hosts-16", [1.0, 1.8], "1.80  >= 1.781  ok"),
        ("launch", [1.0, 5.0], "0.90  >= 0.93  MISSED"),
        ("urgent", [0.004], " 4.00"),
        ("urgent-p99", [0.004], "20.00  <= 25  ok"),
        ("far", [1.8], " 2.00"),  # 0.8 s on the link, 0.1 s for the round trip
    ],
)
def test_ratios_and_verdicts(name, seconds, expected):
    assert format_verdict(name, seconds).endswith(expected)


@pytest.mark.parametrize(
    ("predicted", "expected"),
    [(1.2, "1.00  >= 0.9  ok"), (1.4, "0.50  >= 0.9  MISSED"), (1.0, "nan  >= 0.9  MISSED")],
)
def test_the_gain_is_a_share_of_the_predicted_one(monkeypatch, predicted, expected):
    monkeypatch.setattr("benchmarks.measures.predict_gain", lambda *_: predicted)
    assert format_verdict("gpt2-gain", [1.0, 1.2]).endswith(expected)


def test_processor_time_counts_per_gb_of_one_rank():
    row = find_row("amp-cpu")  # 4 ranks of 0.2 GB
    result = compute_result(row, make_timings(row, [1.0, 2.0]), Options())
    assert [result["figure"], *result["values"].values()] == pytest.approx([1.0, 2.5, 2.5])


def test_the_rows_of_mixed_precision_share_their_jobs():
    rows = list(map(find_row, ["amp-4+0", "amp-4+4", "amp-hook"]))
    assert len({(row.contenders["Gloo"], row.group) for row in rows}) == 1
    assert len({spec for row in rows for spec in row.contenders.values()}) == 5


def test_a_row_prints_its_fastest_floor_and_the_earlier_commit():
    row, before = find_row("default"), Path("/before")
    timings = make_timings(row, [1.2, 3.0, 1.0, 2.0, 4.0])
    old = replace(row.contenders["gradsum"], tree=before)
    timings[old] = make_timing(old, 1.8)
    _, *lines = format_row(compute_result(row, timings, Options(before)))
    assert [line[NAME_WIDTH:] for line in lines] == [
        "gradsum    1200.000 ms    5.00 s/GB",
        "floor      1000.000 ms    5.00 s/GB  slices of 512 KiB",
        "before     1800.000 ms    5.00 s/GB, 1.50 times as long",
    ]


def test_the_simulator_predicts_a_gain_from_measured_layers():
    layers = [{"name": "fc", "tensors": [300_000], "forward": 0.002, "backward": 0.004}] * 3
    plain = make_timing(Spec(mbit=1000), 1.0)._replace(summary={"layers": layers})
    assert 1.02 < predict_gain(plain, MEASURED) < 1.5


def test_a_tied_weight_is_profiled_once():
    model = nn.Sequential(nn.Embedding(5, 3), nn.LayerNorm(3), nn.Linear(3, 5, bias=False))
    model[2].weight = model[0].weight
    assert [(name, len(own)) for name, _, own in Stopwatch(model).layers] == [("0", 1), ("1", 2)]


@pytest.mark.parametrize("wrong", [2.1, float("nan")])
def test_results_must_agree_between_jobs_and_ranks(wrong):
    ours, gloo = Spec(), Spec().with_gloo()
    compare_results({ours: [[1.0, 2.0]], gloo: [[1.0, 2.0], [1.0, 2.00001]]})
    with pytest.raises(Failed, match="1 values differ: rank 1 of .*gloo"):
        compare_results({ours: [[1.0, 2.0]], gloo: [[1.0, 2.0], [1.0, wrong]]})


@pytest.mark.parametrize("pattern", ["python", "launch", "gpt2-60m", "gpt2-200m"])
def test_variants_share_one_job_of_the_peer(pattern):
    rows = [row for row in SHORT_ROWS if row.name.startswith(pattern)]
    assert len({row.contenders["gradsum"] for row in rows}) == len(rows) >= 3
    assert len({(row.contenders["Gloo"], row.group) for row in rows}) == 1


def test_a_busy_thread_is_skipped_on_one_core(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {3})
    with pytest.raises(Unavailable, match="second core"):
        time_in_turns([replace(find_row("python").contenders["gradsum"], mbit=0)], 1)


def test_shaped_links_are_skipped_without_root(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert main(["short", "10g*", "--results", str(tmp_path / "results.json")]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["10g", "10g-worker", "10g-keys"]
    assert all(line.endswith("skipped: network namespaces need root") for line in lines)
    written = json.loads((tmp_path / "results.json").read_text())
    assert written["machine"]["cores"] >= 1 and {"commit", "date", "command"} <= written.keys()


def test_an_unknown_row_is_refused(capsys):
    with pytest.raises(SystemExit):
        main(["short", "11g"])
    assert "no row '11g'; choose from s64" in capsys.readouterr().err


def test_a_sleeping_layer_counts_its_wrong_weights():
    paces, total = [Pace(rank, 3) for rank in range(3)], 0.0
    for step in range(5):
        for pace in paces:
            pace.step = step
        total += sum(pace.choose_factor() for pace in paces) / 3
    assert paces[0].sum_factors(5) == pytest.approx(total) == 2 + 3 + 4 + 2 + 3
    layer = SleepingLayer(Layer("a", (9, 2), 0.0, 0.0), paces[0])
    assert layer.count_wrong(0.0) == 0
    for weight, place in zip(layer.parameters(), layer.places, strict=True):
        weight.data = -total * place
    assert layer.count_wrong(total) == 0
    next(layer.parameters()).data[4] += 1
    assert layer.count_wrong(total) == 1


@pytest.mark.long
def test_all_systems_sum_correctly_and_their_processes_are_counted():
    ours = Spec(3_000_004, slice_bytes=64 << 10, keys=True)
    specs = [ours, replace(ours, system="floor"), Spec(ours.nbytes, "gloo")]
    timings = time_in_turns(specs, 1).values()
    assert [timing.slice_bytes for timing in timings] == [64 << 10, 64 << 10, 0]
    assert [timing.compute_median("servers_cpu") > 0 for timing in timings] == [True, True, False]
