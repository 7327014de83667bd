"""Rehearses ``make gpu`` on the fake CUDA, where the machines share one GPU."""

import json
import math
import sys

import pytest

from benchmarks.rows import GPU_RATE_ROWS, GPU_SPEED_ROWS
from tests.support import ROOT
from tests.support.launch import run

TIME_FACTOR = 6  # kernels run on the machine's cores
ALL_SECONDS = TIME_FACTOR * 3 * 8 * 60
SKIPPED = {  # the fake lacks their kernels, or they need a second GPU
    "test_a_table_on_a_device_keeps_its_gradient_sparse",
    "test_weights_with_expandable_segments",
    "test_a_rank_makes_no_context_on_the_gpu_of_another",
    "test_carried_calls_give_the_weights_of_stock_fsdp",
}

# The harness kills a launcher's descendants, and a fork of the tests' servers would be none.
pytestmark = pytest.mark.fresh


@pytest.fixture
def variables(tmp_path):
    return {"FAKE_GPUS": "1", "FAKE_DIR": str(tmp_path), "GPU_TIME_FACTOR": str(TIME_FACTOR)}


def read_rows(file):
    results = json.loads(file.read_text())
    assert results["machine"]["gpus"] == ["Fake A100"]
    return {row["name"]: row for row in results["rows"]}


@pytest.mark.long
@pytest.mark.timeout(ALL_SECONDS + 60)
def test_all_three_parts_pass_at_a_tiny_size(tmp_path, variables):
    command = ["make", "-C", str(ROOT), "gpu", f"PYTHON={sys.executable}"]
    done = run([*command, f"ARGS=--tiny --out {tmp_path}"], ALL_SECONDS, **variables)
    assert done.returncode == 0, done.stdout + done.stderr

    tests = list(map(json.loads, (tmp_path / "right.jsonl").read_text().splitlines()))
    others = [each["test"] for each in tests if each["outcome"] != "passed"]
    assert {name.partition("::")[2].partition("[")[0] for name in others} == SKIPPED
    assert sum("would_fill" in each["test"] for each in tests) == 2
    assert [each["doctor"]["agreed"] for each in tests if "doctor" in each] == [True]

    for file, expected in ("fast.json", GPU_SPEED_ROWS), ("rates.json", GPU_RATE_ROWS):
        rows = read_rows(tmp_path / file)
        assert list(rows) == [row.name for row in expected]
        assert all(0 < row["figure"] < math.inf for row in rows.values())


def test_a_step_and_a_call_get_the_values_of_nccl(tmp_path, variables):
    command = f"-m benchmarks gpu-fast gpu-fsdp-lora-25g gpu-sum-25g --tiny --results={tmp_path}/f"
    done = run([sys.executable, *command.split()], ALL_SECONDS, PYTHONPATH=str(ROOT), **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    step, call = read_rows(tmp_path / "f").values()
    assert list(step["seconds"]) == ["gradsum", "NCCL", "NCCL, tuned", "limit"]
    assert 1 < call["values"]["mb"] < 3  # of 6 MB in float32, whose last 16 bits are zeros
