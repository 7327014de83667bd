"""Checksums see every element, and nothing else."""

import pytest
import torch

from gradsum.worker.tensors import checksums
from gradsum.worker.tensors.checksums import Checksums, can_checksum, compute_checksum


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.float64, torch.complex64, torch.uint8]
)
def test_one_element_changes_the_checksum_and_the_layout_does_not(dtype):
    tensor = torch.randint(100, (300, 70)).to(dtype)
    changed = tensor.clone()
    changed[123, 45] += 1
    sums = Checksums([tensor, tensor.t().contiguous().t(), changed, torch.tensor(1.0)])
    assert sums.done()
    same, transposed, other, _ = sums.read()
    assert same == transposed != other


def test_tensors_without_plain_memory_are_left_out():
    freed = torch.ones(4)
    freed.untyped_storage().resize_(0)
    odd = freed, torch.ones(0), torch.ones(4, device="meta"), torch.ones(4).to_sparse()
    assert not any(map(can_checksum, odd))


@pytest.mark.parametrize("shape", [(1001,), (101, 7), (2, 3, 167), (6, 6, 6, 6)])
def test_sections_cover_each_element_once(shape, monkeypatch):
    monkeypatch.setattr(checksums, "CPU_SECTION", 400)
    tensor = torch.zeros(shape)
    count = checksums.count_sections(tensor)
    sections = [checksums.select_section(tensor, index, count).add_(1) for index in range(count)]
    assert max(section.nbytes for section in sections) <= max(420, tensor.nbytes // max(shape))
    assert tensor.eq(1).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_constant_tensors_differ(dtype):
    tensors = [torch.full((4096,), value, dtype=dtype) for value in (0, 1, 2, -1)]
    assert len(set(Checksums(tensors).read())) == 4
    tensors.append(tensors[0][:0])  # an empty shard
    assert len({tuple(compute_checksum(tensor).tolist()) for tensor in tensors}) == 5
