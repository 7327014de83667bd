"""The backend's sums go directly between machines, and behave like those on the servers."""

import json
from pathlib import Path

import pytest

from tests.support.cluster import Cluster

WORKER = str(Path(__file__).with_name("one_hop_worker.py"))


def run_cases(folder, cases, machines=2, launcher="gradsum", **variables):
    with Cluster(folder, machines, variables=variables) as cluster:
        cluster.launch_all(launcher, [WORKER, *cases.split()])
        assert cluster.wait() == [0] * machines, cluster.tail
    return [json.loads((folder / f"results-{rank}").read_text()) for rank in range(machines)]


@pytest.mark.parametrize("machines", [2, 3])
def test_all_dtypes_get_the_bits_of_the_servers_without_them(tmp_path, machines):
    direct = run_cases(tmp_path / "direct", "bits new_sizes join", machines)
    served = run_cases(tmp_path / "served", "bits", machines, GRADSUM_ONE_HOP="0")
    for ours, theirs in zip(direct, served, strict=True):
        assert ours["bits"][0] == theirs["bits"][0] == served[0]["bits"][0]
        assert ours["bits"][1] == 0 < theirs["bits"][1]


def test_sums_take_any_layout_and_order_and_name_a_late_rank(tmp_path):
    cases = "layouts orders resets late_rank aborted_group departure"
    run_cases(tmp_path, cases, GRADSUM_CONNECTIONS="3", GRADSUM_PAYLOAD_THREADS="2")


def test_a_rank_that_exits_finishes_its_open_sum_for_a_late_one(tmp_path):
    run_cases(tmp_path, "early_exit")


def test_sums_without_keys_and_ranks_that_disagree(tmp_path):
    run_cases(tmp_path, "layouts resets other_sizes", launcher="keyless")
