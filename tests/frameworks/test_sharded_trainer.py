"""The Trainer and Accelerate with FSDP, on two machines with a simulated GPU each."""

import re

import pytest

from tests.frameworks import sharded_jobs as jobs
from tests.frameworks.sharded_model import PARAMETERS, STEPS
from tests.support import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(jobs.TIMEOUT)]

# How often a step passes the model at least.
PASSES = {"accelerate_fsdp2": 3, "accelerate_fsdp1": 3, "trainer_fsdp2": 4, "trainer_fsdp1": 4}


def run_job(folder, **options):
    faults = folder / "faults"
    env = {"PYTHONPATH": str(ROOT / "tests/device/site"), "SIM_FAULTS": str(faults)}
    env["SIM_DEVICES"] = "1"
    job = jobs.run_job(folder, "sharded_trainer_worker", *PASSES, gpus=("0", "1"), **options, **env)
    assert "Gloo in place of NCCL" not in job.logs[0]
    return job


def read_faults(folder):
    """Return the simulator's reports, without the numbers of streams. Stock FSDP causes some."""
    text = (folder / "faults").read_text() if (folder / "faults").exists() else ""
    return set(re.sub(r"stream \d+", "stream", text).splitlines())


def test_they_have_the_weights_that_torchrun_gives(tmp_path):
    job, stock = run_job(tmp_path / "gradsum", collectives="all"), run_job(tmp_path / "stock")
    for case, passes in PASSES.items():
        jobs.require_same_bits(job, stock, case)
        jobs.require_savings(job, case, passes * STEPS * PARAMETERS, 0.5)
    jobs.require_all_carried(job)
    assert read_faults(tmp_path / "gradsum") <= read_faults(tmp_path / "stock")
