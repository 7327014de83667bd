"""Aborting a group frees its waiting ranks, and a new group then gives right results."""

import pytest
import torch.distributed as dist

from tests.support.cluster import Cluster


@pytest.mark.skipif(not hasattr(dist.ProcessGroup, "abort"), reason="torch cannot abort a group")
def test_every_wait_ends_and_the_job_goes_on(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.launch_all("gradsum", ["-m", "tests.support.aborts"])
        assert cluster.wait() == [0, 0], cluster.tail
        assert cluster.log.count("has survived all aborts") == 2
        assert "did not reach it" not in cluster.log
