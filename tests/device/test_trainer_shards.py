"""The elastic Trainer skips a damaged checkpoint of FSDP2."""

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.nodes.trainers import require_equal, run_trainers
from tests.support import ROOT

SITE = os.pathsep.join(map(str, [Path(__file__).with_name("site"), ROOT, ROOT / "src"]))


@pytest.mark.long
@pytest.mark.skipif(not find_spec("trl"), reason="make test-jobs installs TRL")
@pytest.mark.parametrize(
    ("kind", "file"),
    [("FULL_STATE_DICT", "optimizer.bin"), ("SHARDED_STATE_DICT", "optimizer_0/__1_0.distcp")],
)
def test_the_checkpoint_before_a_truncated_one_resumes(tmp_path, kind, file):
    arguments = {"fsdp": True, "fsdp_config": {"state_dict_type": kind}}
    arguments |= {"max_steps": 4, "save_strategy": "steps", "save_steps": 2}
    with run_trainers(tmp_path, "", 1, 2, {"PYTHONPATH": SITE}, **arguments) as run:
        whole = run.finish()[0]
    damaged = tmp_path / "run/checkpoint-4" / file
    os.truncate(damaged, damaged.stat().st_size - 1)
    with run_trainers(tmp_path, "", 1, 2, {"PYTHONPATH": SITE}, **arguments) as run:
        ends = run.finish()
    assert run.job.read(event="step")[0]["step"] == 2
    assert "damaged): starting from run/checkpoint-2" in run.job.launchers[0].err
    require_equal(ends, whole, keys="step eval_loss grad_norm")
