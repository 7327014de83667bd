"""Codings on a device against numpy, and their order on the coding thread and the lanes."""

import math
import threading

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from gradsum.errors import GradsumError
from gradsum.proto.codings.coding import ReplyLayout
from gradsum.proto.codings.names import parse, wire_of
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.tensors import device_codings
from gradsum.worker.tensors.coder import Coder, CoderState, coder_of
from gradsum.worker.tensors.coding_thread import Task, submit_task
from gradsum.worker.tensors.device_codings import decode_blocks, decode_reply, encode_blocks
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.staging import create_absent_sink, stage_tensor
from gradsum.worker.tensors.wire_bytes import spec_of
from tests.worker.lanes import Lane, everywhere

NAMES = ["int8", "fp8", "onebit", "onebit+ef", "topk:0.01", "topk:0.0003", "topk:0.9"]
NAMES += ["randomk:0.01", "dithering:1", "dithering:1+ef", "dithering:7", "dithering:127"]
COUNT = 5 * 4096 + 7


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(device_codings, "CHUNK", 8192)


def draw(seed, *shape):
    return torch.randn(shape or (COUNT,), generator=torch.Generator().manual_seed(seed))


def rows_of(coding, memory):
    return np.frombuffer(memory, np.uint8).reshape(-1, coding.block_bytes)


@pytest.mark.parametrize("name", NAMES)
def test_torch_gives_the_bytes_and_values_of_numpy(name):
    coding = parse(name).coding
    for case in range(30):
        rng = np.random.default_rng(case)
        shape, seed = (rng.integers(1, 4), coding.block), int(rng.integers(2**40))
        values = rng.standard_t(2, shape) if case % 3 else rng.integers(-254, 255, shape)  # ties
        values = values * (rng.random(shape) < rng.choice([0, 0.003, 0.5, 1, 1], (shape[0], 1)))
        values = (values * 2.0 ** rng.integers(-125, 100, (shape[0], 1))).astype("f4")
        expected = coding.encode(values, seed)
        found = encode_blocks(coding, torch.from_numpy(values), seed).numpy()
        decoded = coding.decode(found)
        assert np.array_equal(decode_blocks(coding, torch.from_numpy(found)), decoded), case
        if name.startswith("topk"):
            assert np.array_equal(np.sort(abs(decoded)), np.sort(abs(coding.decode(expected))))
            assert np.array_equal(decoded[decoded != 0], values[decoded != 0]), case
        elif name.startswith("onebit"):
            assert np.array_equal(found[:, 4:], expected[:, 4:]), case
            assert np.allclose(decoded, coding.decode(expected), 1e-5, 1e-43), case
        else:
            assert np.array_equal(found, expected), case


@pytest.mark.parametrize("name", NAMES)
def test_an_overflow_reaches_the_reply(name):
    coding, values = parse(name).coding, draw(0, 4, parse(name).coding.block)
    values[1:, 7] = torch.tensor([math.inf, -math.inf, math.nan])
    push = encode_blocks(coding, values, 1).numpy()
    layout, _, fields = coding.split_reply(coding.reply(coding.decode(push), push))
    found = decode_reply(coding, layout, [torch.tensor(field) for field in fields])
    assert found.view(4, -1).isfinite().all(1).tolist() == [True, False, False, False]


@pytest.mark.long  # meta kernels take seconds to import
def test_no_operation_reads_a_value_on_the_host():
    """Meta tensors have no values, so an operation that would synchronize raises."""
    for name in NAMES:
        coding = parse(name).coding
        values = torch.empty(3, coding.block, device="meta")
        assert decode_blocks(coding, encode_blocks(coding, values, 1)).shape == values.shape
    fields = [torch.empty(size, dtype=torch.uint8, device="meta") for size in (6, 20, 40)]
    assert decode_reply(parse("topk:0.1").coding, ReplyLayout.SPARSE, fields).shape == (3 * 4096,)


def sum_on_three_ranks(name, dtype):
    """Two ranks push, with different seeds in step 2. The third one is absent."""
    coding, like = parse(name).coding, torch.empty(3, COUNT // 3, dtype=dtype).t()
    spec = spec_of("x", like, Policy(), wire=wire_of(name))
    coders, stagings, results = [coder_of(spec), coder_of(spec)], [Staging() for _ in range(3)], []
    for step in range(4):
        sinks = [create_absent_sink(like, spec, lambda: torch.zeros_like(like), True, stagings[2])]
        pushes = []
        for rank, coder in enumerate(coders):
            tensor = draw(2 * step + rank, 3, COUNT // 3).to(dtype).t()
            tensor[: 4096 // 3 + 1] = 0
            tensor = tensor.contiguous() if rank else tensor
            version = step + rank * (step == 2)
            sink, out = stage_tensor(tensor, spec, tensor, True, stagings[rank], coder, version)
            out.ready.wait()
            sinks.append(sink)
            pushes.append(rows_of(coding, bytes(out.memory)))
        total, rows = sum(map(coding.decode, pushes)), 4096 // coding.block
        for first in reversed(range(0, len(total), rows)):
            reply = coding.reply(total[first : first + rows], pushes[0][first : first + rows])
            for sink in sinks:
                sink.write(first * coding.block_bytes, reply.data, 1 if first == 3 * rows else 3, 0)
            reply[:] = 0
        for sink in sinks:
            sink.mark_complete()
        results += [sink.finish() for sink in sinks]
    return torch.stack(results)


@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        ("int8+ef", torch.bfloat16),
        ("fp8+nesterov:0.9", torch.float16),
        ("dithering:3", torch.float64),
        ("onebit", torch.float32),
        ("topk:0.01+ef+nesterov:0.9", torch.float32),
        ("topk:0.9", torch.float32),
        ("randomk:0.05+ef", torch.float32),
    ],
)
def test_a_device_gets_the_sums_of_the_host(monkeypatch, name, dtype):
    expected = sum_on_three_ranks(name, dtype)
    lanes = everywhere(monkeypatch)
    tolerance = 1e-5 if name == "onebit" else 0
    torch.testing.assert_close(sum_on_three_ranks(name, dtype), expected, rtol=tolerance, atol=0)
    assert lanes.allocations <= 6 and lanes.back.waits == 0


@pytest.mark.parametrize("relayed", [False, True])
def test_only_wire_bytes_cross_and_the_caller_never_waits(monkeypatch, relayed):
    lanes, crossed = everywhere(monkeypatch), []
    lanes.stream, cross = Lane(3, lanes.out.lock), lanes.copy
    monkeypatch.setattr(lanes, "copy", lambda to, of: (crossed.append(of.nbytes), cross(to, of)))
    tensor, staging, coding = torch.zeros(4000), Staging(), parse("int8").coding
    spec = spec_of("x", tensor, Policy(), wire=wire_of("int8"))
    for step in range(1, 4):
        lanes.stream.start(lambda step=step: tensor.fill_(127 * step), ())  # the backward pass
        sink, out = stage_tensor(
            tensor, spec, tensor, True, staging, coder_of(spec), relayed=relayed
        )
        assert not crossed
        out.ready.wait()
        push = rows_of(coding, bytes(out.memory)) if not relayed else None
        if relayed:
            push = coding.encode(np.frombuffer(out.memory, "f4").reshape(16, 256), 0)
        sink.write(0, push.reshape(-1).data, 127, 0)
        assert sink.finish().unique().tolist() == [step]
        assert crossed == [16 * (1024 if relayed else 260), 16 * 260]
        crossed.clear()
    assert (lanes.allocations, lanes.waits) == (1, 3)


@pytest.mark.parametrize("device", [False, True])
def test_calls_keep_their_order_while_the_thread_is_busy(monkeypatch, device):
    def train(finish):
        coder, hosts = Coder(parse("int8+ef+nesterov:0.5"), "x"), []
        coder.deferred, coder.scale = True, torch.tensor(1.0)
        for step in range(5):
            hosts.append(torch.zeros(81 * 260, dtype=torch.uint8))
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
    lanes = everywhere(monkeypatch) if device else None
    release = threading.Event()
    submit_task(Task("busy", None, lambda: release.wait(30) and None, None))
    try:
        coder, hosts = train(lambda task: None)
        assert not torch.cat(hosts).any()
    finally:
        release.set()
    assert all(map(torch.equal, coder.state, expected.state))
    assert torch.equal(coder.gradient, draw(4))
    assert all(map(torch.equal, hosts, expected_hosts))
    assert lanes is None or lanes.waits == 0


def test_an_error_of_a_commit_reaches_later_calls(monkeypatch):
    coder = Coder(parse("int8+ef"), "layer.weight")
    coder.deferred = True
    coder.encode(draw(0), 1)
    monkeypatch.setattr(coder.form.coding, "decode", lambda coded: 1 / 0)
    coder.commit()
    for call in (lambda: coder.state, lambda: coder.encode(draw(0), 2), coder._task.done):
        with pytest.raises(GradsumError, match=r"'layer\.weight' has failed: ZeroDivision"):
            call()
    assert Coder(parse("int8"), "other").encode(draw(0), 1).nbytes == 81 * 260


@pytest.mark.long  # a dispatch mode imports Dynamo
def test_temporary_tensors_are_no_larger_than_a_chunk(monkeypatch):
    sizes = []

    class Allocations(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            result = func(*args, **kwargs or {})
            known = [a.untyped_storage().data_ptr() for a in args if torch.is_tensor(a)]
            if torch.is_tensor(result) and result.untyped_storage().data_ptr() not in known:
                sizes.append(result.numel())
            return result

    everywhere(monkeypatch)
    for name in ("int8+ef", "onebit+ef", "dithering:7", "topk:0.01+ef+nesterov:0.9"):
        tensor = draw(0).bfloat16()
        spec = spec_of("x", tensor, Policy(), wire=wire_of(name))
        _, out = stage_tensor(tensor, spec, tensor, True, Staging(), coder_of(spec))
        with Allocations():
            out.ready.wait()  # the simulated lane works on the waiting thread
    assert 8192 <= max(sizes) <= 32 * 260
