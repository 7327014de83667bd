"""Every workload runs at a tiny size, verifies its results, and yields its row's figure."""

import json
import math
from dataclasses import replace
from importlib import import_module

import pytest

from benchmarks.driver import Options, measure_rows
from benchmarks.harness.job import preload_modules
from benchmarks.harness.turns import time_in_turns
from benchmarks.measures import BEST_GAIN
from benchmarks.report import format_row
from benchmarks.rows import CUDA_ROWS, GPU_RATE_ROWS, GPU_SPEED_ROWS, ROWS, SCALE_ROWS
from tests.benchmarks.timings import find_row

TINY = {
    "bits.GradientBits": {"tokens": 2},
    "calls.Calls": {"repeats": 3},
    "trainer_nodes.TrainerNodes": {"steps": 16},
    "trainer_nodes.LostCoordinator": {"steps": 16},
    "trainer_nodes.LostMachine": {"steps": 16},
    "convergence.Convergence": {"steps": 2},
    "ddp_steps.DdpSteps": {"steps": 2, "layers": 1},
    "diloco_loss.DilocoLoss": {"steps": 4, "sync_every": 2},
    "disturbances.BrokenConnections": {"versions": 1},
    "disturbances.JunkFlood": {"frames": 1},
    "failures.KilledNode": {"kills": 1, "period": 2.0, "warmup": 2, "batch": 1},
    "freezing.FineTuning": {"samples": 16, "epochs": 2, "tested": 32},
    "freezing.FreezingPipeline": {"samples": 32, "epochs": 2},
    "gpt2.Gpt2Steps": {"batch": 1},
    "hosted_tables.Hosted": {"ids": 64},
    "hosted_tables.Replicated": {"ids": 64},
    "hosted_tables.ServerLoad": {"ids": 64},
    "hosted_tables.TorchRec": {"ids": 64},
    "large_shards.LargeShards": {"layers": 2},
    "large_jobs.LargeJobs": {"machines": 3, "kinds": ("run",), "layers": 1, "quiet": 0.5},
    "members.ManyMembers": {"members": 20, "quiet": 0.1},
    "model_steps.ModelSteps": {"repeats": 2},
    "moe.MixtralStep": {"batch": 1, "width": 16},
    "pipelines.EqualStages": {"width": 16, "length": 8},
    "pipelines.FrozenHalf": {"batch": 12, "seconds": 1e-5},
    "pipelines.MixedCluster": {"microbatches": 4},
    "pipelines.SlowDevice": {"microbatches": 2},
    "ring_shares.DdpShares": {"machines": (3,), "gpus": (1,), "tokens": 2},
    "ring_shares.FsdpShares": {"machines": (2,), "gpus": (2,), "tokens": 2, "steps": 1},
    "ring_shares.Zero2Shares": {"machines": (2,), "gpus": (2,), "tokens": 2, "steps": 1},
    "shared_link.CompetingSums": {"seconds": 1.5},
    "sleeping_model.SleepingSteps": {"compute": 0.01},
    "sparse_tables.HostedStep": {"ids": 64},
    "sparse_tables.TableStep": {"ids": 64},
    "split.SplitSteps": {"batch": 4},
    "straggler.StragglerSteps": {"steps": 4},
    "waves.WaveLoss": {"batches": 2},
    "waves.WaveRate": {"steps": 2},
}
"""The options that make each workload short."""

NAMES = """
    shared keys-pipeline digits urgent-p99 far launch-relay bytescheduler herring sum-int8 members
    servers-0 vgg costs coding-topk learn-topk diloco diloco-loss straggler moe-64
    experts-256 pipeline-small pipeline-slow pipeline-mixed waves-2 stale-slack freeze-emulated
    parallax table-dense table-load share-weighted nodes-samples nodes-join gpt2-lora
    junk junk-flood stalled-reader broken link-min schedule ddp-3+0-200m-c10
    trainer-steady trainer-kills amp-hook amp-4+0-accum amp-4+0-bf16 amp-cpu python-int8
    net-longest net-sites-hook failover diff-encode diff-apply bytes-lora fsdp-2-1g last-bytes-3
    lost-machine shards-host machines-growth machines-16-keys real-bytes-2+0-10g real-server
    moe-bytes-8 links-4-gloo pipeline-auto small-calls-2 call-copies width-2
""".split()
DOWNLOADING = "finetune-384 freeze-cache amp-bits ring-ddp-last ring-lora ring-zero2".split()


def shrink_job(spec, mbit):
    options = TINY.get(spec.workload, {})
    if dict(spec.options).get("sync_every"):
        options = {"sync_every": 4, "overlap": min(1, dict(spec.options).get("overlap", 0))}
    needs_all_ranks = spec.tenants or spec.workload == "disturbances.StalledReader"
    if spec.per_machine == 1 and not needs_all_ranks:
        counts = ("workers", "servers", "table_servers")
        spec = replace(spec, **{name: min(getattr(spec, name), 2) for name in counts})
    spec = replace(spec, nbytes=min(spec.nbytes, 1 << 20), mbit=spec.mbit and mbit, latency=0.0)
    return spec.with_options(**options)


def shrink_row(row):
    # A slow processor hides a fast link, and then no order of transfers can gain anything.
    mbit = 200 if row.measure is BEST_GAIN else 1000
    jobs = {label: (shrink_job(jobs[0], mbit),) for label, jobs in row.list_jobs().items()}
    return replace(row, contenders=jobs)


def list_workloads(rows):
    return {spec.workload for row in rows for jobs in row.list_jobs().values() for spec in jobs}


def test_the_tested_rows_cover_all_workloads():
    on_cuda = *CUDA_ROWS, *SCALE_ROWS, *GPU_SPEED_ROWS, *GPU_RATE_ROWS  # in tests/cuda
    tested = *map(find_row, NAMES + DOWNLOADING), *on_cuda
    assert list_workloads(tested) == list_workloads(ROWS)


@pytest.mark.long
def test_each_workload_accepts_the_options_of_its_rows(tmp_path):
    for spec in {spec for row in ROWS for jobs in row.list_jobs().values() for spec in jobs}:
        module, name = spec.workload.split(".")
        kind = getattr(import_module(f"benchmarks.workloads.{module}"), name)
        assert kind(spec, 0, tmp_path, **dict(spec.options)).round == 0


@pytest.mark.long
@pytest.mark.parametrize(
    "name", [*NAMES, *(pytest.param(name, marks=pytest.mark.download) for name in DOWNLOADING)]
)
def test_a_tiny_row_is_measured(name, monkeypatch):
    monkeypatch.setattr("benchmarks.harness.turns.TURN", 0.0)
    monkeypatch.setattr("benchmarks.harness.turns.SETTLED", 0.0)
    ((result,),) = measure_rows([shrink_row(find_row(name))], Options(turns=1, runs=1))
    if "skipped" in result:
        pytest.skip(result["skipped"])
    assert "failed" not in result, result["failed"]
    print(*format_row(json.loads(json.dumps(result))), sep="\n")
    assert result["missing"] or math.isfinite(result["figure"])
    assert all(seconds > 0 for seconds in result["seconds"].values())
    assert not result["claim"] or "limit" in result["seconds"]


@pytest.mark.long
def test_the_hook_for_sites_trains_like_plain_ddp():
    plain = replace(find_row("net-sites").contenders["Gloo"], mbit=0)
    plain = plain.with_options(steps=2, layers=1)
    hooked = plain.with_options(site_hook=True)
    preload_modules([plain])
    assert len(time_in_turns([plain, hooked], 1)) == 2  # it compares each parameter's movement
