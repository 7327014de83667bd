"""The parts and rows of ``make gpu``, with stand-ins for all that needs a GPU."""

import json
import math
import os
import sys
from contextlib import nullcontext

import psutil
import pytest

from benchmarks.driver import Options, measure_rows
from benchmarks.harness import gpus
from benchmarks.harness.cores import divide_cores
from benchmarks.harness.errors import Failed
from benchmarks.harness.spec import Traits
from tests.benchmarks.timings import find_row
from tests.support import ROOT
from tests.support.launch import run

# The hanging part ignores the interrupt, and has a child in another session whose parent is gone.
PARTS = """
import sys
from pathlib import Path
from benchmarks.gpu import __main__ as gpu, parts

def list_commands(part, results, is_tiny):
    hang = f"trap '' INT; (setsid sleep 900 & echo $! > {results}); sleep 900"
    scripts = {"right": ["exit 1", f"echo > {results}"], "fast": [hang], "rates": ["true"]}
    return [["sh", "-c", script] for script in scripts[part]]

gpu.list_commands = list_commands
gpu.LIMIT = 5.0
sys.exit(gpu.run_parts(sys.argv[2:], Path(sys.argv[1]), is_tiny=False))
"""


def test_a_part_that_fails_or_hangs_stops_no_other_and_leaves_no_process(tmp_path):
    command = [sys.executable, "-c", PARTS, str(tmp_path)]
    done = run([*command, "right", "fast", "rates"], PYTHONPATH=str(ROOT))
    outcomes = [line.partition(" (")[0] for line in done.stdout.splitlines()]
    assert (done.returncode, outcomes) == (
        1,
        [
            "make gpu: right FAILED",
            "make gpu: fast FAILED: not finished within 5 s",
            "make gpu: rates passed",
        ],
    ), done.stderr
    assert (tmp_path / "right.jsonl").exists()
    assert not psutil.pid_exists(int((tmp_path / "fast.json").read_text()))
    assert run([*command, "rates"], PYTHONPATH=str(ROOT)).returncode == 0


def test_without_a_gpu_nothing_starts(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu", f"--out={tmp_path}/results"]
    done = run(command, PYTHONPATH=str(ROOT), CUDA_VISIBLE_DEVICES="")
    assert done.returncode == 1
    assert "sees no CUDA device: on a machine with a GPU, set PYTHON=" in done.stderr
    assert not (tmp_path / "results").exists()


def test_the_outcome_of_a_test_is_written_before_the_next_one_starts(tmp_path):
    tests = "import os\ndef test_a(): assert 1 == 2\ndef test_b(): os._exit(9)\n"
    (tmp_path / "test_two.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", str(tmp_path), "-p", "tests.gpu.outcomes"]
    done = run([*command, f"--outcomes={tmp_path}/lines"], PYTHONPATH=str(ROOT))
    entry = json.loads((tmp_path / "lines").read_text())
    assert (done.returncode, entry["outcome"]) == (9, "failed")
    assert "assert 1 == 2" in entry["reason"]


@pytest.mark.parametrize(
    ("visible", "expected"),
    [(["0"], ["0,-1", "0,-2", "0,-3"]), (["4", "6", "7", "1"], ["4,-1", "6,-2", "7,-3"])],
)
def test_machines_share_a_gpu_only_if_they_must(monkeypatch, visible, expected):
    monkeypatch.setattr(gpus, "list_gpus", lambda: visible)
    machines = [gpus.create_variables(number) for number in range(3)]
    assert [each["CUDA_VISIBLE_DEVICES"] for each in machines] == expected
    assert len({each["NCCL_HOSTID"] for each in machines}) == 3


@pytest.mark.parametrize(
    ("cores", "expected"), [(range(2, 9), [[2, 3], [4, 5], [6, 7, 8]]), ([0, 1], [[0], [0], [1]])]
)
def test_machines_divide_all_cores(monkeypatch, cores, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(cores))
    assert [divide_cores(machine, 3) for machine in range(3)] == expected


@pytest.fixture
def jobs(monkeypatch):
    class Job:
        """A round takes 1 s with gradsum, 4 s with NCCL, and 3 s with its tuned sockets."""

        started, nbytes, traits = [], 0, Traits(warmup_rounds=1)
        broken, checksum = "", 2.0**51
        wait_until_joined = set_up = end_warm_up = read_summary = tear_down = dict

        def __init__(self, spec, lab, stack):
            self.started.append(spec.mbit)

        def replace_workload(self, spec):
            self.spec = spec

        def run_round(self):
            if dict(self.spec.options).get("call") == self.broken:
                raise Failed("rank 1 has exited")
            sample = {"workers_cpu": 6.0, "servers_cpu": 0.0, "coordinator_cpu": 0.0}
            if dict(self.spec.options).get("kind") == "alone":
                return sample | {"seconds": 0.5, "link_bytes": 0}
            if self.spec.system == "gradsum":
                return sample | {"seconds": 1.0, "link_bytes": 1e9}
            return sample | {"seconds": 3.0 if self.spec.variables else 4.0, "link_bytes": 2.896e9}

        def read_results(self):
            return [[1.0], [self.checksum if self.spec.system == "gradsum" else 2.0**51]]

    monkeypatch.setattr("benchmarks.harness.kept_jobs.Job", Job)
    monkeypatch.setattr("benchmarks.harness.kept_jobs.Lab", lambda *_: nullcontext(object()))
    monkeypatch.setattr("benchmarks.harness.kept_jobs.list_gpus", list)
    return Job


def measure(*names):
    return [result for (result,) in measure_rows(list(map(find_row, names)), Options())]


def test_a_row_compares_with_the_better_nccl_and_with_the_link(jobs):
    limited, unlimited = measure("gpu-ddp-10g", "gpu-ddp-max")
    assert (limited["figure"], limited["target"], unlimited["target"]) == (3, 2, None)
    values = {"mb": 1000, "peer_mb": 2896, "cores": 3, "peer_cores": 1}
    assert limited["values"] == pytest.approx(
        values | {"peer_link_ms": 2422.4, "over_ideal": 2.4224}
    )
    assert unlimited["values"] == pytest.approx(values)


def test_rows_share_processes_until_the_link_changes_or_a_job_fails(jobs):
    jobs.broken = "gather"
    results = measure(
        "gpu-ddp-25g", "gpu-gather-25g", "gpu-small-25g", "gpu-sum-25g", "gpu-sum-max"
    )
    assert ["failed" in result for result in results] == [False, True, False, False, False]
    assert jobs.started == 6 * [25_000] + 3 * [math.inf]


def test_one_other_bit_in_the_weights_fails_a_row_that_still_tells_its_times(jobs):
    jobs.checksum += 1
    (result,) = measure("gpu-fsdp-25g")
    assert result["failed"].startswith("1 values differ on rank 1")
    assert result["failed"].endswith("nccl 4 s, nccl 3 s, nccl 0.5 s, gradsum 1 s")
