"""DDP, FSDP2 and GRADSUM_LOCAL=group on nodes that are lost and join, against one process."""

from collections import defaultdict
from pathlib import Path

import pytest

from tests.e2e.nodes import LIMIT, run_nodes

WORKER = Path(__file__).with_name("sums_worker.py")
KILL_STEP = 4
TOLERANCES = {"bfloat16": 3e-2, "fp16": 2e-3, "int8": 3e-2}


def require_equal_and_right(job):
    hashes = defaultdict(set)
    for record in filter(lambda record: "step" in record, job.read()):
        for name, error in record["errors"].items():
            assert error < TOLERANCES.get(name, 1e-5), (name, record)
        for name, value in record["hashes"].items():
            hashes[name, record["step"]].add(value)
    assert [key for key, values in hashes.items() if len(values) > 1] == []
    steps = [record["step"] for record in job.read(rank=3)]
    assert steps == list(range(len(steps)))
    assert len(job.read(rank=3, errors={})) <= 1  # the step in which a node is lost
    assert not any("drifted" in process.err for process in (job.coordinator, *job.launchers))


@pytest.mark.parametrize(
    "local", ["group", *(pytest.param(each, marks=pytest.mark.long) for each in ("off", "relay"))]
)
def test_replicas_stay_equal_and_right_while_a_node_is_killed_and_joins(tmp_path, local):
    with run_nodes(tmp_path, [WORKER, "state"], restarts=1, GRADSUM_LOCAL=local) as job:
        assert [launcher.wait(LIMIT) for launcher in job.launchers] == [0, 0], job.describe()
    require_equal_and_right(job)
    assert job.read(rank=3, step=KILL_STEP + 1)[0]["ranks"] == [2, 3]
    assert len([record for record in job.read(rank=1) if record["step"] > KILL_STEP]) == 4
    for case in ("mesh", "model"):
        (record,) = job.read(refused=case, by=0)
        assert "node 0 (ranks 0-1) attaches another model than the running" in record["message"]
    (record,) = job.read(refused="group", by=2)
    assert "node 1 (ranks 2-3): the model's process group has 1 rank," in record["message"]


@pytest.mark.long
@pytest.mark.parametrize("local", ["off", "group"])
def test_a_script_without_state_starts_equal_and_survives_a_loss(tmp_path, local):
    with run_nodes(tmp_path, [WORKER, "plain"], restarts=0, GRADSUM_LOCAL=local) as job:
        assert job.launchers[1].wait(LIMIT) == 0, job.describe()
    require_equal_and_right(job)
    assert [len(record["ranks"]) for record in job.read(rank=3)] == [4] * 5 + [2] * 3


@pytest.mark.long
@pytest.mark.parametrize("way", ["plain", "fsdp"])
def test_a_node_without_state_leaves_from_inside_a_backward_pass(tmp_path, way):
    with run_nodes(tmp_path, [WORKER, "drain", way], restarts=0, GRADSUM_LOCAL="off") as job:
        assert [launcher.wait(LIMIT) for launcher in job.launchers] == [143, 0], job.describe()
    require_equal_and_right(job)
    assert job.read(rank=3)[-1]["ranks"] == [2, 3]
    assert "Traceback" not in job.launchers[0].err


@pytest.mark.long
def test_the_nodes_of_a_fixed_job_sum_in_the_same_ways(tmp_path):
    with run_nodes(tmp_path, [WORKER, "fixed"], least=0, restarts=0, GRADSUM_LOCAL="group") as job:
        assert [launcher.wait(LIMIT) for launcher in job.launchers] == [0, 0], job.describe()
    require_equal_and_right(job)
    assert [len(record["ranks"]) for record in job.read(rank=0)] == [4] * 8
