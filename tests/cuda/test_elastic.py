"""Elastic jobs survive lost nodes, with NCCL inside each node."""

import sys

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long


def test_a_killed_node_returns(tmp_path):
    case = "elastic.a_rank_is_killed_in_its_backward_pass"
    with jobs.Job(tmp_path) as job:
        command = f"gradsum launch --serve --coordinator {job.machines[0].address}:7700 --keys keys"
        command += " --nnodes 2 --nproc-per-node 2 --min-workers 2 --max-restarts 1"
        script = [sys.executable, "-m", "tests.cuda.rank", case]
        for node in range(2):
            job.launch(node, [*command.split(), f"--node-rank={node}", "--", *script])
        job.wait()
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
