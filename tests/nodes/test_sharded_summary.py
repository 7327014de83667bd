"""What a real job without all-reduces reports about its shards and its other calls."""

import os
from contextlib import closing

import pytest

from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.processes import LIMIT, Processes

SCRIPT = """
import time, torch, torch.distributed as dist
from gradsum.worker.session.global_session import default
dist.init_process_group("gloo")
rank, job, data = dist.get_rank(), default.get().session.job, torch.zeros(1 << 17)
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
for _ in range(5):
    began = time.monotonic()
    dist.reduce_scatter_tensor(torch.empty(1 << 18), torch.randn(1 << 19))
    assert job.called > began
    dist.broadcast(data, 0)
    dist.all_to_all_single(torch.empty_like(data), data)
    (dist.recv if rank else dist.send)(data, 1 - rank)
    optimizer.step()
assert job.notes["bypassed"] and not job.notes["forwarded"]
assert 0 < job.notes["shards_host"] <= job.notes["shards_waited"]
dist.destroy_process_group()
"""


@pytest.mark.long
def test_the_summary_counts_the_general_path_as_gradsum_and_strict_accepts_it(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    words = "run --keys keys --nnodes 2 --master-addr 127.0.0.1"
    words += f" --master-port {find_lasting_port()} --node-rank"
    with closing(Processes(tmp_path, PYTHONPATH=path, GRADSUM_STRICT="1")) as machines:
        assert machines.gradsum("keygen", "keys").finish(LIMIT)[0] == 0
        nodes = [machines.gradsum(*words.split(), node, "train.py") for node in "01"]
        codes, _, logs = zip(*(node.finish(LIMIT) for node in nodes), strict=True)
    assert codes == (0, 0), "\n".join(logs)
    for log in logs:
        assert "traffic: 100% of this machine's collective bytes went through gradsum" in log
        assert "shards: the script waited" in log and "WARNING" not in log, log
