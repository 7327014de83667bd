"""Gives the workers of ``gradsum doctor --device`` NCCL, and leaves few of the other checks."""

import os
import sys
from datetime import timedelta

import torch.cuda.nccl

from gradsum.deploy.inspect.device import front_ends, gpu_path, sharded_path
from gradsum.worker.data_parallel.backend.model_calls import ModelCalls
from tests.device import simulator
from tests.device.simulator import nccl

sys.modules["transformers"] = None  # the wheel does not require it
nccl.install()
torch.cuda.nccl.version = lambda: (2, 27, 3)
simulator.Graph.replay = lambda graph: simulator.module.synchronize()  # the capture ran it

KEPT = {"attach", "backend"} if simulator.module.device_count() == 2 else set()
for name in set(front_ends.FRONT_ENDS) - KEPT:
    del front_ends.FRONT_ENDS[name]
sharded_path.SHARDED_CHECKS.clear()  # see sharded_machine.py
if os.environ.get("PLANTED") == "plain path":
    ModelCalls.find_caller = lambda self, tensor: None
else:
    gpu_path._PATIENCE = timedelta(seconds=120)
