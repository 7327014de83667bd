"""``--collectives`` against NCCL. Two launchers, which count as machines, split the GPUs."""

import json
import os
from contextlib import closing

import pytest
import torch

from benchmarks.harness.gpus import TIME_FACTOR
from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.processes import LIMIT, Processes

GPUS = torch.cuda.device_count() // 2  # of each launcher
STAGING_BYTES = 4 << 20

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.long,  # `make gpu` runs it; CI has these checks in tests/cuda and tests/device
    pytest.mark.timeout(500 * TIME_FACTOR),
    pytest.mark.skipif(not GPUS, reason="needs two GPUs"),
]


def run_ranks(folder, mode):
    """Return each rank's result."""
    generate(folder / "keys")
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = visible.split(",") if visible else list(map(str, range(2 * GPUS)))
    path = [*os.environ.get("PYTHONPATH", "").split(os.pathsep), ROOT]
    processes = Processes(
        folder,
        PYTHONPATH=os.pathsep.join(map(os.path.abspath, path)),
        GLOO_SOCKET_IFNAME="lo",
        NCCL_SOCKET_IFNAME="lo",
        GRADSUM_STAGING_BYTES=str(STAGING_BYTES),
    )
    processes.logs_to_files = True
    command = (
        f"run --collectives {mode} --keys keys --nnodes 2 --nproc-per-node {GPUS} "
        f"--coordinator 127.0.0.1:{find_lasting_port()} "
        f"--master-addr 127.0.0.1 --master-port {find_lasting_port()}"
    )
    with closing(processes):
        nodes = [
            processes.gradsum(
                *f"{command} --node-rank {node} -m tests.gpu.sharded_rank".split(),
                CUDA_VISIBLE_DEVICES=",".join(gpus[node * GPUS : (node + 1) * GPUS]),
            )
            for node in range(2)
        ]
        codes = [node.wait(LIMIT * TIME_FACTOR) for node in nodes]
        assert codes == [0, 0], "".join(node.tail for node in nodes)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2 * GPUS)]


@pytest.mark.parametrize("mode", ["gather", "all"])
def test_carried_calls_give_the_weights_of_stock_fsdp(tmp_path, mode):
    from tests.gpu.sharded_checks import TOLERANCES

    for rank in run_ranks(tmp_path, mode):
        assert rank["nccl"] and rank["memory"] <= STAGING_BYTES
        # A rank without neighbors needs scratch only for a reduce-scatter on the general path.
        assert (rank["memory"] > 0) == (GPUS > 1 or mode == "gather")
        for policy, tolerance in TOLERANCES.items():
            assert rank[policy]["has_equal_bits"] or mode == "all"
            assert rank[policy]["error"] <= tolerance
