"""The elastic Trainer writes neither a checkpoint nor a model whose replicas have drifted."""

from pathlib import Path

import pytest

from tests.e2e.nodes import LIMIT, run_nodes

WORKER = Path(__file__).with_name("drifted_trainer_worker.py")


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "kept"), [("steps", ["checkpoint-1", "checkpoint-2"]), ("no", [])]
)
def test_a_drift_in_the_last_step_is_not_saved(tmp_path, strategy, kept):
    with run_nodes(tmp_path, [WORKER, strategy], 2, 1, restarts=0) as job:
        for launcher in job.launchers:
            assert launcher.wait(LIMIT) == 1 and "nothing is saved" in launcher.err, job.describe()
    assert sorted(path.name for path in tmp_path.glob("run/checkpoint-*")) == kept
    assert not (tmp_path / "model").exists()
