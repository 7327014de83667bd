"""The table of rows, the result file, and what is read from it."""

import json
from dataclasses import replace

import pytest

from benchmarks.__main__ import main, parse_arguments
from benchmarks.driver import Options, compute_result
from benchmarks.harness.errors import Failed
from benchmarks.harness.results import compute_speedup, describe_job, state_verdict, write_results
from benchmarks.harness.spec import Spec
from benchmarks.report import NAME_WIDTH, TITLE_WIDTH
from benchmarks.rows import ROWS
from tests.benchmarks.timings import find_row, make_timing, make_timings
from tests.scheduler.simulator.costs import read_costs


def test_a_speedup_is_against_the_fastest_peer():
    times = {"gradsum": 2.0, "gradsum, keys": 8.0, "slow peer": 6.0, "fast peer": 4.0, "limit": 1.0}
    assert [compute_speedup(times, name) for name in list(times)[:2]] == [2, 0.5]


@pytest.mark.parametrize(
    ("seconds", "start"), [(2.0, "Faster: 2.00"), (4.1, "A tie: 0.98"), (8.0, "Slower: 0.50")]
)
def test_a_verdict_names_the_fastest_peer(seconds, start):
    row = {"seconds": {"gradsum": seconds, "slow": 6.0, "fast": 4.0, "limit": 1.0}}
    row["contenders"] = {
        label: [{"spread": {"loss": {"median": 0.25}}}] for label in row["seconds"]
    }
    assert state_verdict(row) == f"{start} times the speed of fast"
    row["contenders"]["gradsum"][0]["spread"]["loss"]["median"] = 0.5
    assert state_verdict(row).endswith("fast, at a loss of 0.5 against 0.25")
    row["claim"] = {"baseline": "slow"}
    both = f"{6 / seconds:.2f} times the speed of slow, {4 / seconds:.2f} times that of fast"
    assert both in state_verdict(row)


def test_rows_have_unique_names_and_groups_have_equal_links():
    assert len({row.name for row in ROWS}) == len(ROWS)
    links = {}
    for row in ROWS:
        assert len(row.name) < NAME_WIDTH and len(row.title) < TITLE_WIDTH, row.name
        for spec in (spec for jobs in row.list_jobs().values() for spec in jobs):
            own = spec.mbit, spec.latency, spec.delay, spec.network
            assert links.setdefault(row.group or row.name, own) == own, row.name


def test_the_paper_selects_rows_by_their_system():
    chosen = parse_arguments(["paper", "BytePS", "hetpipe"]).rows
    assert chosen == [["byteps-200m", "byteps-10g"], ["pipeline-mixed"]]


def test_a_job_keeps_all_samples_and_their_spread():
    timing = make_timing(Spec(8).with_options(dtype="bfloat16"), 0.0)
    job = describe_job(timing._replace(samples={**timing.samples, "seconds": [5, 1, 4, 2, 3]}))
    assert job["spec"] == {"nbytes": 8, "options": {"dtype": "bfloat16"}}
    assert job["rounds"] == 5 and job["samples"]["seconds"] == [5, 1, 4, 2, 3]
    assert job["spread"]["seconds"] == {"min": 1, "q1": 2, "median": 3, "q3": 4, "max": 5}


def test_a_row_without_its_peer_has_times_but_no_figure(tmp_path, capsys):
    row = replace(find_row("1g"), contenders={"gradsum": Spec(), "other": Spec(needs=("absent",))})
    result = compute_result(row, make_timings(row, [0.5, 1.0]), Options())
    write_results(tmp_path / "results.json", {}, [result])
    assert main(["show", str(tmp_path / "results.json")]) == 0
    verdict, ours, other = capsys.readouterr().out.splitlines()
    assert verdict.endswith("nan  >= 1.35  MISSED") and "500.000 ms" in ours
    assert other.split() == ["other", "not", "installed"]


def test_a_failed_group_is_recorded_and_the_run_continues(monkeypatch, tmp_path, capsys):
    def time_in_turns(specs, turns):
        if specs[0].nbytes == 64_000:
            raise Failed("3 wrong elements")
        return {spec: make_timing(spec, 1.0) for spec in specs}

    monkeypatch.setattr("benchmarks.driver.time_in_turns", time_in_turns)
    path = tmp_path / "results.json"
    assert main(["short", "64k", "1m", "--turns=2", f"--results={path}"]) == 1
    assert "3 wrong elements" in capsys.readouterr().err
    failed, measured = json.loads(path.read_text())["rows"]
    assert failed["failed"] == "3 wrong elements"
    assert (measured["figure"], measured["turns"]) == (1.0, 2)


def test_the_median_of_three_runs_counts(monkeypatch, tmp_path, capsys):
    gloo = [1.2, 0.9, 1.1]

    def time_in_turns(specs, turns):
        ours = make_timing(specs[0], 1.0)._replace(summary={"longest_step_s": 2.31})
        return {specs[0]: ours, specs[1]: make_timing(specs[1], gloo.pop())}

    monkeypatch.setattr("benchmarks.driver.time_in_turns", time_in_turns)
    path = tmp_path / "results.json"
    assert main(["run", "net-spare-40", "net-longest", f"--results={path}"]) == 0
    speedup, longest = json.loads(path.read_text())["rows"]
    assert (speedup["figure"], speedup["figures"]) == (1.1, [1.1, 0.9, 1.2])
    assert speedup["reached"] and speedup["seconds"] == {"gradsum": 1.0, "Gloo": 1.1}
    assert longest["figure"] == pytest.approx(2.1) and not longest["reached"]
    assert "1.100    0.900    1.200" in capsys.readouterr().out


def test_the_simulator_reads_the_measured_costs(monkeypatch, tmp_path):
    def time_in_turns(specs, turns):  # the I/O threads use 0.25 s for 0.256 GB
        return {spec: make_timing(spec, 1.0, workers_io=0.25, servers_io=0.25) for spec in specs}

    monkeypatch.setattr("benchmarks.driver.time_in_turns", time_in_turns)
    monkeypatch.chdir(tmp_path)
    assert main(["costs", "--out", "costs.json"]) == 0
    costs = read_costs(tmp_path / "costs.json", encrypted=True)
    assert costs.server.io.cores(1e9, 1 << 20) == pytest.approx(2 * 0.977, rel=0.01)


def test_a_resumed_run_measures_only_what_is_missing(monkeypatch, tmp_path):
    sizes = []

    def time_in_turns(specs, turns):
        sizes.append(specs[0].nbytes)
        if len(sizes) == 1:
            raise Failed("3 wrong elements")
        return {spec: make_timing(spec, 1.0) for spec in specs}

    monkeypatch.setattr("benchmarks.driver.time_in_turns", time_in_turns)
    words = ["short", "64k", "1m", "--resume", f"--results={tmp_path / 'results.json'}"]
    assert [main(words), main(words)] == [1, 0] and sizes == [64_000, 1_000_000, 64_000]
    results = json.loads((tmp_path / "results.json").read_text())
    assert [row["name"] for row in results["rows"]] == ["1m", "64k"]
    assert len(results["resumed"]) == 1


@pytest.mark.parametrize("finished", [0, 1])
def test_a_terminated_run_is_resumed_without_rows_of_an_older_one(monkeypatch, tmp_path, finished):
    sizes = []

    def time_in_turns(specs, turns):
        sizes.append(specs[0].nbytes)
        if len(sizes) == finished + 1:
            raise SystemExit(143)
        return {spec: make_timing(spec, 1.0) for spec in specs}

    monkeypatch.setattr("benchmarks.driver.time_in_turns", time_in_turns)
    path = tmp_path / "results.json"
    write_results(path, {}, [{"name": "1m", "seconds": {}, "figure": 9.0}])
    words = ["short", "64k", "1m", f"--results={path}"]
    with pytest.raises(SystemExit):
        main(words)
    assert main([*words, "--resume"]) == 0 and len(sizes) == 3
    rows = json.loads(path.read_text())["rows"]
    assert [(row["name"], row["figure"]) for row in rows] == [("64k", 1.0), ("1m", 1.0)]
