"""Nodes under another launcher, whose scripts end without ``gradsum.shutdown()``."""

import sys

from tests.support.daemons import START, running

SCRIPT = """
import torch
import gradsum
from gradsum.worker.session.global_session import default

gradsum.torch.init_node_group()
total = torch.tensor(gradsum.rank() + 1)
torch.distributed.all_reduce(total)
model = torch.nn.Linear(2, 1)
gradsum.broadcast_parameters(model.state_dict(), root_rank=0)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer = gradsum.DistributedOptimizer(optimizer, model=model)
model(torch.ones(2)).sum().backward()
optimizer.step()
model.bias.data += gradsum.rank()
# The verdict must come after the last call, which would otherwise raise it on a slow rank.
session, held = default.get().session, []
report = session.report_fingerprints
session.report_fingerprints = held.append
optimizer.zero_grad()
model(torch.ones(2)).sum().backward()
optimizer.step()
session.report_fingerprints = report
assert held
for message in held:
    session.report_fingerprints(message)
print("total", total.item(), end="")
"""


def test_ranks_find_their_node_and_a_drift_in_the_last_step_fails_the_exit(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    with running(tmp_path, 2, 1) as daemons:
        env = {"GRADSUM_COORDINATOR": daemons.address, "GRADSUM_DRIFT": "error"}
        env |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
        words = [sys.executable, str(script)]
        ranks = [daemons.spawn(words, RANK=r, LOCAL_RANK=r, **env) for r in "01"]
        for rank in ranks:
            assert (rank.wait(START), rank.out) == (1, "total 3"), rank.tail
            assert "'bias'" in rank.err and "Traceback" not in rank.err
