"""One rank of ``gradsum doctor --device``: ``python -m ... FOLDER [CHECK...]``.

It writes a file of figures to FOLDER after each check. Without checks it describes the machine.
"""

from __future__ import annotations

import importlib
import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

import gradsum
from gradsum.deploy.inspect.device.front_ends import COUNTED, FRONT_ENDS, Trial
from gradsum.deploy.inspect.device.gpu_path import PATH_CHECKS, TOLERANCE, PathTrial
from gradsum.deploy.inspect.device.report import count_workers
from gradsum.deploy.inspect.device.sharded_path import SHARDED_CHECKS
from gradsum.worker.tensors import accelerators

_COPIES: Final = "copies"
_COPY_BYTES: Final = 32 << 20
_COPY_SECONDS: Final = 0.2


def describe_machine() -> dict[str, Any]:
    """Return the versions of torch's libraries, its accelerators and the names of the checks."""
    kind, names = accelerators.find_accelerator_type(), []
    if kind is not None:
        module = accelerators.get_module(kind)
        get_name = getattr(module, "get_device_name", lambda index: kind)
        names = [get_name(index) for index in range(module.device_count())]
    has_nccl = kind == "cuda" and dist.is_nccl_available()
    obstacles = {
        name: obstacle
        for name in (*PATH_CHECKS, *SHARDED_CHECKS)
        if (obstacle := _find_obstacle(name, len(names), has_nccl))
    }
    if has_nccl and len(names) < 4:
        obstacles["NCCL within each of two machines"] = "it needs four GPUs"
    checks = [_COPIES, *FRONT_ENDS, *PATH_CHECKS, *SHARDED_CHECKS]
    if has_nccl and len(names) > 1:
        path = "the GPUs of a machine sum first, with NCCL"
    else:
        path = "whole tensors go through host memory; to sum on GPUs first needs NCCL and two GPUs"
    return {
        "torch": torch.__version__,
        "cuda": torch.version.cuda or torch.version.hip,
        "nccl": _read_nccl_version() if has_nccl else None,
        "device_type": kind,
        "devices": names,
        "path": path,
        "checks": [name for name in checks if name not in obstacles],
        "sharded_checks": list(SHARDED_CHECKS),
        "not_checked": [{"name": name, "reason": text} for name, text in obstacles.items()],
    }


def _find_obstacle(name: str, gpus: int, has_nccl: bool) -> str:
    """Return why this machine cannot run one of the checks with NCCL, or ""."""
    if not has_nccl:
        return "torch has no NCCL for these devices"
    if name in PATH_CHECKS and gpus == 1:
        return "NCCL needs two GPUs"
    if name in ("two-machines", "hsdp") and count_workers(gpus) % 2:
        return "an odd number of GPUs cannot act as two machines"
    return ""


def _read_nccl_version() -> str:
    try:
        return ".".join(map(str, importlib.import_module("torch.cuda.nccl").version()))
    except AttributeError, RuntimeError:
        return "unknown"


def compute_difference(found: Sequence[Tensor], expected: Sequence[Tensor]) -> float | None:
    """Return the largest norm of a tensor's error relative to its own, or None if not finite."""
    errors = [
        float((actual.double() - wanted).norm() / wanted.double().norm().clamp(min=1e-12))
        for actual, wanted in zip(found, expected, strict=True)
    ]
    return max(errors, default=0.0) if all(map(math.isfinite, errors)) else None


def _check_front_end(name: str, device: torch.device) -> dict[str, Any]:
    front_end, changes = FRONT_ENDS[name], []
    for trial in (Trial(name, torch.device("cpu")), Trial(name, device)):
        torch.manual_seed(0)
        changes.append(front_end.train(trial))
    return {
        "difference": compute_difference(changes[1], changes[0]),
        "tolerance": front_end.tolerance,
        "syncs": trial.syncs.total / COUNTED if trial.syncs.is_supported else None,
    }


def _check_path(
    name: str, device: torch.device, run: Callable[[PathTrial], None], tolerance: float
) -> dict[str, Any]:
    run(trial := PathTrial(name, device))
    return {
        "difference": compute_difference(trial.found, trial.expected),
        "tolerance": tolerance,
        "notes": trial.notes,
        "warnings": trial.warnings,
    }


def _run_check(name: str, device: torch.device) -> dict[str, Any]:
    if name == _COPIES:
        return _check_copies(device)
    if name in PATH_CHECKS:
        return _check_path(name, device, PATH_CHECKS[name], TOLERANCE)
    if name in SHARDED_CHECKS:
        return _check_path(name, device, *SHARDED_CHECKS[name])
    return _check_front_end(name, device)


def _check_copies(device: torch.device) -> dict[str, Any]:
    """Time copies between pinned memory and each device, on all devices at once."""
    figures: dict[str, Any] = {"difference": 0.0, "tolerance": 0.0}
    gradsum.barrier()
    if device.index == gradsum.local_rank():  # one of the ranks that share a device
        sent = torch.rand(_COPY_BYTES // 4).pin_memory()
        received = torch.zeros(sent.shape, pin_memory=True)
        on_device = torch.empty(sent.shape, device=device)
        figures["bandwidth"] = {
            "device": str(device),
            "to_device": _measure_bandwidth(on_device, sent, device),
            "to_host": _measure_bandwidth(received, on_device, device),
        }
        figures["difference"] = compute_difference([received], [sent])
    gradsum.barrier()
    return figures


def _measure_bandwidth(target: Tensor, source: Tensor, device: torch.device) -> float:
    """Return the median bytes per second of repeated copies."""
    times: list[float] = []
    while len(times) < 3 or sum(times) < _COPY_SECONDS:
        start = time.perf_counter()
        target.copy_(source, non_blocking=True)
        accelerators.get_module(device.type).synchronize(device)
        times.append(time.perf_counter() - start)
    return source.nbytes / statistics.median(times)


def _write(file: Path, text: str) -> None:
    """Write a file atomically, since the launcher may end this process at any time."""
    partial = file.with_name(f"partial.{file.name}")
    partial.write_text(text, "utf-8")
    partial.rename(file)


def _run_checks(folder: Path, names: Sequence[str]) -> None:
    kind = str(accelerators.find_accelerator_type())
    module = accelerators.get_module(kind)
    torch.set_float32_matmul_precision("highest")
    gradsum.init()
    rank, size = gradsum.rank(), gradsum.size()
    try:
        device = torch.device(kind, gradsum.local_rank() % module.device_count())
        module.set_device(device)
        store = dist.FileStore(str(folder / "store"), size)  # type: ignore[attr-defined]
        dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
        gradsum.barrier()
        (folder / "started").touch()
        for name in names:
            figures = _run_check(name, device)
            _write(folder / f"{name}.{rank}.json", json.dumps(figures))
            gradsum.barrier()  # or an error in the next check could be blamed on this one
    except Exception as error:
        summary = str(error).partition("\n")[0]
        _write(folder / f"error.{rank}", f"rank {rank}: {type(error).__name__}: {summary}")
        raise
    dist.destroy_process_group()
    gradsum.shutdown()


def main(folder: str, *names: str) -> None:
    """Run the named checks, or describe the machine if there are none."""
    if names:
        _run_checks(Path(folder), names)
    else:
        _write(Path(folder, "machine.json"), json.dumps(describe_machine()))


if __name__ == "__main__":
    main(*sys.argv[1:])
