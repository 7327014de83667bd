"""The sum of a large tensor is uploaded in portions, while its further slices are on the link."""

import random

import pytest
import torch

from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.tensors import large_copies
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.staging import stage_tensor
from gradsum.worker.tensors.wire_bytes import WIRE, spec_of, wire_bytes
from tests.device import simulator
from tests.worker.tensors.pushes import read

PORTION = 4096
SLICE = 2400  # more elements than the I/O thread converts itself
LENGTH = 9001


@pytest.fixture(autouse=True)
def _small_portions(monkeypatch):
    monkeypatch.setattr(large_copies, "PORTION_BYTES", PORTION)


def stage(tensor, wire=None, **options):
    """Return the sink of a mean in place, whose push has reached the host."""
    spec = spec_of("x", tensor, Policy(), wire=wire)
    sink, push = stage_tensor(tensor, spec, tensor, True, Staging(), **options)
    push.ready.wait()
    return sink


def cut(total):
    payload = memoryview(bytes(wire_bytes(total.cpu())))
    return [(start, payload[start : start + SLICE]) for start in range(0, len(payload), SLICE)]


def deliver(sink, slices, members=1, exponent=0):
    for offset, payload in slices:
        if (work := sink.write(offset, payload, members, exponent)) is not None:
            work()


def test_a_tensor_below_two_portions_is_copied_once_in_each_direction(lanes):
    tensor = torch.ones(2 * PORTION // 4 - 1)
    sink = stage(tensor)
    deliver(sink, cut(3 * tensor))
    assert sink.finish().tolist() == [3] * len(tensor)
    assert lanes.sent == lanes.received == [tensor.nbytes]


def test_only_the_portions_that_have_arrived_count_as_ready(lanes, monkeypatch):
    hold = simulator.hold_stream()

    def copy(target, source, original=lanes.copy):
        if len(lanes.sent) == 3:
            torch.cuda.current_stream().synchronize()
            hold.__enter__()
        original(target, source)

    monkeypatch.setattr(lanes, "copy", copy)
    tensor = torch.arange(float(LENGTH))
    _, push = stage_tensor(tensor, spec_of("x", tensor, Policy()), tensor, True, Staging())
    found = push.ready.count_ready(), push.ready.done(), read(push.memory[: 3 * PORTION])
    hold.__exit__(None, None, None)
    assert found == (3 * PORTION, False, list(range(3 * PORTION // 4)))
    push.ready.wait()
    assert read(push.memory) == list(range(LENGTH))


@pytest.mark.parametrize("runs_work", [True, False])
@pytest.mark.parametrize(
    ("dtype", "wire", "exponent"),
    [
        (torch.float32, "float32", 0),
        (torch.float64, "float64", 0),
        (torch.bfloat16, "bfloat16", 0),
        (torch.float16, "float16", 2),
        (torch.float32, "float16", 2),
        (torch.float32, "bfloat16", 0),
        (torch.float64, "bfloat16", 0),
    ],
)
def test_portions_have_the_bits_of_one_copy(lanes, monkeypatch, dtype, wire, exponent, runs_work):
    slices = cut(torch.randn(LENGTH).to(WIRE[wire]))
    shuffle = random.Random(0)
    slices.sort(key=lambda each: each[0] + shuffle.uniform(0, 2 * SLICE))
    sink = stage(torch.zeros(LENGTH, dtype=dtype), wire)
    works = [sink.write(offset, payload, 3, exponent) for offset, payload in slices]
    for work in filter(None, works if runs_work else ()):
        work()
    sink.mark_complete()
    found = sink.finish()
    assert (len(lanes.received) > 2) == runs_work
    assert sum(lanes.received) == found.nbytes
    monkeypatch.setattr(large_copies, "PORTION_BYTES", 1 << 30)
    whole = stage(torch.zeros(LENGTH, dtype=dtype), wire)
    deliver(whole, slices, 3, exponent)
    assert found.tolist() == whole.finish().tolist()


def test_an_incomplete_atomic_sum_leaves_its_target_unchanged(lanes):
    tensor = torch.arange(float(LENGTH))
    sink = stage(tensor, is_atomic=True)
    deliver(sink, cut(-tensor)[:-1])
    assert len(lanes.sent) > 2
    torch.cuda.synchronize()
    assert tensor.tolist() == list(range(LENGTH))


def test_a_slice_without_a_sum_keeps_the_push(lanes):
    tensor = torch.ones(LENGTH)
    sink = stage(tensor)
    slices = cut(2 * tensor)
    deliver(sink, slices[:5] + slices[6:])
    step = SLICE // 4
    assert sink.finish().tolist() == [2] * 5 * step + [1] * step + [2] * (LENGTH - 6 * step)


def test_a_slice_that_is_written_twice_is_uploaded_again(lanes):
    tensor = torch.ones(LENGTH)
    sink = stage(tensor)
    second = cut(3 * tensor)
    deliver(sink, cut(2 * tensor)[:6])
    torch.cuda.synchronize()
    deliver(sink, second)
    assert sink.finish().tolist() == [3] * LENGTH


def test_portions_take_no_device_memory(lanes):
    tensor = torch.ones(LENGTH)
    slices = cut(2 * tensor)
    before = torch.cuda.memory_allocated()
    sink = stage(tensor)
    deliver(sink, slices)
    assert len(lanes.received) > 2
    assert torch.cuda.memory_allocated() == before
