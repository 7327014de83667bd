"""A loop in the style of ``hvd.elastic``. Rank 0 is killed once, and the launcher restarts it."""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import gradsum.horovod as hvd

hvd.init()
killed, shrunk = Path(sys.argv[1], "killed"), Path(sys.argv[1], "shrunk")
torch.manual_seed(os.getpid())
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01 * hvd.size(), momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
sampler = hvd.elastic.ElasticSampler(range(100_000), shuffle=False)
state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, step=0, sizes=[], calm=0)


def scale_rate():
    optimizer.param_groups[0]["lr"] = 0.01 * hvd.size()


@hvd.elastic.run
def train(state):
    state.sizes.append(hvd.size())
    if hvd.size() == 2:
        shrunk.touch()
    assert hvd.allgather_object(hvd.rank()) == list(range(hvd.size()))
    assert hvd.broadcast(torch.tensor(hvd.rank() + 5), 0).item() == 5
    for sample in sampler:
        assert sample == sampler.processed_num + hvd.rank()
        if state.step == 10 and hvd.rank() == 0 and len(state.sizes) == 1:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        assert hvd.allreduce(torch.tensor(-7)).item() == -7
        assert set(hvd.allgather(torch.tensor([3, 4])).tolist()) == {3, 4}
        sampler.record_batch(state.step, 1)
        state.step += 1
        state.calm += len(state.sizes) > 1 and hvd.size() == 3
        if state.calm == 10 or state.step == 2000:
            return
        time.sleep(0.02)
        state.commit()


deadline = time.monotonic() + 30
while killed.exists() and not shrunk.exists() and time.monotonic() < deadline:
    time.sleep(0.05)  # or the loss and the return may be one change
state.register_reset_callbacks([scale_rate])
train(state)
digest = hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()
rate = optimizer.param_groups[0]["lr"]
print(json.dumps({"rank": hvd.rank(), "sizes": state.sizes, "digest": digest, "rate": rate}))
