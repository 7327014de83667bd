"""A group that replaces Gloo runs the collectives of callbacks, unless ranks could confuse them."""

from tests.support.cluster import Cluster

SCRIPT = ["-m", "tests.nodes.callbacks_worker"]


def test_callbacks_may_block_and_start_any_collective(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.launch_all("gradsum", [*SCRIPT, "results"])
        assert cluster.wait() == [0, 0], cluster.tail
        assert cluster.log.count("has right results") == 2


def test_a_race_fails_the_job_although_the_script_ignores_the_future(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.launch_all("gradsum", [*SCRIPT, "race"])
        assert cluster.wait()[0] == 1, cluster.tail
        assert "has raced with another call" in cluster.log
