"""NCCL gets aligned shards, wherever a tensor begins and however long it is."""

import pytest
import torch
import torch.distributed as dist

from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from tests.device.simulator import nccl


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("start", "length"), [(0, 3), (0, 37), (1, 32)])
def test_shards_are_aligned(monkeypatch, dtype, start, length):
    monkeypatch.setattr(dist, "ProcessGroupNCCL", nccl.ProcessGroupNCCL, raising=False)
    monkeypatch.setattr(nccl, "unaligned", [])
    values = torch.arange(40, dtype=dtype).cuda()
    machine = Collectives(MachineRanks(((0,),), 0, ""), values.device, 60.0, dist.HashStore())
    flat = values[start : start + length]
    step = machine.ranks.measure_shard(length)
    machine.reduce_in_place(flat, step)
    machine.gather_in_place(flat, step)
    machine.reduce(flat).wait()
    machine.gather(flat).wait()
    assert values.tolist() == list(range(40)) and not nccl.unaligned
