"""One of two ranks: what gradsum does to a process that uses CUDA. Started by test_cuda.py with the
name of a part; rank 0 prints what was found."""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import torch
from torch import nn

import gradsum
from gradsum.worker.elastic.sampler import ElasticSampler
from tests.gpu.cuda_rank import CYCLES, own_device

LIMIT = 20.0
"""Seconds for sums that take milliseconds."""


def train(device: torch.device, name: str) -> list[float]:
    """Some steps whose weights are known."""
    rank, size = gradsum.rank(), gradsum.size()
    weight = nn.Parameter(torch.zeros(1 << 16, device=device))
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), [(name, weight)])
    for step in range(1, 6):
        optimizer.zero_grad()
        (weight * step * 4**rank).sum().backward()
        optimizer.step()
    mean = sum(4**r for r in range(size)) / size
    assert torch.equal(weight.detach(), torch.full_like(weight, -15 * mean)), weight[:4]
    return weight[:2].tolist()


def contexts(device: torch.device) -> dict[str, Any]:
    """Ranks with a GPU of their own leave that of rank 0 alone."""
    torch.cuda.set_device(device)  # as every script does: for the main thread only
    train(device, "contexts")
    gradsum.push_pull(torch.ones(8, device=device), name="x")
    used = [i for i in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(i)]
    assert used == [device.index], used
    return {"gpus": torch.cuda.device_count()}


def capture(device: torch.device) -> dict[str, Any]:
    """A graph is captured while a tensor leaves the device, is summed, and lands there."""
    torch.cuda.set_device(device)
    tensor, static = torch.ones(1 << 20, device=device), torch.zeros(4, device=device)
    gradsum.push_pull_inplace(tensor, average=False, name="x")  # allocates what the next one needs
    busy, side, graph = torch.cuda.Stream(device), torch.cuda.Stream(device), torch.cuda.CUDAGraph()
    torch.cuda.synchronize()
    with torch.cuda.stream(busy):
        torch.cuda._sleep(10 * CYCLES)  # gradsum asks again and again whether the copy is done
        handle = gradsum.push_pull_async_inplace(tensor, average=False, name="x")
    deadline = time.monotonic() + LIMIT
    with torch.cuda.stream(side):
        graph.capture_begin()  # unlike torch.cuda.graph() it does not wait for the device
        static.add_(1)
        assert not all(each.done() for each in handle._handles()), "the sum came too early"
        while not all(each.done() for each in handle._handles()):
            assert time.monotonic() < deadline, "the sum did not arrive"
            time.sleep(0.001)
        static.mul_(2)
        graph.capture_end()
    total = gradsum.synchronize(handle)
    graph.replay()
    assert static.tolist() == [2.0] * 4
    assert torch.equal(total, torch.full_like(total, float(gradsum.size() ** 2)))
    return {"captured": True}


def default_device(device: torch.device) -> dict[str, Any]:
    """The user's default device is not gradsum's."""
    torch.set_default_device(device)
    found = train(device, "default")
    rank = gradsum.rank()
    lists = [torch.full((n,), 4.0**rank) for n in (1, 2, 3)]
    total = gradsum.push_pull(lists, average=False, name="list")
    assert [each.tolist() for each in total] == [[5.0] * n for n in (1, 2, 3)]
    assert gradsum.broadcast_object({"lr": rank}, 1) == {"lr": 1}
    order = torch.randperm(6, generator=torch.Generator().manual_seed(0), device="cpu").tolist()
    assert list(ElasticSampler(range(6))) == order[rank::2]
    return {"weights": found}


PARTS = {"contexts": contexts, "capture": capture, "default device": default_device}


def main() -> None:
    gradsum.init()
    found = PARTS[sys.argv[1]](own_device())
    gradsum.barrier()
    if gradsum.rank() == 0:
        print(json.dumps(found), flush=True)
    gradsum.shutdown()


if __name__ == "__main__":
    main()
