"""A Trainer's ending is repeated from its last step, which the script does not see."""

import contextlib
import os
from pathlib import Path

import pytest

from gradsum.settings import exit_record
from gradsum.settings.leader_notes import WAIT_VARIABLE, LeaderNotes
from tests.frameworks.best_step import train
from tests.frameworks.small_trainers import Launcher, node  # noqa: F401
from tests.support.bucket import Bucket, GcsFuse


def list_visible():
    return sorted(name for name in os.listdir("run") if not name.startswith((".probe-", "_")))


@pytest.mark.parametrize("mount", [contextlib.nullcontext, Bucket, GcsFuse])
def test_the_ending_repeats_no_step_although_only_the_best_is_left(mount, monkeypatch, tmp_path):
    launcher = Launcher(monkeypatch, tmp_path)
    monkeypatch.setenv(WAIT_VARIABLE, "1")
    with mount("run"):
        first = train()
        for start in range(2):
            assert list_visible() == ["checkpoint-2"]
            launcher.restart()
            monkeypatch.setenv(exit_record.VARIABLE, str(tmp_path / f"worker-{start}"))
            again = train()
            assert again.steps.rates == [] and again.state.global_step == 6
            assert again.model.weight.item() == first.model.weight.item()
    assert LeaderNotes(os.environ).list_leftovers() == [Path("run/_ending-6").absolute()]


@pytest.mark.parametrize(("waits", "peak"), [(False, 2), (True, 6)])
def test_nothing_is_hidden_without_need(waits, peak, monkeypatch, tmp_path):
    Launcher(monkeypatch, tmp_path)
    if waits:
        monkeypatch.setenv(WAIT_VARIABLE, "1")
    train(peak)
    assert os.listdir("run") == [f"checkpoint-{peak}"]


def test_a_further_phase_of_the_script_resumes_from_the_best_step(monkeypatch, tmp_path):
    Launcher(monkeypatch, tmp_path)
    monkeypatch.setenv(WAIT_VARIABLE, "1")
    train()
    assert [step for step, _ in train().steps.rates] == [3, 4, 5, 6]
