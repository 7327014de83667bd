"""What a user with a GPU runs first, such as ``gradsum doctor --device``."""

import json
import sys

import pytest

from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.launch import run

TIME_FACTOR = 4  # the kernels of two GPUs share the machine's cores
DOCTOR_SECONDS = 500


@pytest.fixture
def variables(tmp_path):
    return {"FAKE_GPUS": "2", "FAKE_DIR": str(tmp_path), "GPU_TIME_FACTOR": str(TIME_FACTOR)}


def test_all_checks_of_the_doctor_agree_with_the_cpu(variables):
    command = f"-m gradsum doctor --device --json --deadline {DOCTOR_SECONDS}"
    done = run([sys.executable, *command.split()], DOCTOR_SECONDS + 30, **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    checks = {each["name"]: each for each in json.loads(done.stdout)["checks"]}
    assert checks.keys() >= {"backend", "two-machines", "one-machine", "hsdp", "capture"}
    assert checks.keys() >= {"all-gather", "reduce-scatter", "fsdp2"}
    for check in checks.values():
        assert (check["status"], check["warnings"]) == ("ok", []), check
    assert "reduce-scatter on 2 GPUs, all-gather" in checks["one-machine"]["notes"]


@pytest.mark.parametrize(
    ("gpus", "wait"),
    [
        (1, "upload"),
        pytest.param(1, "input", marks=pytest.mark.long),
        pytest.param(4, "upload", marks=pytest.mark.long),
    ],
)
def test_the_doctor_finds_a_missing_stream_wait(variables, gpus, wait):
    variables["FAKE_GPUS"] = str(gpus)
    command = [sys.executable, "-m", "tests.cuda.missing_wait", wait]
    done = run(command, DOCTOR_SECONDS + 30, PYTHONPATH=f"{ROOT}/src:{ROOT}", **variables)
    assert done.returncode == 1, done.stdout + done.stderr
    statuses = {each["name"]: each["status"] for each in json.loads(done.stdout)["checks"]}
    assert (statuses["all-gather"], statuses["reduce-scatter"]) == ("differs", "ok"), done.stdout


@pytest.mark.long
def test_the_gpu_tests_that_the_simulated_device_skips_pass(variables, tmp_path):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    command += [f"--basetemp={tmp_path}/tests", f"{ROOT}/tests/gpu", "-k", "uses_nccl or graph"]
    done = run(command, PYTHONPATH=str(ROOT), **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith("3 passed"), done.stdout


@pytest.mark.parametrize(
    ("words", "ranks"),
    [
        ("run --hosts localhost", 2),
        pytest.param("run --hosts localhost:1", 1, marks=pytest.mark.long),
        pytest.param("launch --hosts localhost", 2, marks=pytest.mark.long),
    ],
)
def test_a_host_without_slots_runs_a_rank_for_each_gpu(variables, words, ranks):
    command = f"-m gradsum {words} --master-port {find_lasting_port()} --no-python".split()
    script = ["printenv", "LOCAL_WORLD_SIZE"]
    variables |= {"GRADSUM_CONNECT_TIMEOUT": "200", "TEST_FORKS": "0"}
    done = run([sys.executable, *command, *script], DOCTOR_SECONDS, **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    assert [line.split()[-1] for line in done.stdout.splitlines()] == [str(ranks)] * ranks
