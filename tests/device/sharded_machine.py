"""Leaves the workers of ``gradsum doctor --device`` only the checks of ``--collectives all``.

PLANTED lists the faults to plant, separated by commas.
"""

import os
import sys

import torch.cuda.nccl

from gradsum.deploy.inspect.device import front_ends, gpu_path
from gradsum.worker.data_parallel.backend import sharded_calls
from gradsum.worker.data_parallel.sharded import pieces
from gradsum.worker.data_parallel.sharded.cache import Owner
from gradsum.worker.data_parallel.sharded.calls import Call
from tests.device.simulator import nccl

sys.modules["transformers"] = None  # the wheel does not require it
nccl.install()
torch.cuda.nccl.version = lambda: (2, 27, 3)
front_ends.FRONT_ENDS.clear()
gpu_path.PATH_CHECKS.clear()


def ignore_differences(known, width):
    for _, cached, out in known:
        out[:] = cached


def keep_float32_sums(call):
    return "it is planted" if call.op and call.outputs[0].dtype == torch.float32 else ""


PLANTED = os.environ.get("PLANTED", "").split(",")
if "stale piece" in PLANTED:
    pieces.apply_differences = ignore_differences
if "kept sums" in PLANTED:
    Call.find_obstacle = keep_float32_sums
if "no cache" in PLANTED:
    Owner.choose_entry = lambda *args, **options: None
if "no overlap" in PLANTED:
    sharded_calls.ShardedCalls._overlap_gather = lambda *args: None
    sharded_calls.ShardedCalls._overlap_scatter = lambda *args: False
