"""The last rank fails after three steps. FAULT says how, and each case ends its job."""

import os
import signal
import sys
import threading
import traceback
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gradsum
from tests.cuda.cases.common import DEVICE, LOCAL, RANK, SIZE, make_model, train

FAULTS = {
    "killed": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "exits": lambda: sys.exit(7),
    "hangs": lambda: threading.Event().wait(),
}


def _start():
    torch.cuda.set_device(DEVICE)
    timeout = timedelta(seconds=int(os.environ["TIMEOUT"]))
    dist.init_process_group("nccl", timeout=timeout, device_id=DEVICE)


def _train_until_the_fault(model, optimizer=None):
    train(model, optimizer, steps=3)
    if RANK == SIZE - 1:
        print("the fault begins", file=sys.stderr, flush=True)
        FAULTS[os.environ["FAULT"]]()
    try:
        return train(model, optimizer)
    except Exception:
        sys.exit(traceback.format_exc())  # as in a script; rank.py would record it and go on


def ddp():
    _start()
    return _train_until_the_fault(DistributedDataParallel(make_model(), device_ids=[LOCAL]))


def optimizer():
    torch.cuda.set_device(DEVICE)
    gradsum.init(stall_timeout=int(os.environ["TIMEOUT"]))
    model = make_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.5)
    return _train_until_the_fault(model, gradsum.DistributedOptimizer(sgd, model=model))


def fsdp2():
    _start()
    return _train_until_the_fault(fully_shard(make_model()))
