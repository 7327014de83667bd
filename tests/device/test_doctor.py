"""``gradsum doctor --device`` on simulated devices."""

import json
import os
import resource
import sys
from pathlib import Path

import pytest

import gradsum
from tests.support import ROOT, forks
from tests.support.launch import run

CHECKS = "copies optimizer cross-barrier compression attach backend diloco pipeline experts".split()
SITE = os.pathsep.join(map(str, [Path(__file__).with_name("site"), ROOT, ROOT / "src"]))


def run_doctor(*words, **variables):
    command = [sys.executable, "-m", "gradsum", "doctor", "--device", "--deadline", "400", *words]
    if variables.get("SIM_DEVICE", "cuda") != "cuda":  # the NPU's workers are new interpreters
        variables |= forks.FRESH
    return run(command, 450, **{"PYTHONPATH": SITE} | variables)


@pytest.mark.parametrize("device_type", ["cuda", pytest.param("npu", marks=pytest.mark.long)])
def test_all_checks_agree(device_type, tmp_path):
    (faults := tmp_path / "faults").touch()
    ignored = {"GRADSUM_KEYS": str(tmp_path / "missing"), "RANK": "5", "WORLD_SIZE": "8"}
    done = run_doctor("--json", SIM_DEVICE=device_type, SIM_FAULTS=str(faults), **ignored)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["agreed"], report["device_type"], report["workers"]) == (True, device_type, 2)
    assert [each["name"] for each in report["checks"]] == CHECKS
    copies, *front_ends = report["checks"]
    assert [each["device"] for each in copies["bandwidth"]] == [f"{device_type}:{n}" for n in "01"]
    assert all(each["to_device"] > 0 < each["to_host"] for each in copies["bandwidth"])
    assert all(each["difference"] < 1e-4 for each in front_ends)
    assert [each["syncs_per_step"] for each in front_ends[:5]] == [0] * 5
    assert not faults.read_text()


def test_planted_faults_are_reported_and_the_other_checks_still_run():
    done = run_doctor(SIM_PLUGIN="tests.device.faulty_machine")
    assert done.returncode == 1, done.stdout + done.stderr
    rows = {name: rest for name, *rest in map(str.split, filter(None, done.stdout.splitlines()))}
    expected = dict.fromkeys(CHECKS, "ok") | {"optimizer": "differs", "pipeline": "failed"}
    assert {name: rows[name][0] for name in CHECKS} == expected, done.stdout + done.stderr
    assert rows["cross-barrier"][-1] == "3"
    assert "rank 1: RuntimeError: Expected all tensors" in " ".join(rows["pipeline"])
    assert "2 workers on 1 of 1 cuda devices" in done.stdout
    assert "cuda:0:" in rows and "cuda:1:" not in rows
    assert "NCCL not found" in done.stdout and "open files (hard limit" in done.stdout
    assert "7 of 9 checks agree" in done.stdout
    assert "all-gather, reduce-scatter, fsdp2, because torch has no NCCL" in done.stdout


PATHS = {
    2: "chunks through the servers",
    4: "reduce-scatter on 2 GPUs, shards through the servers, all-gather",
}
OVERLAP = "the backward pass does not wait for a late machine"


@pytest.mark.parametrize("gpus", [4, pytest.param(2, marks=pytest.mark.long)])
def test_the_path_with_nccl_is_checked_and_the_machine_described(gpus, tmp_path):
    (faults := tmp_path / "faults").touch()
    variables = {"SIM_PLUGIN": "tests.device.nccl_machine", "SIM_DEVICES": str(gpus)}
    done = run_doctor("--json", SIM_FAULTS=str(faults), **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    checks = {each["name"]: each for each in report["checks"]}
    assert list(checks)[-4:] == ["two-machines", "one-machine", "hsdp", "capture"]
    assert not any(each["warnings"] for each in checks.values()), done.stdout
    assert checks["two-machines"]["notes"] == [PATHS[gpus], "pinned 2 MiB of 6 MiB", OVERLAP]
    assert checks["one-machine"]["notes"] == [f"reduce-scatter on {gpus} GPUs, all-gather"]
    assert checks["hsdp"]["notes"] == [PATHS[2], OVERLAP]
    assert (report["nccl"], report["host"]["gradsum"]) == ("2.27.3", gradsum.__version__)
    assert report["host"]["open_files"][1] == resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert not faults.read_text()


@pytest.mark.long
def test_a_wait_and_unbounded_memory_are_warnings():
    done = run_doctor(SIM_PLUGIN="tests.device.nccl_machine", PLANTED="plain path")
    assert done.returncode == 0, done.stdout + done.stderr
    for text in (
        "two-machines: pinned memory exceeds its bound of 6 MiB",
        "one-machine: the model's sums were not recognized",
        "hsdp: a late machine holds up the other's backward pass",
    ):
        assert f"warning: {text}" in done.stdout
    assert "NCCL 2.27.3" in done.stdout


SHARDED = ["all-gather", "reduce-scatter", "fsdp2"]


def run_sharded_checks(gpus, planted="", **variables):
    """Return the exit code, the checks of ``--collectives all``, and what was not checked."""
    plugin = {"SIM_PLUGIN": "tests.device.sharded_machine", "SIM_DEVICES": str(gpus)}
    done = run_doctor("--json", PLANTED=planted, **plugin, **variables)
    print(done.stdout, done.stderr)
    report = json.loads(done.stdout)
    assert [each["name"] for each in report["checks"]] == ["copies", *SHARDED]
    return done.returncode, report["checks"][1:], report["not_checked"]


@pytest.mark.parametrize("gpus", [5, *(pytest.param(n, marks=pytest.mark.long) for n in (1, 6))])
def test_carried_gathers_and_scatters_are_checked(gpus, tmp_path):
    (faults := tmp_path / "faults").touch()
    code, checks, omitted = run_sharded_checks(gpus, SIM_FAULTS=str(faults))
    assert code == 0
    assert [(each["difference"], each["warnings"]) for each in checks] == [(0, [])] * 3
    assert "with its cache" in checks[0]["notes"][1]
    assert checks[2]["notes"][1:] == [
        "gathers return early in the backward pass",
        "the backward pass does not wait for its sums",
    ]
    assert [each["reason"] for each in omitted] == (["it needs four GPUs"] if gpus == 1 else [])
    for fault in faults.read_text().splitlines():
        assert gpus == 1 and "a context on device 0" in fault  # which both ranks share


def test_a_stale_piece_and_a_call_that_stays_with_nccl_fail_their_checks():
    code, (gather, scatter, fsdp), _ = run_sharded_checks(2, "stale piece,kept sums")
    assert (code, gather["status"]) == (1, "differs")
    for check in scatter, fsdp:
        assert check["status"] == "failed" and "stayed with NCCL or Gloo" in check["error"]


@pytest.mark.long
def test_a_stale_piece_changes_the_gradients_of_fsdp():
    _, checks, _ = run_sharded_checks(2, "stale piece")
    assert [each["status"] for each in checks] == ["differs", "ok", "differs"]


@pytest.mark.long
def test_an_unused_cache_and_blocking_calls_are_warnings():
    code, checks, _ = run_sharded_checks(2, "no cache,no overlap")
    assert (code, [len(each["warnings"]) for each in checks]) == (0, [1, 0, 2])


def test_a_machine_without_an_accelerator_is_told_so():
    done = run_doctor(PYTHONPATH=str(ROOT / "src"))
    assert (done.returncode, done.stdout) == (2, "")
    assert "finds no accelerator on this machine" in done.stderr
