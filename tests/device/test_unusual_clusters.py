"""Machines of simulated GPUs with less common programs, uneven data and a lost node."""

from itertools import groupby

import pytest

from tests.device.cluster import run_job

pytestmark = pytest.mark.timeout(1200)


@pytest.mark.parametrize(
    ("gpus", "last", "encrypts"),
    [
        (2, "backend", True),
        pytest.param(2, "backend", False, marks=pytest.mark.long),
        pytest.param(3, "attach", False, marks=pytest.mark.long),
    ],
)
def test_gradients_equal_those_of_one_process(tmp_path, gpus, last, encrypts):
    case = f"unusual-ddp-{last}"
    job = run_job(tmp_path / "job", "run", gpus, [case], 300.0 * gpus, encrypts=encrypts)
    assert {rank["cases"] for rank in job.read(case)} == {28 if encrypts else 30}
    assert job.exit_codes == [0, 0], job.log[-8000:]


@pytest.mark.parametrize(
    "kinds",
    [["relay"], pytest.param(["gloo", "cpu", "relay"], marks=pytest.mark.long)],
    ids="-".join,
)
def test_a_node_that_cannot_sum_on_its_gpus_joins_those_that_do(tmp_path, kinds):
    case = "-".join(["unlike-ddp", *kinds])
    job = run_job(tmp_path / "job", "nodes-often", 2, [case])
    ranks = job.read(case)
    assert [mean for mean, _ in ranks[0]["means"]] == [2.5, *[1.5, 2.5] * len(kinds)]
    assert ranks[3]["means"] == [[2.5, 3]]
    assert all(rank["weights"] == ranks[0]["weights"] for rank in ranks)
    assert job.log.count("node 1 sums on its host with Gloo") == len(kinds)
    assert job.exit_codes == [0, 0], job.log[-8000:]


def test_a_node_is_lost_and_joins_again(tmp_path):
    job = run_job(tmp_path / "job", "nodes-again", 2, ["churn-ddp"])
    ranks = job.read("churn-ddp")
    assert [mean for mean, _ in groupby(ranks[0]["means"])] == [2.5, 1.5, 2.5]
    assert ranks[3]["means"] == [2.5] * 3
    assert all(rank["weights"] == ranks[0]["weights"] for rank in ranks)
    assert job.exit_codes == [0, 0], job.log[-8000:]
