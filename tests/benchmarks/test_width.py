"""The rows of width compare each call with Gloo's, and name the worst."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.driver import Options, compute_result
from benchmarks.report import format_row
from tests.benchmarks.timings import find_row, make_timing


class Samples(dict):
    """The samples of a job in which all other calls take equally long."""

    def __missing__(self, _):
        return self["seconds"]


def report(name, slow, before=None):
    """Return the lines of a row in which our calls take 1 s, Gloo's 2 s, and ``slow`` ones 5 s."""
    row, timings = find_row(name), {}
    for label, spec in row.contenders.items():
        timing = make_timing(spec, 1.0 if label.startswith("gradsum") else 2.0)
        samples = Samples(timing.samples, **({slow[1]: [5.0]} if label == slow[0] else {}))
        timings[spec] = timing._replace(samples=samples)
        if before:
            old = make_timing(replace(spec, tree=before), 3.0)
            timings[old.spec] = old._replace(samples=Samples(old.samples))
    result = json.loads(json.dumps(compute_result(row, timings, Options(before)), default=str))
    return [" ".join(line.split()) for line in format_row(result)]


@pytest.mark.parametrize("name", ["width-2", "width-4"])
@pytest.mark.parametrize(
    ("slow", "worst"),
    [
        (("gradsum", "hvd.allreduce, 8 B"), "hvd.allreduce, 8 B"),
        (("gradsum, FSDP2", "large"), "FSDP2, large model"),
        (("gradsum, whole job", "seconds"), "a job's start and end"),
    ],
)
def test_each_call_is_printed_and_the_worst_is_named(name, slow, worst):
    title, *calls, last = report(name, slow)
    assert title.endswith("0.40 >= 0.5 MISSED") and last == f"worst 0.40 {worst}"
    calls.remove(f"{worst} 0.40 gradsum 5000.000 ms Gloo 2000.000 ms")
    assert len(calls) == 50
    assert all(line.endswith(" 2.00 gradsum 1000.000 ms Gloo 2000.000 ms") for line in calls)


def test_the_rows_with_higher_targets_count_only_their_calls():
    assert report("width-sums-2", ("gradsum", "sum, 4 MB"))[0].endswith("2.00 >= 1.2 ok")
    assert report("width-sums-2", ("gradsum", "sum of a new size"))[0].endswith("1.2 MISSED")
    assert report("width-ddp-2", ("gradsum, DDP", "large"))[0].endswith("2.00 >= 0.75 ok")
    _, line = report("width-ddp-2", ("gradsum, DDP", "small"), Path("/before"))
    assert line == "DDP, small model 0.40 gradsum 5000.000 ms Gloo 2000.000 ms before 3000.000 ms"


def test_the_rows_of_two_machines_share_their_jobs():
    whole = find_row("width-2")
    for row in map(find_row, ("width-sums-2", "width-ddp-2")):
        assert row.group == whole.group and row.contenders.items() <= whole.contenders.items()
