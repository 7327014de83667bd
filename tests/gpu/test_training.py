"""Unedited scripts on two emulated machines with keys get the weights of torchrun and NCCL."""

import json
import sys

import pytest
import torch

from benchmarks.harness.gpus import TIME_FACTOR, create_variables
from tests.support.cluster import Cluster
from tests.support.launch import run

SECONDS = 150 * TIME_FACTOR  # for a job
MARGIN = 128 << 20  # bytes that a rank may need beyond torchrun's

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.long,  # `make gpu` runs it; CI has such checks in tests/cuda
    pytest.mark.timeout(3 * SECONDS),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device"),
]


class Machines(Cluster):
    def launch(self, node, words):
        return super().launch(node, words, **create_variables(node))


def run_job(folder, launcher, words, **variables):
    usual = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO"}
    with Machines(folder / launcher, emulated=True, variables=usual | variables) as job:
        job.launch_all(launcher, ["-m", "tests.gpu.training_rank", *words.split()])
        job.wait(SECONDS)
    return job


def train(folder, launcher, words, **variables):
    """Return the record of each rank."""
    job = run_job(folder, launcher, words, **variables)
    assert job.exit_codes == [0, 0], job.tail
    return [json.loads((job.folder / f"{rank}.json").read_text()) for rank in range(2)]


def assert_equal_weights(stock, ours):
    for expected, found in zip(stock, ours, strict=True):
        assert (expected["backend"] == "gradsum", found["backend"]) == (False, "gradsum")
        assert found["weights"] == expected["weights"]
        assert not found["weights"].items() & found["initial"].items(), "these were not trained"


def test_the_doctor_agrees_with_the_cpu(record_property):
    seconds = 2 * SECONDS
    command = f"-m gradsum doctor --device --json --deadline {seconds}"
    done = run([sys.executable, *command.split()], seconds + 30)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    record_property("doctor", report)
    assert report["agreed"]


@pytest.mark.parametrize("words", ["ddp", "fsdp2", "ddp --trainer", "fsdp2 --trainer"])
def test_weights(tmp_path, words):
    assert_equal_weights(train(tmp_path, "torchrun", words), train(tmp_path, "gradsum", words))


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_weights_with_expandable_segments(tmp_path, kind):
    variables = {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    ours = train(tmp_path, "gradsum", kind, **variables)
    assert all(rank["is_expandable"] for rank in ours)
    assert_equal_weights(train(tmp_path, "torchrun", kind, **variables), ours)


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_killed_rank_ends_the_job_with_its_name(tmp_path, kind):
    job = run_job(tmp_path, "gradsum", f"{kind} --killed-at 2")
    assert "the fault begins" in job.logs[1], job.tail
    assert all(job.exit_codes), job.tail
    assert "rank 1" in job.logs[0], job.tail
    assert not list(job.folder.glob("*.json")), "a rank has finished training"


@pytest.mark.alone  # it leaves no memory for other tests
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_weights_on_a_gpu_that_torchrun_would_fill(tmp_path, kind):
    stock = train(tmp_path, "torchrun", kind)
    ranks_per_gpu = 2 if torch.cuda.device_count() == 1 else 1
    room = ranks_per_gpu * (max(rank["peak"] for rank in stock) + MARGIN)
    ours = train(tmp_path, "gradsum", f"{kind} --room {room}")
    assert all(rank["free"] < 1 << 30 for rank in ours)
    assert_equal_weights(stock, ours)
