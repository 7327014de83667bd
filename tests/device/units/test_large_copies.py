"""The sum of a large tensor is uploaded in portions, and reaches its target only when complete."""

import gc
import random

import pytest
import torch

from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.tensors import accelerators, large_copies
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
    monkeypatch.setattr(large_copies, "_full_devices", set())
    gc.collect()  # the scratch tensors of sums that other tests have left incomplete


def stage(tensor, wire=None):
    """Return the sink of a mean in place, whose push has reached the host."""
    spec = spec_of("x", tensor, Policy(), wire=wire)
    sink, push = stage_tensor(tensor, spec, tensor, True, Staging())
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


def test_an_incomplete_sum_leaves_its_target_unchanged(lanes):
    tensor = torch.arange(float(LENGTH))
    sink = stage(tensor)
    deliver(sink, cut(-tensor)[:-1])
    assert sum(lanes.received) > tensor.nbytes - 2 * PORTION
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
    deliver(sink, cut(2 * tensor)[:6])
    torch.cuda.synchronize()
    deliver(sink, cut(3 * tensor))
    assert sink.finish().tolist() == [3] * LENGTH


def test_the_scratch_tensor_is_freed_with_the_last_copy(lanes):
    tensor = torch.ones(LENGTH)
    slices = cut(2 * tensor)
    before = torch.cuda.memory_allocated()
    sink = stage(tensor)
    deliver(sink, slices)
    assert torch.cuda.memory_allocated() == before + tensor.nbytes
    sink.mark_complete()
    assert torch.cuda.memory_allocated() == before


@pytest.mark.parametrize(
    ("free", "total", "overlapped"),
    [(2, 32, [True, True]), (1.9, 32, [False, False]), (16, 16, [True, False]), (0, 0, [False])],
)
def test_scratch_tensors_take_only_spare_memory(lanes, monkeypatch, free, total, overlapped):
    slices = cut(torch.full((LENGTH,), 2.0))
    memory = free * 4 * LENGTH, total * 4 * LENGTH
    monkeypatch.setattr(accelerators, "read_memory", lambda device: memory)
    sinks = [stage(torch.ones(LENGTH)) for _ in overlapped]
    for sink, expected in zip(sinks, overlapped, strict=True):
        lanes.received.clear()
        deliver(sink, slices)
        assert bool(lanes.received) == expected
    assert [sink.finish().tolist() for sink in sinks] == [[2] * LENGTH] * len(sinks)


def test_a_failed_allocation_is_not_repeated(lanes, monkeypatch):
    attempts = []

    def refuse(*args, **options):
        attempts.append(args)
        raise torch.cuda.OutOfMemoryError("out of memory")

    slices = cut(torch.full((LENGTH,), 2.0))
    sinks = [stage(torch.ones(LENGTH)) for _ in range(2)]
    monkeypatch.setattr(torch, "empty", refuse)
    for sink in sinks:
        deliver(sink, slices)
        assert sink.finish().tolist() == [2] * LENGTH
    assert len(attempts) == 1
