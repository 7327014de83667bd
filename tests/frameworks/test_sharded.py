"""With ``--collectives all``, sharded training has torchrun's weights and sends fewer bytes."""

import pytest

from tests.frameworks import sharded_jobs as jobs
from tests.frameworks.sharded_model import MATRIX_PARAMETERS, PARAMETERS, STEPS
from tests.support import forks

pytestmark = pytest.mark.timeout(jobs.TIMEOUT)

# A rank's bytes if each step passes its half of the model in bfloat16, or of the float32 matrices.
PASS = STEPS * PARAMETERS
MATRICES = STEPS * MATRIX_PARAMETERS * 2

# The bytes that a case must have carried, and the share of them that may reach the network.
CASES = {
    "fsdp2": (3 * PASS, 0.4),
    "float32_sums": (4 * PASS, 0.3),
    "kept_weights": (2 * PASS, 0.55),
    "recomputation": (3 * PASS, 0.4),
    "compile": (3 * PASS, 0.4),
    "accumulation": (8 * PASS, 0.25),
    "evaluation": (4 * PASS, 0.3),
    "divide_factor": (4 * PASS, 0.3),
    "save": (5 * PASS, 0.4),
    "async_save": (5 * PASS, 0.4),
    "full_tensor": (MATRICES, 0.25),
    "lora": (2 * PASS, 0.15),
    "fsdp1": (3 * PASS, 0.5),
    "fsdp1_original_parameters": (3 * PASS, 0.5),
    "sharded_optimizer": (2 * MATRICES, 0.8),
}


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sharded") / "gradsum"
    return jobs.run_job(folder, "sharded_worker", *CASES, collectives="all", **forks.WITH_TRAINER)


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    return jobs.run_job(
        tmp_path_factory.mktemp("sharded") / "stock", "sharded_worker", *CASES, **forks.WITH_TRAINER
    )


@pytest.mark.parametrize("case", CASES)
def test_the_bits_are_those_of_gloo(job, stock, case):
    jobs.require_same_bits(job, stock, case)


@pytest.mark.parametrize("case", CASES)
def test_bytes_are_carried_and_saved(job, case):
    jobs.require_savings(job, case, *CASES[case])


def test_the_summary_names_no_call_that_stayed_with_gloo(job):
    jobs.require_all_carried(job)
