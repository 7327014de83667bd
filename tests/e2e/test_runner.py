"""A failed scenario fails alone and at once, and a slow one passes while it makes progress."""

import os
import signal
import threading
import time
from types import SimpleNamespace

import pytest
import torch

import gradsum
from tests.e2e.runner import Progress, ScenarioFailed, ScenarioRunner
from tests.e2e.stage import scenario

NEVER = 10_000.0  # a failure that waited for this limit would exceed pytest's timeout
SHORT = 3.0


@scenario(limit=NEVER)
def sums(stage):
    return gradsum.push_pull(torch.tensor(stage.mine(1.0, 2.0)), average=False, name="x").item()


@scenario(limit=SHORT)
def outlasts_its_limit(stage):
    for _ in range(15):
        time.sleep(SHORT / 10)
        total = sums(stage)
    return total


@scenario(limit=NEVER)
def raises(stage):
    assert stage.rank == 0, "a wrong value"
    stage.meet()


@scenario(limit=NEVER)
def loses_a_server(stage):
    if stage.rank == 0:
        os.kill(stage.place.servers[0], signal.SIGKILL)
    threading.Event().wait()


@scenario(limit=SHORT)
def hangs(stage):
    stage.meet()
    os.kill(stage.place.servers[stage.rank], signal.SIGSTOP)
    stage.meet()
    sums(stage)


@pytest.fixture(scope="module")
def runner(tmp_path_factory):
    runner = ScenarioRunner(tmp_path_factory.mktemp("runner"))
    yield runner
    assert not runner.close()


@pytest.mark.long
@pytest.mark.parametrize(
    "act, message",
    [
        (raises, "rank 1 ended with 1.*a wrong value"),
        (hangs, r"no progress for 3 s; ranks \[0, 1\].* in hangs"),
        (loses_a_server, "server plain 2 0 ended with -9"),
    ],
    ids=["raises", "hangs", "loses a server"],
)
def test_a_failed_scenario_does_not_affect_the_next(runner, act, message):
    with pytest.raises(ScenarioFailed, match=f"(?s){message}"):
        runner.run(*act.scenarios)
    assert runner.run(*sums.scenarios) == [3.0, 3.0]


@pytest.mark.long
def test_a_scenario_may_outlast_its_limit_while_sums_arrive(runner):
    assert runner.run(*outlasts_its_limit.scenarios) == [3.0, 3.0]


@pytest.mark.parametrize("load, seconds", [(0.0, 22), (0.02, 22), (1.0, 122), (0.25, 422)])
def test_computing_counts_as_progress_up_to_a_budget(load, seconds, monkeypatch):
    now = 0
    monkeypatch.setattr("tests.e2e.runner.time", SimpleNamespace(monotonic=lambda: now))
    worker = SimpleNamespace(
        rank=0, progress=SimpleNamespace(read_bytes=bytes), read_processor_time=lambda: load * now
    )
    progress = Progress([worker], 20.0)
    while now < 1000 and not progress.has_stalled():
        now += 1
    assert now == seconds
