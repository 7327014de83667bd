"""The main job: stock DDP under autocast, with ``gradsum run`` and keys on two machines.

The machines are network namespaces, whose interfaces count the bytes on the link.
"""

import os
import sys
from contextlib import ExitStack, closing

import numpy as np
import pytest

from benchmarks.harness.links import Lab, Unavailable
from gradsum.proto.transport.keys import generate
from tests.support import ROOT
from tests.support.daemons import Daemons
from tests.support.launch import LIMIT, results

pytestmark = pytest.mark.netns

PRETRAINED = "distilbert/distilgpt2"
WORKER = "-m", "tests.e2e.autocast_worker"
ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")]),
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "eth0",
    "HF_HUB_OFFLINE": "1",  # the machines reach only each other
}


@pytest.fixture
def lab():
    with ExitStack() as stack:
        try:
            created = stack.enter_context(Lab(["a", "b"], 2000.0))
        except Unavailable as why:
            pytest.skip(str(why))
        yield created


def train_twice(lab, folder, model):
    """Return the ranks' results over Gloo, and those under ``gradsum run``."""
    generate(folder / "keys")
    master = lab.address("a")
    with closing(Daemons(folder, **ENVIRONMENT)) as processes:

        def start(rank, *words, **env):
            command = [sys.executable, *map(str, words), *WORKER, model]
            return processes.spawn(lab.command(lab.nodes[rank], command), **env)

        def finish(machines):
            for machine in machines:
                assert machine.wait(LIMIT) == 0, machine.tail
            return [result for machine in machines for result in results(machine.out)]

        group = {"MASTER_ADDR": master, "MASTER_PORT": "29500", "WORLD_SIZE": "2"}
        gloo = finish([start(rank, RANK=str(rank), **group) for rank in range(2)])
        run = "-m", "gradsum", "run", "--keys", folder / "keys", "--nnodes", 2
        run += "--nproc-per-node", 1, "--master-addr", master, "--master-port", 29600
        return gloo, finish([start(rank, *run, "--node-rank", rank) for rank in range(2)])


def check_weights_and_bytes(gloo, ours):
    assert len(gloo) == len(ours) == 2
    assert gloo[0]["losses"] != gloo[1]["losses"], "the ranks have different data"
    assert gloo[0]["weights"] != gloo[0]["initial"], "training has moved the weights"
    assert [rank["weights"] for rank in (*gloo, *ours)] == 4 * [gloo[0]["weights"]]
    theirs, sent = (sum(np.diff(rank["counters"]) for rank in job) for job in (gloo, ours))
    print("bytes of each step / Gloo's:", *(f"{share:.1%}" for share in sent / theirs))
    assert theirs == pytest.approx(2 * gloo[0]["gradient_bytes"], rel=0.05), "one copy each way"
    assert (sent <= 0.53 * theirs).all(), sent / theirs


def test_a_tiny_model_gets_the_weights_of_gloo_with_half_of_its_bytes(lab, tmp_path):
    check_weights_and_bytes(*train_twice(lab, tmp_path, "tiny"))


@pytest.mark.long
@pytest.mark.download
def test_distilgpt2_gets_the_weights_of_gloo_with_half_of_its_bytes(lab, tmp_path):
    from tests.e2e.autocast_worker import load

    load(PRETRAINED)  # into the cache
    check_weights_and_bytes(*train_twice(lab, tmp_path, PRETRAINED))
