"""Inputs and checks of codings, for any device."""

import threading

import numpy as np
import pytest
import torch

from gradsum.proto.codings.names import parse
from gradsum.worker.tensors import device_codings
from gradsum.worker.tensors.coder import Coder, CoderState
from gradsum.worker.tensors.coding_thread import Task, submit_task

COUNT = 5 * 4096 + 7


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(device_codings, "CHUNK", 8192)


def draw(seed, *shape):
    return torch.randn(shape or (COUNT,), generator=torch.Generator().manual_seed(seed))


def rows_of(coding, memory):
    return np.frombuffer(memory, np.uint8).reshape(-1, coding.block_bytes)


def check_order_while_busy(move_to_device):
    def train(finish):
        coder, hosts = Coder(parse("int8+ef+nesterov:0.5"), "x"), []
        coder.deferred, coder.scale = True, torch.tensor(1.0)
        for step in range(5):
            hosts.append(torch.zeros(81 * 260, dtype=torch.uint8, device="cpu"))
            finish(coder.start_encoding(draw(step), step, hosts[-1]))
            if step == 2:
                coder.roll_back()
            if step < 4:
                coder.commit([slice(8000, 9000)])
            finish(coder._task)
            coder.scale *= 2
            if step == 0:
                coder.state = CoderState(torch.ones(COUNT))
        return coder, hosts

    expected, expected_hosts = train(Task.wait)
    assert expected.state.residual[7999:9001].eq(1).tolist() == [False, *[True] * 1000, False]
    lanes = move_to_device()
    release = threading.Event()
    submit_task(Task("busy", None, lambda: release.wait(30) and None, None))
    try:
        coder, hosts = train(lambda task: None)
        assert not torch.cat(hosts).any()
    finally:
        release.set()
    assert all(map(torch.equal, (each.cpu() for each in coder.state), expected.state, strict=True))
    assert torch.equal(coder.gradient, draw(4))
    assert all(map(torch.equal, hosts, expected_hosts, strict=True))
    assert lanes is None or lanes.waits == 0
