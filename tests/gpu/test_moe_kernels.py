"""Grouped experts on a GPU against the CPU."""

import copy

import pytest
import torch

from gradsum.moe import MoE, balance_loss

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device"),
]


@pytest.mark.parametrize("skew", [0, 10])  # 10 leaves experts idle
@pytest.mark.parametrize("dtype", [None, torch.float16, torch.bfloat16])
def test_a_layer_computes_the_same_as_on_the_cpu(dtype, skew):
    if dtype == torch.bfloat16 and not torch.cuda.is_bf16_supported():
        pytest.skip("this GPU has no bfloat16")
    torch.manual_seed(0)
    original, x, results = MoE(64, 8, capacity_factor=3), torch.randn(101, 64) + skew, []
    for device in ("cpu", "cuda"):
        layer = copy.deepcopy(original).to(device)
        with torch.autocast("cuda", dtype, enabled=dtype is not None):
            y = layer(x.to(device))
        (y.square().sum() + balance_loss(layer)).backward()
        results.append([y, *(p.grad for p in layer.parameters())])
    for expected, found in zip(*results, strict=True):
        assert (found.cpu() - expected).norm() <= (0.05 if dtype else 1e-4) * expected.norm()
