"""The rows of ``make bench-short``, and the jobs that it times in turns."""

import os
from dataclasses import replace

import pytest

from benchmarks.__main__ import main
from benchmarks.short import describe_row
from benchmarks.short_rows import ROWS
from benchmarks.turns.job import Round
from benchmarks.turns.spec import Spec
from benchmarks.turns.timing import Timing, time_in_turns


@pytest.mark.parametrize(
    ("name", "seconds", "expected"),
    [
        ("default", [1.2, 3.0, 1.0, 2.0, 4.0], "1.20  <= 1.1  MISSED"),  # the best floor counts
        ("1g", [1.0, 1.3], "1.30  >= 1.2  ok"),
        ("1g", [1.0, 1.1], "1.10  >= 1.2  MISSED"),
        ("10g", [1.0, 5.0], "0.75  <= 1.15  ok"),  # equal processor time; 8 copies against 6
    ],
)
def test_ratios_and_verdicts(name, seconds, expected):
    (row,) = (row for row in ROWS if row.name == name)
    timings = {
        spec: Timing(spec, spec.nbytes, 0, Round(each, 1.0, 1.0, 0.0))
        for spec, each in zip((row.ours, *row.others), seconds, strict=True)
    }
    assert next(describe_row(row, timings, None)).endswith(expected)


def test_shaped_links_are_skipped_without_root(monkeypatch, capsys):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert main(["short", "10g*"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["10g", "10g-keys"]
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
