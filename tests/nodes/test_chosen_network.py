"""``gradsum run`` on two interfaces, which a mock makes of loopback addresses."""

import json
import sys

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.nodes.fast_interfaces import MOCK
from tests.support.processes import LIMIT, Processes

SCRIPT = """
import json, os, torch, torch.distributed as dist
from gradsum.config import load
from gradsum.deploy.service.daemons import fetch_status
dist.init_process_group("gloo")
dist.all_reduce(total := torch.full([8], dist.get_rank() + 1.0))
settings = load({}, os.environ)
while (status := fetch_status(settings, settings.coordinator)) is None:
    pass
dist.barrier()
if not settings.restart_count:
    raise SystemExit(1)
hosts = sorted({server["address"].split(":")[1].strip("/") for server in status["servers"]})
with open(f"result-{dist.get_rank()}", "w") as file:
    json.dump([total.tolist(), status["job"], hosts], file)
"""


def test_separate_slurm_jobs_train_on_the_selected_interfaces_through_a_restart(tmp_path):
    generate(tmp_path / "keys")
    (tmp_path / "train.py").write_text(SCRIPT)
    words = f"run --nnodes 2 --master-port {find_lasting_port()} --keys keys --max-restarts 1"
    machines = Processes(tmp_path, NCCL_SOCKET_IFNAME="fast", GLOO_SOCKET_IFNAME="lo")
    try:
        nodes = [
            machines.spawn(
                [sys.executable, "-c", MOCK, *words.split(), f"--node-rank={node}", "train.py"],
                SLURM_JOB_ID=str(5001 + node),
            )
            for node in range(2)
        ]
        for node in nodes:
            code, _, err = node.finish(LIMIT)
            assert code == 0, err
            assert err.count("servers listen on fast0 (127.0.0.2), fast1 (127.0.0.3)") == 1, err
    finally:
        machines.close()
    results = [json.loads(file.read_text()) for file in tmp_path.glob("result-*")]
    assert results == [[[3.0] * 8, "5001", ["127.0.0.2", "127.0.0.3"]]] * 2
