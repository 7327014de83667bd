"""Aborting a group frees its waiting ranks, and a new group then gives right results."""

from tests.support.cluster import Cluster


def test_every_wait_ends_and_the_job_goes_on(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.launch_all("gradsum", ["-m", "tests.support.aborts"])
        assert cluster.wait() == [0, 0], cluster.tail
        assert cluster.log.count("has survived all aborts") == 2
        assert "did not reach it" not in cluster.log
