"""An elastic Trainer resumes from what earlier releases have left."""

import shutil
from pathlib import Path

import pytest

from gradsum.worker.huggingface.integrity import is_whole
from tests.frameworks.best_step import train
from tests.frameworks.small_trainers import Launcher, build, node  # noqa: F401
from tests.support.bucket import Bucket

SAMPLE = Path(__file__).parents[1] / "samples" / "1112e08c" / "trainer"


def test_a_run_resumes_before_its_half_written_checkpoint():
    run = Path(shutil.copytree(SAMPLE, "run"))
    assert [is_whole(run / f"checkpoint-{step}") for step in (2, 4)] == [True, False]
    whole = build(False, output_dir="whole", max_steps=6, save_steps=2)
    whole.train()
    with Bucket(run):
        resumed = build(False, max_steps=6, save_steps=2)
        resumed.train(True)
    assert resumed.steps.rates == whole.steps.rates[2:]
    assert resumed.model.weight.item() == pytest.approx(whole.model.weight.item(), abs=1e-6)
    assert is_whole(run / "checkpoint-4")


def test_a_restart_repeats_the_ending_that_0_9_0_has_hidden(monkeypatch, tmp_path):
    shutil.copytree(SAMPLE.parents[1] / "v0_9_0" / "trainer", "run")
    Launcher(monkeypatch, tmp_path).restart()
    again = train()
    assert again.steps.rates == [] and again.state.global_step == 6
    assert again.state.best_model_checkpoint.endswith("checkpoint-2")
