"""Elastic jobs survive lost nodes, with NCCL inside each node."""

import sys

import pytest

from tests.cuda import jobs


def run_nodes(folder, case, restarts):
    with jobs.Job(folder) as job:
        command = f"gradsum launch --serve --coordinator {job.machines[0].address}:7700 --keys keys"
        command += f" --nnodes 2 --nproc-per-node 2 --min-workers 2 --max-restarts {restarts}"
        script = [sys.executable, "-m", "tests.cuda.rank", case]
        for node in range(2):
            job.launch(node, [*command.split(), f"--node-rank={node}", "--", *script])
        job.wait()
    return job


@pytest.mark.parametrize("kinds", ["relay-alike", pytest.param("gloo-cpu", marks=pytest.mark.long)])
def test_a_node_returns_whether_or_not_it_can_sum_on_its_gpus(tmp_path, kinds):
    job = run_nodes(tmp_path, f"nodes.returns_as-{kinds}", restarts=2)
    ranks = job.read(f"nodes.returns_as-{kinds}")
    assert [mean for mean, _ in ranks[0]["means"]] == [2.5, 1.5, 2.5, 1.5, 2.5]
    assert ranks[3]["means"] == [[2.5, 3]]
    assert all(rank["weights"] == ranks[0]["weights"] for rank in ranks)
    assert job.log.count("node 1 sums on its host with Gloo") == 2 - kinds.count("alike")
    jobs.assert_success(job)


@pytest.mark.long
def test_a_killed_node_returns(tmp_path):
    case = "elastic.a_rank_is_killed_in_its_backward_pass"
    job = run_nodes(tmp_path, case, restarts=1)
    jobs.assert_success(job)
    jobs.assert_own_contexts(job, case)
    first, *others = job.read(case)
    steps, alone, reunited = first["steps"]
    assert "nccl" in first["backend"] and alone > 0 and reunited == 5
    assert len(first["losses"]) == steps, "the surviving node has restarted"
    assert first["losses"][-1] < first["losses"][0] / 2
    assert all(each["child_survives"] for each in (first, *others))
    for other in others:
        assert (other["steps"], other["weights"]) == (first["steps"], first["weights"])
    jobs.assert_finalized(job)
