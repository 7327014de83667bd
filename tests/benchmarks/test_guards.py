"""Every published row can fail."""

import re
from copy import deepcopy

import pytest

from benchmarks import manual
from benchmarks.guards import check_guards, update_guards
from benchmarks.harness.results import read_results
from benchmarks.rows import ROWS
from tests.benchmarks.timings import find_row

RECORD = read_results(manual.GUARDS)
LARGER_IS_BETTER = re.compile(r"speed|bytes / ours|gain|per s$|^samples|steps /|lower goodput")


def is_lost(record, processor, name, figure, missing=()):
    model, cores = processor.removesuffix(" cores").rsplit(", ", 1)
    row = {"name": name, "figure": figure, "seconds": {}, "missing": missing}
    lost, _ = check_guards(record, {"machine": {"processor": model, "cores": cores}, "rows": [row]})
    return bool(lost)


def list_worse_figures(row, figure):
    if row.name.startswith("share-"):
        return [figure - 0.12, figure + 0.12]
    if row.measure.relation == "1 +-":
        error = abs(figure - 1) + 0.45 * figure
        return [1 - error, 1 + error]
    step = 0.45 * max(abs(figure), row.measure.least_scale)
    return [figure - step if row.measure.relation == ">=" else figure + step]


def test_the_direction_of_every_row_is_that_of_its_title():
    for row in ROWS:
        is_larger_better = bool(LARGER_IS_BETTER.search(row.title.rpartition(": ")[2]))
        assert (row.measure.relation == ">=") == is_larger_better, row.name


def test_the_guards_and_reasons_are_those_of_the_manual():
    published, record = read_results(manual.RESULTS), deepcopy(RECORD)
    assert check_guards(record, published) == ([], [])
    update_guards(record, published, [])
    assert record == RECORD, "run python -m benchmarks publish"
    assert all(loss["reason"] and loss["rows"] for loss in RECORD["losses"])


@pytest.mark.parametrize("processor", RECORD["guards"])
def test_every_guard_passes_its_own_figure_and_fails_a_worse_one(processor):
    for name, guard in RECORD["guards"][processor].items():
        last, best = guard["last"], guard["best"]
        assert not is_lost(RECORD, processor, name, last), name
        for factor in 0.99, 1.01:
            assert not is_lost(RECORD, processor, name, factor * best), name
        for figure in list_worse_figures(find_row(name), best if last is None else last):
            assert is_lost(RECORD, processor, name, figure), name
        assert is_lost(RECORD, processor, name, None) == (last is not None), name
        assert not is_lost(RECORD, processor, name, None, ["a peer"]), name


@pytest.mark.parametrize(
    ("name", "figure", "rounds", "spread", "runs", "kept", "lost"),
    [
        ("shared", 1, 5, 0, [], 0.96, 0.94),
        ("shared", 1, 5, 0.04, [], 0.88, 0.86),
        ("shared", 1, 5, 0.9, [], 0.76, 0.74),
        ("shared", 1, 1, 0, [], 0.76, 0.74),
        ("shared", 1, 1, 0, [0.9, 1, 1], 0.86, 0.84),
        ("learn-none", 1, 5, 0.9, [], 1.02, 1.04),
        ("ring-lora", 0.01, 1, 0, [], 0.001, 0.011),
        ("gpt2-gain", -0.01, 5, 0, [], -0.2, -0.3),
        ("sim-10g", 0.6, 5, 0, [], 1.4, 1.5),
        ("share-weighted", 0.77, 1, 0, [], 0.73, 0.65),
    ],
)
def test_the_margin_follows_the_noise(name, figure, rounds, spread, runs, kept, lost):
    jobs = [{"rounds": rounds, "spread": {"seconds": {"q1": 1, "median": 1, "q3": 1 + spread}}}]
    row = {"name": name, "figure": figure, "figures": runs, "seconds": {"gradsum": 1, "Gloo": 1}}
    row["contenders"] = {"gradsum": jobs, "Gloo": jobs}
    record = {"guards": {}, "losses": []}
    update_guards(record, {"machine": {"processor": "Xeon", "cores": 2}, "rows": [row]}, [])
    assert not is_lost(record, "Xeon, 2 cores", name, kept)
    assert is_lost(record, "Xeon, 2 cores", name, lost)
