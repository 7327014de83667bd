"""Two groups of machines with a slow link between them, as network namespaces."""

import os
import re
import sys
from contextlib import ExitStack, closing

import pytest

from benchmarks.harness.links import Lab, Unavailable
from benchmarks.harness.spec import Network
from tests.support import ROOT
from tests.support.daemons import Daemons
from tests.support.launch import LIMIT

pytestmark = [pytest.mark.netns, pytest.mark.long]

SITES = {"gpu1": 0, "gpu2": 0, "gpu3": 1, "gpu4": 1}
MBIT, SLOW_MBIT = 400.0, 40.0
ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")]),
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "eth0",
}
SCRIPT = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
weight = torch.nn.Parameter(torch.zeros(200_000))
optimizer = torch.optim.SGD([weight], 1.0)
for _ in range(40):  # enough for the coordinator to measure that the link is the limit
    weight.grad = torch.randn(weight.shape)
    dist.all_reduce(weight.grad)
    optimizer.step()
dist.destroy_process_group()
"""


def test_the_summary_on_every_machine_names_the_link_and_suggests_sites(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with ExitStack() as stack:
        try:
            network = Network(sites=2, site_mbit=SLOW_MBIT)
            lab = stack.enter_context(Lab(list(SITES), MBIT, network=network, sites=SITES))
        except Unavailable as why:
            pytest.skip(str(why))
        processes = stack.enter_context(closing(Daemons(tmp_path, **ENVIRONMENT)))
        run = [sys.executable, "-m", "gradsum", "run", "--insecure", "--nnodes", "4"]
        run += ["--master-addr", lab.address("gpu1"), "--master-port", "29600"]
        machines = [
            processes.spawn(lab.command(host, [*run, "--node-rank", str(rank), str(script)]))
            for rank, host in enumerate(SITES)
        ]
        for machine in machines:
            assert machine.wait(LIMIT) == 0, machine.tail
    for machine in machines:
        assert "hint: pass --site a on gpu[1-2] and --site b on gpu[3-4]," in machine.err
        (rate,) = re.findall(r"between gpu\[1-2\] and gpu\[3-4\] carries (\d+) Mbit/s", machine.err)
        assert 0.3 * SLOW_MBIT < int(rate) < 1.3 * SLOW_MBIT  # two probes may share the link
