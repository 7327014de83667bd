"""A rank under ``gradsum run --collectives``. Started by test_sharded.py."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from tests.gpu import gather_checks, overlap_checks
from tests.gpu import sharded_checks as checks


def measure_memory():
    """Return the extra device memory of calls that are eight times as large as its bound."""
    count = 2 * int(os.environ["GRADSUM_STAGING_BYTES"]) // dist.get_world_size()
    data = checks.Data(count=count)
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    with checks.expect_carried(1, 1, 4 * count):
        data.gather(), data.scatter()
    data.check()
    return torch.cuda.max_memory_allocated() - before


def main():
    if simulated := sys.modules.get("tests.device.simulator.nccl"):
        simulated.install()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    result = {"nccl": dist.group.WORLD.has_nccl, "memory": measure_memory()}
    result |= {policy: checks.compare_weights(policy) for policy in checks.POLICIES}
    if checks.carries_scatters():
        for check in *checks.CALLS.values(), *gather_checks.CHECKS.values():
            check()
        for habit in "float32", "bfloat16", "recomputed", "reads", "large":
            overlap_checks.check_habit(habit)
    Path(f"{dist.get_rank()}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
