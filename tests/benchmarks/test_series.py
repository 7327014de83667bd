"""Rows on the fake CUDA share processes and compare their values. The jobs here are stand-ins."""

from contextlib import nullcontext

import pytest

from benchmarks.__main__ import SUITES
from benchmarks.driver import Options, measure_rows
from benchmarks.harness.spec import Spec, Traits
from benchmarks.rows import CUDA_ROWS
from tests.benchmarks.timings import find_row


@pytest.fixture
def jobs(monkeypatch):
    class Job:
        """Round n takes n seconds. ``error`` is added to the result of NCCL's rank 1."""

        started, error, nbytes, traits = [], 0.0, 0, Traits(warmup_rounds=3)
        wait_until_joined = set_up = read_summary = dict

        def __init__(self, spec, lab, stack):
            self.started.append((spec.system, spec.workers))

        def replace_workload(self, spec):
            self.spec, self.round, self.is_warm = spec, 0, False

        def end_warm_up(self):
            self.is_warm = True

        def run_round(self):
            self.round += 1
            clocks = dict.fromkeys(("workers_cpu", "servers_cpu", "coordinator_cpu"), 0.0)
            return clocks | {"seconds": self.round if self.is_warm else 0}

        def read_results(self):
            error = self.error if self.spec.system == "nccl" else 0.0
            return [[self.round, dict(self.spec.options)["ratio"]], [1.0 + error]]

    monkeypatch.setattr("benchmarks.harness.series.Job", Job)
    monkeypatch.setattr("benchmarks.harness.series.Lab", lambda *_: nullcontext())
    monkeypatch.setattr(Spec, "find_missing_packages", lambda _: [])
    return Job


def test_each_launcher_starts_once_for_each_run_and_shape(jobs):
    results = [result for group in measure_rows(CUDA_ROWS, Options()) for result in group]
    pairs, fours = 3 * [("gradsum", 2), ("nccl", 2)], 3 * [("gradsum", 4), ("nccl", 4)]
    # FSDP2, SyncBatchNorm, and Megatron with and without its distributed optimizer have four ranks.
    assert jobs.started == pairs + 4 * fours
    assert [result["figures"] for result in results] == len(CUDA_ROWS) * [3 * [6 / 5]]


@pytest.mark.parametrize(
    ("name", "allowed", "refused"),
    [("cuda-fsdp-2", 0.0, 1e-12), ("cuda-ddp-hook-2", 0.005, 0.02), ("cuda-2x2-2", 0.005, 0.02)],
)
def test_a_row_fails_if_a_rank_has_other_values_than_under_nccl(jobs, name, allowed, refused):
    jobs.error = allowed
    ((result,),) = measure_rows([find_row(name)], Options())
    assert result["seconds"] == {"gradsum": 5, "NCCL": 6}
    jobs.error = refused
    ((result,),) = measure_rows([find_row(name)], Options())
    assert result["failed"].startswith("1 values differ on rank 1")


def test_the_rows_are_skipped_without_the_fake_and_are_not_in_the_paper():
    ((result,),) = measure_rows(CUDA_ROWS[:1], Options())
    assert result["skipped"] == "fake_cuda is not installed"
    assert not any(row in CUDA_ROWS for row in SUITES["paper"][1])


def test_scaled_rows_share_processes_and_slow_the_link_only_for_timed_rounds(jobs, monkeypatch):
    rates = []
    lab = nullcontext()
    lab.change_rate = lambda mbit: rates.append(round(mbit))
    monkeypatch.setattr("benchmarks.harness.series.Lab", lambda *_: lab)
    jobs.traits = Traits(warmup_rounds=3, repeats_nccl=True)
    jobs.read_results = list
    rows = [find_row("scale-4x40-ddp"), find_row("scale-8x25-ddp")]
    (results,) = measure_rows(rows, Options(runs=1))
    assert jobs.started == [("gradsum", 2), ("nccl", 2)]
    assert rates == 2 * [16, 1000, 10, 1000]
    assert [result["seconds"] for result in results] == 2 * [{"gradsum": 5, "NCCL": 5}]
