"""Gives each emulated machine a real GPU, which machines share if there are too few."""

from __future__ import annotations

import os
from typing import Any, Final

from benchmarks.harness.errors import Unavailable

TIME_FACTOR: Final = float(os.environ.get("GPU_TIME_FACTOR", 1))
"""Stretches the time limits of ``make gpu``, for a machine that is much slower than usual."""


def list_gpus() -> list[str]:
    """Return the visible GPUs as CUDA_VISIBLE_DEVICES names them. Raise Unavailable without any."""
    import torch  # the driver of the other rows need not wait for it

    if not torch.cuda.is_available():
        raise Unavailable(f"torch {torch.__version__} sees no CUDA device")
    count = torch.cuda.device_count()
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        return visible.split(",")[:count]
    return list(map(str, range(count)))


def create_variables(machine: int) -> dict[str, str]:
    """Return the variables with which a machine's only rank takes the others for remote ones.

    CUDA ends its list of devices at a negative number. So machines that share a GPU spell it
    differently, and gradsum counts one for each. NCCL compares only the GPUs within one host ID.
    """
    gpus = list_gpus()
    return {
        "CUDA_VISIBLE_DEVICES": f"{gpus[machine % len(gpus)]},-{machine + 1}",
        "NCCL_HOSTID": f"machine{machine}",
        "NCCL_SOCKET_IFNAME": "eth0",
        "NCCL_NET": "Socket",
        "NCCL_MNNVL_ENABLE": "0",  # NVLink can connect different hosts too
        "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # for torch's deterministic algorithms
    }


def describe_gpus() -> dict[str, Any]:
    """Return the GPUs and their libraries for a result file."""
    import torch

    return {
        "gpus": [torch.cuda.get_device_name(index) for index in range(len(list_gpus()))],
        "cuda": torch.version.cuda,
        "nccl": ".".join(map(str, torch.cuda.nccl.version())),
    }
