"""Nodes that fail, leave and join keep equal weights, which are those of one process.

FAULTS sets the number of faults in the long test, for DDP and FSDP2 together, and FAULTS_SEED
their order.
"""

import os
from collections import defaultdict
from itertools import groupby

import psutil
import pytest
import torch

from gradsum.deploy.service.preload import PROCESS_NAME
from tests.e2e.nodes import LIMIT
from tests.nodes import faults_model as shared
from tests.nodes.random_faults import SIZE, Faults, run_faulty_job

FAULTS = int(os.environ.get("FAULTS", "200"))
SEED = int(os.environ.get("FAULTS_SEED", "0"))


def group_by(records, *keys):
    groups = defaultdict(list)
    for record in records:
        groups[tuple(record[key] for key in keys)].append(record)
    return [groups[key] for key in sorted(groups)]


def count_preloaded(job):
    launchers = [psutil.Process(job.launchers[number].pid) for number in job.list_launchers()]
    return sum(child.name() == PROCESS_NAME for each in launchers for child in each.children())


def check_steps(steps, kind):
    """Check that replicas are equal at every step, and that no process repeats or skips one."""
    replicas = group_by(steps, "step", *["local_rank"] * (kind == "fsdp"))
    for records in replicas:
        assert len({record["digest"] for record in records}) == 1, records
    assert len({records[0]["digest"] for records in replicas}) > 0.99 * len(replicas)
    for records in group_by(steps, "launcher", "life", "local_rank"):
        numbers = [record["step"] for record in records]
        assert numbers == list(range(numbers[0], numbers[-1] + 1)), records[0]


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("kind", "count"),
    [
        ("fsdp", 6),
        pytest.param("ddp", FAULTS // 2, marks=pytest.mark.long, id="ddp-many"),
        pytest.param("fsdp", FAULTS // 2, marks=pytest.mark.long, id="fsdp-many"),
    ],
)
def test_replicas_stay_equal_through_random_faults(kind, count, tmp_path):
    with run_faulty_job(tmp_path, kind, "digests") as job:
        job.wait_for_all()
        faults = Faults(job, SEED + 2 * (kind == "fsdp"))
        faults.cause(count)
        job.wait_for_all()
        assert job.alive, job.describe()
    check_steps(job.steps, kind)
    lives = len(group_by(job.steps, "launcher", "life"))
    print(f"{dict(faults.counts)}; {lives} nodes took part in {job.steps[-1]['step']} steps")


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_replicas_stay_equal_when_nodes_restart_from_preloaded_processes(tmp_path):
    with run_faulty_job(tmp_path, "fsdp", "digests", preload=True) as job:
        job.wait_for_all()
        Faults(job, SEED).cause(20)
        job.wait_for_all()
        assert job.alive, job.describe()
        assert count_preloaded(job) == SIZE * len(job.list_launchers())
    check_steps(job.steps, "fsdp")


@pytest.mark.parametrize(
    ("kind", "preload"),
    [
        ("ddp", False),
        pytest.param("ddp", True, marks=pytest.mark.long),
        pytest.param("fsdp", False, marks=pytest.mark.long),
    ],
    ids=["ddp", "ddp-preload", "fsdp"],
)
def test_nodes_that_leave_and_join_train_like_one_process(kind, preload, tmp_path):
    def admit(step, **node):
        for local_rank in range(SIZE):
            job.wait_for(event="ready", local_rank=local_rank, **node)
        (tmp_path / f"ready-{step}").touch()

    with run_faulty_job(tmp_path, kind, "weights", preload) as job:
        job.doomed.add((0, 0))
        job.retired.add(1)
        admit(shared.RETURNS_AT, launcher=0, life=1)
        assert job.launchers[1].wait(LIMIT) == 143
        (tmp_path / "left").touch()
        job.wait_until((tmp_path / f"reached-{shared.JOINS_AT}").exists)
        job.add_node("--join")
        admit(shared.JOINS_AT, launcher=3)
        job.wait_for_all()
        job.wait_for_all()
        assert count_preloaded(job) == preload * SIZE * len(job.list_launchers())
    check_steps(job.steps, kind)
    steps = group_by(job.steps, "step")[:-1]  # the last one may lack reports
    members = [sorted({(r["launcher"], r["life"]) for r in records}) for records in steps]
    assert members[shared.KILLED_AT - 1] == [(0, 0), (1, 0), (2, 0)]
    assert members[shared.KILLED_AT] == members[shared.RETURNS_AT] == [(1, 0), (2, 0)]
    assert (1, 0) in members[shared.LEAVES_AT] and (3, 0) not in members[shared.JOINS_AT]
    assert members[-1] == [(0, 1), (2, 0), (3, 0)], [nodes for nodes, _ in groupby(members)]

    model, seen = shared.build_model(seed=0), []
    optimizer = shared.build_optimizer(model)
    for records in steps:
        samples = [sample for record in records for sample in record["samples"]]
        seen += samples
        shared.take_step(model, optimizer, torch.tensor(samples))
        for record in records:
            assert record["weights"] == pytest.approx(shared.list_weights(model), abs=1e-5), record
    first_epoch = seen[: shared.SAMPLES // 2]
    assert len(set(first_epoch)) == len(first_epoch)
