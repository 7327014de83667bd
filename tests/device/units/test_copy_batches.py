"""Small gradients of a device: what a batch waits for, and what a lack of memory leaves."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from gradsum.config import load
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.optimizer.copy_batches import CopyBatches, SmallGradient
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient
from gradsum.worker.session.local_session import LocalSession
from gradsum.worker.tensors.packed import TensorPush
from gradsum.worker.tensors.wire_bytes import spec_of
from tests.worker.models import assert_equal, data, seeded, train_with, weights


def test_a_batch_waits_for_the_streams_of_all_its_gradients(lanes) -> None:
    """As autograd does, each gradient is computed on another stream."""
    small, sent, gradients = CopyBatches(average=True), [], []

    def submit(number: int, version: int, source: Any, sink: object, tensor: object) -> None:
        source.ready.wait()
        sent.append(torch.frombuffer(bytearray(source.memory), dtype=torch.float32).tolist())

    for number in range(3):
        with torch.cuda.stream(torch.cuda.Stream()):
            gradients.append(gradient := torch.full((2,), number + 1.0))
            part = TensorPush(gradient, spec_of(f"t{number}", gradient, Policy()), gradient)
            assert small.add_gradient(
                SmallGradient(number, 1, part, OwnGradient(part.tensor)), 100, submit
            )
    small.flush(submit)
    assert sent == [[1, 1], [2, 2], [3, 3]]


def test_gradients_in_any_order_need_as_many_copies_and_no_new_memory(lanes) -> None:
    batches, sent = CopyBatches(average=False), []

    def submit(number: int, version: int, source: Any, sink: Any, tensor: object) -> None:
        source.ready.wait()
        sent.append((number, sink))

    for version, order in enumerate([[0, 1, 2, 3], [3, 0, 2, 1], [1, 3, 0, 2]], 1):
        for number in order:
            gradient = torch.full((2,), float(number))
            part = TensorPush(gradient, spec_of(f"t{number}", gradient, Policy()), gradient)
            assert batches.add_gradient(
                SmallGradient(number, version, part, OwnGradient(part.tensor)), 16, submit
            )
        batches.flush(submit)
        for _, sink in sent:
            sink.mark_complete()
        assert [(n, sink.finish().tolist()) for n, sink in sent] == [(n, [n, n]) for n in order]
        assert lanes.counts == (2, 2 * version, 2 * version)
        sent.clear()


def layers() -> nn.Sequential:
    return seeded(lambda: nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2)))


@pytest.mark.parametrize("pack_bytes", [0, 48, 1000])
@pytest.mark.parametrize("failing", [0, 2])
@pytest.mark.parametrize("copies", [0, 1])
def test_a_step_without_memory_can_be_left_out(
    lanes, pack_bytes: int, failing: int, copies: int
) -> None:
    """In the first step gradients are pushed by step(), later by their hooks."""
    session = LocalSession(load({}, {}))
    session.pack_bytes, session.alone = pack_bytes, False
    model, right = layers(), layers()
    optimizer = train_with(Client(session), model)
    plain = torch.optim.SGD(right.parameters(), lr=0.1)
    lost = []
    for step in range(5):
        lanes.copies_left = copies if step == failing else None
        try:
            optimizer.zero_grad()
            model(data(0, step)).square().sum().backward()
            optimizer.step()
        except torch.cuda.OutOfMemoryError:
            lost.append(step)
            continue
        finally:
            lanes.copies_left = None
        plain.zero_grad()
        right(data(0, step)).square().sum().backward()
        plain.step()
    assert lost == ([] if pack_bytes == 1000 and copies else [failing])
    assert_equal(weights(model), weights(right))
