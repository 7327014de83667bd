"""Dispatch modes see carried calls, and neither they nor traced graphs send them to Gloo."""

from tests.support.cluster import Cluster


def test_every_carried_call_is_right_under_every_mode(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.launch_all("gradsum", ["-m", "tests.nodes.modes_worker"])
        assert cluster.wait() == [0, 0], cluster.tail
        assert cluster.log.count("has checked all calls") == 2
