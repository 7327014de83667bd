"""``make .venv-torch-deepspeed``: ZeRO has torchrun's weights under ``--collectives all``."""

from importlib.util import find_spec

import pytest

from tests.frameworks import sharded_jobs as jobs
from tests.frameworks.sharded_model import MATRIX_PARAMETERS, STEPS

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(jobs.TIMEOUT),
    pytest.mark.skipif(not find_spec("deepspeed"), reason="make .venv-torch-deepspeed installs it"),
]

# How often a step passes the matrices at least; biases may be gathered apart, by Gloo.
# ZeRO-1 and 2 gather once, and all-reduce their gradients.
PASSES = {"zero1": 1, "zero2": 1, "zero3": 3, "resume": 5}
PASSES |= {"accelerate1": 1, "accelerate2": 1, "accelerate3": 3}
PASSES |= {"trainer1": 1, "trainer2": 1, "trainer3": 5}


def run_job(tmp_path_factory, **options):
    folder = tmp_path_factory.mktemp("zero")
    env = {"DS_ACCELERATOR": "cpu", "TRITON_CACHE_DIR": str(folder)}
    return jobs.run_job(folder / "job", "zero_worker", *PASSES, **options, **env)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return run_job(tmp_path_factory, collectives="all")


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    return run_job(tmp_path_factory)


@pytest.mark.parametrize("case", PASSES)
def test_the_bits_are_those_of_gloo(job, stock, case):
    jobs.require_same_bits(job, stock, case)


@pytest.mark.parametrize("case", PASSES)
def test_bytes_are_carried_and_saved(job, case):
    jobs.require_savings(job, case, PASSES[case] * STEPS * MATRIX_PARAMETERS, 0.5)


def test_the_summary_names_no_call_that_stayed_with_gloo(job):
    jobs.require_all_carried(job)
