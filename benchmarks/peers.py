"""Helpers for benchmarks that run other training systems beside gradsum."""

import importlib
import os
import time
from typing import Any


def import_deepspeed() -> Any:
    """Import DeepSpeed for CPUs, without the parts that need a compiler."""
    os.environ.update(DS_ACCELERATOR="cpu", TORCHDYNAMO_DISABLE="1")
    deepspeed = importlib.import_module("deepspeed")
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    return deepspeed


def read_cpu_time(pids: list[int]) -> float:
    """Return the total CPU seconds of these processes, from their Linux CPU-time clocks."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)
