"""``make test-finetune``: pretrained SmolLM2, sharded by FSDP2 over two machines."""

import pytest

from tests.frameworks import sharded_jobs as jobs

pytestmark = [pytest.mark.long, pytest.mark.download, pytest.mark.timeout(jobs.TIMEOUT)]

# Parameters, and so the bytes of a rank's half. Only the layers are gathered twice in a step.
MODEL, LAYERS = 134_515_008, 106_202_880


@pytest.mark.parametrize(
    ("case", "step_bytes", "share"),
    [("full", 2 * MODEL + LAYERS, 0.4), ("lora", MODEL + LAYERS, 0.12)],
)
def test_smollm2_has_the_weights_that_torchrun_gives(tmp_path, case, step_bytes, share):
    job = jobs.run_job(tmp_path / "gradsum", "sharded_smollm_worker", case, collectives="all")
    stock = jobs.run_job(tmp_path / "stock", "sharded_smollm_worker", case)
    for log, results in zip(job.logs, job.results, strict=True):
        losses = results[case]["values"]["losses"]
        print(log, losses)
        assert losses[-1] < losses[0]
    jobs.require_same_bits(job, stock, case)
    jobs.require_savings(job, case, len(losses) * step_bytes, share)
    jobs.require_all_carried(job)
