"""Two launchers with keys, which count as machines, get the bits of one process."""

import json
import os

import pytest
import torch

from benchmarks.harness.gpus import TIME_FACTOR, create_variables
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.cluster import Cluster

PATHS = {
    "one-hop": {},
    "reused-segments": {"GRADSUM_STAGING_BYTES": "64M"},
    "servers": {"GRADSUM_ONE_HOP": "0"},
}

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.long,  # `make gpu` runs it; CI has such checks in tests/cuda
    pytest.mark.timeout(500 * TIME_FACTOR),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device"),
]


def run_ranks(folder, settings):
    """Return each rank's result."""
    path = [*os.environ.get("PYTHONPATH", "").split(os.pathsep), ROOT]
    variables = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, path))}
    command = "gradsum run --keys keys --nnodes 2 --nproc-per-node 1 --master-addr 127.0.0.1"
    command += f" --master-port {find_lasting_port()}"
    with Cluster(folder, variables=variables | settings) as cluster:
        for node in range(2):
            words = f"{command} --node-rank {node} -m tests.gpu.two_machines_rank".split()
            cluster.launch(node, words, **create_variables(node) | {"NCCL_SOCKET_IFNAME": "lo"})
        assert cluster.wait(200 * TIME_FACTOR) == [0, 0], cluster.tail
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.parametrize("path", PATHS)
def test_sums_between_machines_are_exact_and_a_missing_wait_shows(tmp_path, path):
    ranks = run_ranks(tmp_path, PATHS[path])
    for rank in ranks:
        assert rank["nccl"]
        assert not any(rank["wrong"].values()), rank
        assert (rank["served"] > 1 << 20) == (path == "servers"), rank
    for fault in ranks[0]["planted"]:
        assert any(rank["planted"][fault] for rank in ranks), ranks
