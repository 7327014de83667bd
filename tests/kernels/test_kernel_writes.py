"""Sinks and shared memory, with the C kernels and without them."""

import itertools
import os

import numpy as np
import pytest
import torch

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.memory_reference import decode_reference
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.wire_bytes import WIRE, wire_bytes
from tests.kernels.payloads import FORMATS, needs_kernels, payload, python_calls, random_bits

PAIRS = [(wire, dtype) for wire in FORMATS for dtype in dict.fromkeys((wire, "float32"))]


@pytest.fixture
def memory():
    shared = SharedMemory(wanted=True)
    yield shared
    shared.close()


def write(bits, wire, dtype, members):
    sink = TensorSink(torch.empty(bits.size, dtype=WIRE[dtype]), wire, True)
    for start in range(0, bits.size, 4099):
        sink.write(start * bits.itemsize, payload(bits[start : start + 4099], 1, True), members, 0)
    return sink.finish()


@pytest.mark.parametrize(("wire", "dtype"), PAIRS)
def test_sinks_write_the_same_bits_without_the_kernels(wire, dtype, monkeypatch):
    rng = np.random.default_rng(0)
    rows = [random_bits(rng, wire, 20_000, kind) for kind in ("any", "subnormal")]
    rows.append(np.arange(1 << 16, dtype="u2").view(FORMATS[wire][0]))
    for bits, members in itertools.product(rows, (1, 2, 3, 7, 64)):
        with monkeypatch.context() as patch, np.errstate(invalid="ignore"):
            found = write(bits, wire, dtype, members)
            patch.setattr(kernels, "native", None)
            same = wire_bytes(write(bits, wire, dtype, members)) == wire_bytes(found)
        assert same
        want = torch.frombuffer(bits, dtype=WIRE[wire]).float() / members
        torch.testing.assert_close(found, want.to(found.dtype), rtol=0, atol=0, equal_nan=True)


@needs_kernels
@pytest.mark.parametrize(("wire", "dtype"), PAIRS)
def test_a_write_takes_one_python_call(wire, dtype):
    sink = TensorSink(torch.empty(4, 16, dtype=WIRE[dtype]), wire, True)
    piece, divisor = memoryview(bytes(64)), 3 if dtype == "float32" else 1
    assert len(python_calls(lambda: sink.write(0, piece, divisor, 0))) <= 2
    assert python_calls(lambda: sink.write(64, piece, divisor, 0)) == ["write"]


@pytest.mark.parametrize("native", [kernels.native, None], ids=["installed", "numpy"])
def test_shared_memory_copies_and_reads_in_few_calls(memory, native, monkeypatch):
    monkeypatch.setattr(kernels, "native", native)
    contents = [np.random.default_rng(size).bytes(size) for size in (1, 5000, 2_000_003)]
    copies = [memory.copy(content) for content in contents]
    for content, (block, place) in zip(contents, copies, strict=True):
        assert memory.locate(block) == place
        assert decode_reference(place).pid == os.getpid()
        assert memory.read(0, memoryview(place), len(content), os.getpid()) == content
    assert memory.locate(contents[1]) is None
    memory.copy(b"freed at once")
    assert len(python_calls(lambda: memory.copy(b"reused"))) <= 4
    assert len(python_calls(lambda: memory.read(0, place, 1))) <= 2


def test_places_in_a_mapped_segment_are_still_checked(memory):
    _block, place = memory.copy(b"sum")
    assert memory.read(0, place, 3).readonly
    for data, length, pid in [
        (place, 3, os.getpid() + 1),
        (place, 1 << 40, None),
        (place[:-8] + b"\xff" * 8, 3, None),
        (place[:-1], 3, None),
        (place + bytes(100), 3, None),
    ]:
        with pytest.raises(ProtocolError):
            memory.read(0, data, length, pid)
