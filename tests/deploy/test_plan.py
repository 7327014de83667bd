"""``gradsum plan``: the table, its knee, and what it refuses."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from gradsum.cli import entry_point as cli
from gradsum.deploy.plan.costs import read_costs
from gradsum.deploy.plan.options import SIMULATION_NOTE
from gradsum.deploy.plan.run import GOODPUT, answer, spread
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.costs import Processors
from gradsum.scheduler.estimator.fluid_model import all_reduce, optimum
from gradsum.scheduler.estimator.profiles import profile
from gradsum.scheduler.estimator.run import simulate
from tests.support.polling import until
from tests.support.processes import Processes

WORDS = ["plan", "--model", "resnet50", "--workers", "4", "--gbps", "10"]


def plan(capsys: pytest.CaptureFixture[str], *more: str) -> Any:
    assert cli.main([*WORDS, "--json", *more]) == 0
    return json.loads(capsys.readouterr().out)


def test_the_rows_are_the_models(capsys: pytest.CaptureFixture[str]) -> None:
    found = plan(capsys, "--step-ms", "500", "--servers", "0,2..4", "--no-condense")
    assert [row["servers"] for row in found["rows"]] == [0, 2, 3, 4]
    rate = 10e9 / 8 * GOODPUT
    shape = profile("resnet50").paced(0.5)
    assert found["all_reduce"] == pytest.approx(all_reduce(shape, 4, 0, rate))
    for row in found["rows"]:
        cluster = Cluster.equal(4, row["servers"], rate, latency=100e-6, processors=read_costs())
        assert row["seconds"] == pytest.approx(simulate(shape, cluster).seconds)
        assert row["best_seconds"] == pytest.approx(optimum(shape, 4, row["servers"], rate))
        assert row["best_seconds"] <= row["seconds"]
        assert row["gain"] == pytest.approx(found["all_reduce"] / row["seconds"])
        assert 0 < row["link"] <= 1 + 1e-9
    assert (found["assumed"], found["compute"]) == (False, 0.5)


def test_without_a_step_time_computation_is_as_long_as_communication() -> None:
    found = answer(profile("resnet50"), 4, 10, tuple(range(5)), None)
    assert found.assumed
    assert found.compute == pytest.approx(4 * 25_557_032 / (10e9 / 8 * GOODPUT))
    assert found.knee == 4


def test_several_workers_on_each_machine(capsys: pytest.CaptureFixture[str]) -> None:
    more = ["--model", "resnet50", "--workers", "2", "--servers", "2", "--step-ms", "50"]
    alone, several = plan(capsys, *more), plan(capsys, *more, "--workers-per-machine", "4")
    (one,), (row,) = alone["rows"], several["rows"]
    assert one["flat_seconds"] == one["seconds"] < row["seconds"] < row["flat_seconds"]
    assert row["best_seconds"] == one["best_seconds"]
    assert several["workers_per_machine"] == 4
    assert alone["all_reduce"] == alone["flat_all_reduce"] == several["all_reduce"]
    rate, shape = 10e9 / 8 * GOODPUT, profile("resnet50").paced(0.05)
    assert several["flat_all_reduce"] == pytest.approx(all_reduce(shape, 8, 0, rate))


def test_the_table_for_several_workers_fits_a_page(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["plan", "--model", "resnet50", "--workers", "2", "--gbps", "10", "--servers", "0"]
    assert cli.main([*words, "--workers-per-machine", "8"]) == 0
    out = capsys.readouterr().out
    assert "2 machines of 8 workers" in out and "local=off ms" in out
    assert max(map(len, out.splitlines())) <= 100


@pytest.mark.long
def test_the_knee_is_where_more_gains_nothing() -> None:
    slow = answer(profile("resnet50"), 64, 25, (0, 48, 64), 10.0)  # computes for ever
    assert slow.knee == 0
    fast = answer(profile("resnet50"), 64, 25, (0, 48, 64), 1e-6)
    assert fast.knee > 40


def test_the_text_table(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(WORDS) == 0
    out = capsys.readouterr().out
    assert "assumed" in out and out.count("<- enough") == 1
    assert len([line for line in out.splitlines() if "x  " in line]) == 5


def test_steps_that_wait_less(capsys: pytest.CaptureFixture[str]) -> None:
    """On this link one sum takes longer than ten steps, and less than a hundred."""
    more = "--gbps", "2", "--step-ms", "15", "--servers", "4", "--no-condense"
    found = plan(capsys, *more)["ahead"]
    slack, *others = ((row["waiting"], row["overlapped"]) for row in found)
    assert slack[0] is None and 0.42 < slack[1] < 0.5
    for steps, (waiting, overlapped) in zip((10, 50, 500), others, strict=True):
        assert waiting == pytest.approx(0.015 + slack[1] / steps)
        assert overlapped == pytest.approx(max(0.015, slack[1] / steps))
    assert [row["setting"] for row in found][2] == "sync_every=50"


@pytest.mark.long
def test_a_large_job_is_planned_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    found = answer(profile("gpt2"), 10_000, 1, (0, 10_000), None)
    assert found.rows[0].seconds > found.rows[-1].seconds
    costs = {False: Processors.per_frame(150e-6)}  # threads decide, not links
    fast = answer(profile("gpt2"), 10_000, 100, (0, 10_000), None, costs=costs)
    assert fast.rows[0].seconds == fast.rows[-1].seconds


def test_without_servers_there_are_never_too_many_rows() -> None:
    assert spread(3) == (0, 1, 2, 3)
    assert spread(64) == tuple(range(65))
    many = spread(10_000)
    assert len(many) == 65 and (many[0], many[1], many[-1]) == (0, 156, 10_000)


def test_a_profile_of_the_users(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "mine.json"
    rows = [{"name": "a", "tensors": [25_000_000], "forward": 0.1, "backward": 0.2}]
    file.write_text(json.dumps(rows))
    words = ["plan", "--profile", str(file), "--workers", "2", "--gbps", "1", "--json"]
    assert cli.main(words) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["model"], found["nbytes"]) == ("mine.json", 100_000_000)
    assert (found["compute"], found["assumed"]) == (pytest.approx(0.3), False)
    file.write_text("no JSON")
    assert cli.main(words) == 2
    assert "mine.json is not JSON" in capsys.readouterr().err
    assert cli.main([*words[:2], str(tmp_path / "none"), *words[3:]]) == 2
    assert "cannot read" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("more", "said"),
    [
        (["--gbps", "0"], "above 0"),
        (["--workers", "0"], "from 1"),
        (["--servers", "8..4"], "empty"),
        (["--servers", "a"], "such as"),
        (["--step-ms", "nan"], "above 0"),
        (["--model", "x"], "vgg16"),
        (["--precision", "fp16"], "amp-fp16"),
        (["--compression", "topk:0.01"], "int8"),
        (["--workers-per-machine", "0"], "from 1 to 64"),
        (["--workers-per-machine", "two"], "from 1 to 64"),
        (["--workers-per-machine", "65"], "from 1 to 64"),
    ],
)
def test_invalid_arguments_are_refused(
    more: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        cli.main([*WORDS, *more])
    assert end.value.code == 2
    assert said in capsys.readouterr().err


def test_a_picture_needs_matplotlib(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    assert cli.main([*WORDS, "--plot", str(tmp_path / "a.png")]) == 2
    assert "pip install 'gradsum[plot]'" in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_no_process_is_left_when_it_is_ended(processes: Processes, number: int) -> None:
    words = ("--model", "gpt2", "--workers", "40", "--gbps", "25")
    plan = processes.gradsum("plan", *words)
    # the command, who has started it, and a process of the pool
    until(lambda: len(processes.find_pids("gradsum plan")) > 2, limit=60.0)
    plan.send_signal(number)
    code, _, err = plan.finish()
    assert code in (130, -signal.SIGTERM)
    assert err == f"{SIMULATION_NOTE}\n"
    until(lambda: not processes.find_pids("gradsum plan"), limit=60.0)
