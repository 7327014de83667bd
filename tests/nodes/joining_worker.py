"""Trains within one long epoch until the file ``stop`` exists. FAULT names a joiner's mistake."""

import os
import sys
import time
from pathlib import Path

import torch
from records import report

import gradsum
from gradsum.worker.elastic import stream

FAULT = os.environ.get("FAULT")


def send_tensors(client, route, *arguments, original=stream.send_tensors):
    report(sent=route.nbytes)
    original(client, route, *arguments)


stream.send_tensors = send_tensors
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Embedding(1 << 18, 4), torch.nn.Linear(4, 2))
model[0].requires_grad_(False).register_buffer("table", torch.rand(1 << 18))
if sys.argv[1] == "fsdp":
    from torch.distributed.fsdp import fully_shard

    gradsum.torch.init_node_group()
    gradsum.torch.attach(fully_shard(model))
    optimizer = torch.optim.SGD(model[1].parameters(), 0.01)
else:
    gradsum.init()
    inner = torch.optim.SGD(model[1].parameters(), 0.01)
    optimizer = gradsum.DistributedOptimizer(inner, model[1].named_parameters())
sampler = gradsum.ElasticSampler(data := range(1 << 18))
loader = torch.utils.data.DataLoader(data, 2 if FAULT == "batch" else 4, sampler=sampler)
average = {"bias": model[1].bias.detach().clone()}
state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler, average=average)
for _ in state.epochs(1):
    gradsum.barrier()
    optimizer.param_groups[0]["lr"] /= 2
    if FAULT == "sum":
        gradsum.push_pull(torch.ones(1), name="validation")
    for indices in state.batches(loader):
        optimizer.zero_grad()
        model(indices).square().mean().backward()
        optimizer.step()
        average["bias"].lerp_(model[1].bias.detach(), 0.01)
        if FAULT == "drift":
            model[1].bias.detach().add_(1)
        report(rank=gradsum.rank(), fault=FAULT)
        if gradsum.push_pull(torch.tensor(float(Path("stop").exists())), name="stop"):
            break
        time.sleep(0.2)
gradsum.assert_in_sync(model)
gradsum.assert_in_sync(average)
assert optimizer.param_groups[0]["lr"] == 0.005
