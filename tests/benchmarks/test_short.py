"""The rows of ``make bench-short``, and the jobs that it times in turns."""

import os
from dataclasses import replace

import pytest
from torch import nn

from benchmarks.__main__ import main
from benchmarks.commands import Unavailable
from benchmarks.place import Failed
from benchmarks.prediction import predict_gain
from benchmarks.short import describe_row
from benchmarks.short_rows import ROWS
from benchmarks.transformer import Stopwatch
from benchmarks.turns.job import Round
from benchmarks.turns.spec import Spec
from benchmarks.turns.timing import Timing, compare_results, time_in_turns
from gradsum.deploy.plan.costs import MEASURED


def find_row(name):
    (row,) = (row for row in ROWS if row.name == name)
    return row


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
    row = find_row(name)
    timings = {
        spec: Timing(spec, spec.nbytes, 0, Round(each, 1.0, 1.0, 0.0, kept=0.9, p99=0.02))
        for spec, each in zip((row.ours, *row.others), seconds, strict=True)
    }
    assert next(describe_row(row, timings, None)).endswith(expected)


@pytest.mark.parametrize(
    ("predicted", "expected"),
    [(1.2, "1.00  >= 0.9  ok"), (1.4, "0.50  >= 0.9  MISSED"), (1.0, "nan  >= 0.9  MISSED")],
)
def test_the_gain_is_a_share_of_the_predicted_one(monkeypatch, predicted, expected):
    monkeypatch.setattr("benchmarks.short.predict_gain", lambda *_: predicted)
    row = find_row("gpt2-gain")
    seconds = {row.ours: 1.0, row.others[0]: 1.2}
    timings = {spec: Timing(spec, 1, 0, Round(each, 0, 0, 0)) for spec, each in seconds.items()}
    assert next(describe_row(row, timings, None)).endswith(expected)


def test_the_planner_predicts_a_gain_from_measured_layers():
    layers = [{"name": "fc", "tensors": [300_000], "forward": 0.002, "backward": 0.004}] * 3
    plain = Timing(Spec(mbit=1000), 1, 0, Round(1.0, 0, 0, 0), layers=layers)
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
    rows = [row for row in ROWS if row.name.startswith(pattern)]
    assert len({row.ours for row in rows}) == 3
    assert len({row.others for row in rows}) == 1


def test_a_busy_thread_is_skipped_on_one_core(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {3})
    with pytest.raises(Unavailable, match="second core"):
        time_in_turns([replace(find_row("python").ours, mbit=0)], 1)


def test_shaped_links_are_skipped_without_root(monkeypatch, capsys):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert main(["short", "10g*"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["10g", "10g-worker", "10g-keys"]
    assert all(line.endswith("skipped: network namespaces need root") for line in lines)


def test_an_unknown_row_is_refused(capsys):
    with pytest.raises(SystemExit):
        main(["short", "11g"])
    assert "no row '11g'; choose from s64" in capsys.readouterr().err


@pytest.mark.long
def test_all_systems_sum_correctly_and_their_processes_are_counted():
    ours = Spec(3_000_004, slice_bytes=64 << 10, keys=True)
    specs = [ours, replace(ours, system="floor"), Spec(ours.nbytes, "gloo")]
    timings = time_in_turns(specs, 1).values()
    assert [each.slice_bytes for each in timings] == [64 << 10, 64 << 10, 0]
    assert [each.median.servers > 0 for each in timings] == [True, True, False]
