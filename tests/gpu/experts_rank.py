"""One of two ranks with sharded experts. Started by test_cuda.py with the device type."""

import copy
import json
import sys

import torch
from torch.utils.checkpoint import checkpoint

import gradsum
from tests.worker.sharded_experts import local_rows


def main():
    gradsum.init()
    rank, device = gradsum.rank(), sys.argv[1]
    if device == "cuda":
        torch.cuda.set_device(gradsum.local_rank() % torch.cuda.device_count())
    torch.manual_seed(0)
    for dtype, tolerance in ((torch.float32, 1e-5), (torch.bfloat16, 2e-2)):
        whole = gradsum.moe.MoE(256, 5, intermediate_size=16).to(device, dtype)
        part = gradsum.moe.shard(copy.deepcopy(whole))
        for tokens in ([2000, 300], [0, 40]):
            batches = torch.randn(sum(tokens), 256).to(device, dtype).split(tokens)
            inputs = [x.clone().requires_grad_() for x in batches]
            expected = [whole(x) for x in inputs]
            torch.cat(expected).square().sum().backward()
            x = batches[rank].clone().requires_grad_()
            output = checkpoint(part, x, use_reentrant=False)
            output.square().sum().backward()
            weight = part.experts.up_proj
            for found, wanted in (
                (output, expected[rank]),
                (x.grad, inputs[rank].grad),
                (weight.grad, local_rows(whole.experts.up_proj.grad, weight)),
            ):
                assert (found - wanted).norm() <= tolerance * wanted.norm(), (dtype, tokens)
    if rank == 0:
        print(json.dumps({"experts": len(weight)}), flush=True)
    gradsum.shutdown()


if __name__ == "__main__":
    main()
