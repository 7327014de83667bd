"""A constant global batch and the leader, through drains and joins of real nodes."""

import itertools
import signal
from pathlib import Path

import pytest
import torch

from gradsum.ranges import format_ranges
from tests.e2e.nodes import LIMIT, run_nodes
from tests.nodes import batches_model as shared

WORKER = Path(__file__).with_name("batches_worker.py")
WARNING = "the job has no rank 0"


def generate_batches(shuffle):
    for epoch in itertools.count():
        order = torch.randperm(shared.SAMPLES, generator=torch.Generator().manual_seed(epoch))
        yield from (order if shuffle else torch.arange(shared.SAMPLES)).split(shared.GLOBAL_BATCH)


def require_one_process(records, shuffle):
    model, error = shared.build_model(), 0.0
    optimizer = shared.build_optimizer(model)
    for step, ids in zip(range(records[-1]["step"] + 1), generate_batches(shuffle), strict=False):
        optimizer.zero_grad()
        shared.compute_loss(model, ids).backward()
        optimizer.step()
        reports = [r for r in records if r["step"] == step]
        assert sorted(i for r in reports for i in r["ids"]) == sorted(ids.tolist())
        assert [r["rank"] for r in reports if r["leads"]] == [min(r["rank"] for r in reports)]
        weights = torch.tensor([r["weights"] for r in reports])
        error = max(error, (weights - shared.flatten_weights(model)).abs().max().item())
    print(f"largest error in {step + 1} steps: {error:.1e}")
    assert error < 1e-5


def train_an_epoch(job, ranks):
    last = job.wait_for(event="step")["step"]
    first = job.wait_for(lambda r: r["step"] > last, size=ranks)["step"]
    job.wait_for(lambda r: r["step"] >= first + 3, size=ranks)


@pytest.mark.parametrize(
    ("mode", "size"),
    [
        ("ddp", 1),
        pytest.param("accelerate", 1, marks=pytest.mark.long),
        pytest.param("fsdp", 2, marks=pytest.mark.long),
        pytest.param("ddp stream", 2, marks=pytest.mark.long),
        pytest.param("optimizer", 1, marks=pytest.mark.long),
        pytest.param("optimizer delayed stream", 1, marks=pytest.mark.long),
    ],
)
def test_three_two_one_and_three_nodes_train_like_one_process(tmp_path, mode, size):
    (tmp_path / "end").touch()
    with run_nodes(tmp_path, [WORKER, mode], nodes=3, size=size, restarts=0) as job:
        train_an_epoch(job, 3 * size)
        for node in 0, 1:
            job.signal_rank(node * size, signal.SIGTERM)
            train_an_epoch(job, (2 - node) * size)
        for node in "01":
            job.launch("--nnodes", "3", "--node-rank", node)
        train_an_epoch(job, 3 * size)
        (tmp_path / "stop").touch()
        codes = [launcher.wait(LIMIT) for launcher in job.launchers]
        assert codes == [143, 143, 0, 0, 0], job.describe()
    require_one_process(job.read(event="step"), shuffle="stream" not in mode)
    assert all(record["length"] == 8 // size for record in job.read(event="plan"))
    assert [record["leads"] for record in job.read(event="left")] == [False] * 2 * size
    for event in "start", "end":
        assert [record["rank"] for record in job.read(event=event, leads=True)] == [0]
    assert [launcher.err.count(WARNING) for launcher in job.launchers[:4]] == [0, 1, 1, 0]
    after, before = format_ranges(range(size, 3 * size)), format_ranges(range(3 * size))
    assert f"training continues on rank {after} (was {before})" in job.launchers[1].err


@pytest.mark.long
def test_the_next_rank_leads_if_the_leader_dies_after_the_loop(tmp_path):
    (tmp_path / "stop").touch()
    with run_nodes(tmp_path, [WORKER, "ddp"], size=1, restarts=0) as job:
        assert [job.wait_for(event="waits", rank=r)["leads"] for r in (0, 1)] == [True, False]
        job.signal_rank(0)
        (tmp_path / "end").touch()
        assert job.launchers[1].wait(LIMIT) == 137  # its rank had skipped the leader's first work
        assert job.wait_for(event="end", rank=1)["leads"]
        assert WARNING in job.launchers[1].err
        assert "the final model may be missing" in job.launchers[1].err


def test_a_node_that_is_added_plans_with_the_same_length(tmp_path):
    with run_nodes(tmp_path, [WORKER, "ddp"], nodes=1, size=1, places=3, restarts=0) as job:
        job.wait_for(event="step")
        job.launch("--join")
        job.wait_for(event="start", rank=1)
    assert [record["length"] for record in job.read(event="plan")] == [-(-shared.SAMPLES // 3)] * 2
