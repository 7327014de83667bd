"""The batch script, on Slurm itself: four nodes in network namespaces."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy_real.ddp_reports import STOCK_DDP, reports
from tests.deploy_real.slurm_cluster import SlurmCluster

pytestmark = pytest.mark.deploy

SCRIPT = Path(__file__).parent.parent.parent / "deploy" / "files" / "slurm" / "gradsum.sbatch"
DIGITS = ("python", "-m", "gradsum.examples.digits", "--compare")
PROGRAM = """#!/bin/sh
[ "$1 $SLURMD_NODENAME" = "$BROKEN" ] && echo "gradsum: broken on this node" && exit 1
exec {python} -m gradsum "$@"
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SlurmCluster]:
    made = SlurmCluster(tmp_path_factory.mktemp("slurm"))
    yield made
    made.close()


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> str:
    """PATH with a ``gradsum`` that fails for the command and node in $BROKEN."""
    program = tmp_path_factory.mktemp("bin") / "gradsum"
    program.write_text(PROGRAM.format(python=sys.executable))
    program.chmod(0o755)
    return f"{program.parent}:{os.environ['PATH']}"


def trained(said: str) -> bool:
    equal = "equal to the single-process reference, bit for bit" in said
    return equal and re.search(r"workers +2\n", said) is not None


def test_stock_ddp_gets_gpus_cores_and_routable_addresses(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), "python", str(STOCK_DDP), PATH=path)
    assert state == "COMPLETED", said
    for rank, report in enumerate(reports(said, 4)):
        assert report["LOCAL_RANK"] == str(rank % 2)
        assert report["CUDA_VISIBLE_DEVICES"] == "0,1"
        assert report["cpus"] == "8"
        assert report["local"] == "relay"
        assert report["MASTER_ADDR"] == "10.77.0.4"
        assert 10_000 <= int(report["MASTER_PORT"]) < 29_500
        assert report["GRADSUM_COORDINATOR"].startswith("10.77.0.2:")


def test_stock_ddp_on_a_chosen_ipv6_network(cluster: SlurmCluster, path: str) -> None:
    env = {"NETWORK_INTERFACE": "ib0", "WORKERS_PER_NODE": "1", "MASTER_PORT": "4321"}
    state, said = cluster.job(str(SCRIPT), "python", str(STOCK_DDP), PATH=path, **env)
    assert state == "COMPLETED", said
    assert said.count("server ready on [fd77::") == 2, said
    for report in reports(said, 2):
        assert (report["MASTER_ADDR"], report["MASTER_PORT"]) == ("fd77::4", "4321")
        assert report["GRADSUM_COORDINATOR"].startswith("[fd77::2]:")


def test_an_unknown_interface(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), *DIGITS, PATH=path, NETWORK_INTERFACE="ib7")
    assert state == "FAILED"
    assert "node gpu0 has no address on ib7 that other nodes can reach; set NETWORK_INT" in said
    assert not list(cluster.folder.glob("gradsum-*")), "the keys are removed"


def test_servers_on_their_own_nodes(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), *DIGITS, PATH=path, WORKERS_PER_NODE="1")
    assert state == "COMPLETED", said
    assert trained(said), said
    assert "(2 workers, 2 servers expected)" in said
    assert "Killed" not in said, "the daemons end by themselves"
    assert not list(cluster.folder.glob("gradsum-*")), "the keys are removed"


def test_without_cpu_nodes_each_node_has_a_server_and_workers(
    cluster: SlurmCluster, path: str
) -> None:
    lines = SCRIPT.read_text().splitlines(keepends=True)
    kept = [line for line in lines if not line.startswith(("#SBATCH hetjob", "#SBATCH --part"))]
    plain = cluster.folder / "plain.sbatch"
    plain.write_text("".join(kept))
    where = ("--partition=gpu", "--nodes=1", "--ntasks-per-node=1")
    state, said = cluster.job(*where, str(plain), *DIGITS, PATH=path, WORKERS_PER_NODE="2")
    assert state == "COMPLETED", said
    assert trained(said), said
    assert "(2 workers, 1 servers expected)" in said


def test_stock_ddp_beside_its_servers(cluster: SlurmCluster, path: str) -> None:
    """The edit that the header describes: only the line of the GPU nodes remains."""
    lines = SCRIPT.read_text().splitlines(keepends=True)
    gone = ("#SBATCH hetjob", "#SBATCH --partition=cpu")
    plain = cluster.folder / "gpus.sbatch"
    plain.write_text("".join(line for line in lines if not line.startswith(gone)))
    words = ("--gpus-per-node=1", str(plain), "python", str(STOCK_DDP))
    state, said = cluster.job(*words, PATH=path)
    assert state == "COMPLETED", said
    assert "(2 workers, 2 servers expected)" in said
    for report in reports(said, 2):
        assert (report["CUDA_VISIBLE_DEVICES"], report["cpus"]) == ("0", "8")


def test_nodes_with_more_cores_get_more_servers(cluster: SlurmCluster, path: str) -> None:
    """The nodes have 16 cores, so the script is told of more."""
    told = SCRIPT.read_text().replace(
        "worker_cores=${SLURM_CPUS_PER_TASK_HET_GROUP_1:-1}", "worker_cores=72"
    )
    large = cluster.folder / "large.sbatch"
    large.write_text(told)
    state, said = cluster.job(str(large), *DIGITS, PATH=path, WORKERS_PER_NODE="1")
    assert state == "COMPLETED", said
    assert trained(said), said
    assert "(2 workers, 4 servers expected)" in said, "a CPU node has the cores for two"
    assert "Killed" not in said, "the daemons end by themselves"


def test_a_number_of_servers_that_is_none(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), *DIGITS, PATH=path, SERVERS_PER_NODE="all")
    assert state == "FAILED"
    assert "SERVERS_PER_NODE is all; use a number from 1" in said


def test_a_missing_coordinator(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), *DIGITS, PATH=path, BROKEN="coordinator cpu0")
    assert state == "FAILED"
    assert "gradsum: broken on this node\n" in said
    assert "gradsum.sbatch: the coordinator has not started on node cpu0; see above\n" in said


def test_a_node_without_its_server(cluster: SlurmCluster, path: str) -> None:
    env = {"BROKEN": "server cpu1", "GRADSUM_START_TIMEOUT": "5", "WORKERS_PER_NODE": "1"}
    state, said = cluster.job(str(SCRIPT), *DIGITS, PATH=path, **env)
    assert state == "FAILED"
    assert "cpu1: task 1: Exited with exit code 1\n" in said
    assert "the job did not start within 5 s: waiting for 1 of 2 servers" in said, said


def test_nothing_to_run(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), PATH=path)
    assert state == "FAILED"
    assert said == "gradsum.sbatch: nothing to run; sbatch gradsum.sbatch python train.py\n"


@pytest.mark.parametrize(("lost", "sizes", "ranks"), [("rank", [4, 2, 4], 4), ("node", [4, 2], 2)])
def test_an_elastic_job_outlives_its_first_workers(
    cluster: SlurmCluster, path: str, lost: str, sizes: list[int], ranks: int
) -> None:
    words = ("--no-kill", str(SCRIPT), "python", str(Path(__file__).with_name("lost_node.py")))
    state, said = cluster.job(*words, lost, PATH=path, MIN_NODES="1")
    assert state == "COMPLETED", said
    assert said.count(f"sizes {sizes}") == ranks, said


def test_an_elastic_job_fails_if_no_node_finishes(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), "false", PATH=path, MIN_NODES="1", MAX_RESTARTS="0")
    assert state == "FAILED"
    assert "gradsum.sbatch: no node has finished; see above\n" in said


def test_more_nodes_than_the_job_has(cluster: SlurmCluster, path: str) -> None:
    state, said = cluster.job(str(SCRIPT), *DIGITS, PATH=path, MIN_NODES="3")
    assert state == "FAILED"
    assert "MIN_NODES is 3; use a number from 1 to 2, the nodes of workers\n" in said
