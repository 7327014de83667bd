"""One of two ranks that exchange CUDA tensors. Started by test_cuda.py."""

import json

import torch

import gradsum
from gradsum.worker.exchange import open_exchange
from gradsum.worker.session.global_session import default
from tests.gpu.cuda_rank import CYCLES, DEVICE
from tests.worker.exchange.checks import check_collectives, check_sends

if __name__ == "__main__":
    torch.cuda.set_device(DEVICE)
    gradsum.init()
    group = open_exchange(default.get()).group()
    for device in (DEVICE, "cpu" if group.index else DEVICE):
        for check in (check_collectives, check_sends):
            torch.cuda._sleep(CYCLES)
            check(group, device)
    if group.index == 0:
        _, backends = open_exchange(default.get()).links
        print(json.dumps({"nccl": any(key.gpus for key in backends._open)}), flush=True)
    gradsum.shutdown()
