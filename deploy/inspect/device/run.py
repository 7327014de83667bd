"""Starts the job of ``gradsum doctor --device``, and collects the results of its ranks.

This process never loads torch, so the deadline also holds if a driver hangs. A check that raises
ends its job, and the remaining checks run in a new one. Those of sharded training have their
own job, since they need an even number of ranks.
"""

from __future__ import annotations

import importlib.util
import json
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

from gradsum.config import CONFIG_VARIABLE
from gradsum.deploy.inspect.device.host_facts import describe_host
from gradsum.deploy.inspect.device.report import Result, count_workers, format_report, merge_ranks
from gradsum.deploy.progress import Progress
from gradsum.deploy.service.logged_run import run_logged
from gradsum.deploy.service.temp_directory import scratch
from gradsum.deploy.service.worker_environment import clean
from gradsum.deploy.terminal_text import LINE_END, printable, use_color
from gradsum.errors import GradsumError, UsageError

_STAGING_BYTES: Final = 6 << 20  # a quarter of the gradients of the checks with NCCL
_LOG_CHARACTERS: Final = 6000
_WORKER: Final = (sys.executable, "-m", "gradsum.deploy.inspect.device.worker")
_FOREIGN: Final = ("GRADSUM_", "BYTEPS_", "HOROVOD_", "DMLC_", "TORCH_ALLOW_TF32_")


def run(deadline: float, *, as_json: bool) -> int:
    """Run all checks within ``deadline`` seconds and print them. Return 0 if all agree, else 1.

    Raises:
        UsageError: If torch is missing or finds no accelerator.
    """
    if importlib.util.find_spec("torch") is None:
        raise UsageError("--device needs torch, which is not installed", hint="pip install torch")
    start = time.monotonic()
    with Progress("training on the accelerator and the CPU"), scratch("gradsum-doctor-") as folder:
        machine = _describe_machine(folder, deadline)
        names = machine.pop("checks")
        workers = count_workers(len(machine["devices"]))
        sharded = machine.pop("sharded_checks", ())
        results: list[Result] = []
        for size, chosen in (
            (workers, [name for name in names if name not in sharded]),
            (workers - workers % 2, [name for name in names if name in sharded]),
        ):
            if results and time.monotonic() >= start + deadline:
                results += [Result(name, "not run") for name in chosen]
                break
            while chosen:
                ended = _run_job(folder, chosen, size, start + deadline)
                results += ended
                del chosen[: len(ended)]
    agreed = all(each.status == "ok" for each in results)
    summary = machine | {"workers": workers, "seconds": round(time.monotonic() - start, 1)}
    summary["host"] = describe_host()
    if as_json:
        checks = [each._asdict() for each in results]
        print(json.dumps(summary | {"agreed": agreed, "checks": checks}, indent=2))
    else:
        print(format_report(summary, results, color=use_color(sys.stdout)))
    return int(not agreed)


def _make_environment(folder: Path) -> dict[str, str]:
    """Return the variables of a job with almost default settings that stays on loopback."""
    (config := folder / "empty.toml").touch()
    kept = {k: v for k, v in clean(os.environ).items() if not k.startswith(_FOREIGN)}
    loopback = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
    settings = {CONFIG_VARIABLE: str(config), "GRADSUM_STAGING_BYTES": str(_STAGING_BYTES)}
    return kept | loopback | settings | {"OMP_NUM_THREADS": "1"}


def _read_tail(log: Path) -> str:
    return printable(log.read_text("utf-8", "replace")[-_LOG_CHARACTERS:], keep=LINE_END)


def _describe_machine(folder: Path, timeout: float) -> dict[str, Any]:
    """Return the version of torch, its accelerators and the names of the checks."""
    log = folder / "log"
    code = run_logged([*_WORKER, str(folder)], log, _make_environment(folder), timeout)
    if code is None:
        raise GradsumError(
            f"torch has not listed the accelerators within {timeout:g} s",
            hint="check the driver, or raise --deadline",
        )
    if code:
        raise GradsumError(
            f"torch cannot list the accelerators (exit code {code}):\n{_read_tail(log)}",
            hint="check the driver and the installation of torch",
        )
    machine: dict[str, Any] = json.loads((folder / "machine.json").read_text("utf-8"))
    if not machine["devices"]:
        print(_read_tail(log), file=sys.stderr, end="")  # torch warns about an unusable driver
        raise UsageError(
            f"torch {machine['torch']} finds no accelerator on this machine",
            hint="check the driver, that this build of torch supports the device, and variables "
            "that hide devices, such as CUDA_VISIBLE_DEVICES",
        )
    return machine


def _run_job(parent: Path, names: list[str], workers: int, end: float) -> list[Result]:
    """Run checks in one job. Return their results, up to the first that ends the job."""
    (folder := parent / f"job-{names[0]}").mkdir()
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nnodes", "1"]
    words += ["--nproc-per-node", str(workers), "--", *_WORKER, str(folder), *names]
    log = folder / "log"
    code = run_logged(words, log, _make_environment(parent), max(end - time.monotonic(), 0))
    results = []
    for name in names:
        files = [folder / f"{name}.{rank}.json" for rank in range(workers)]
        if not all(file.exists() for file in files):
            break
        results.append(merge_ranks(name, [json.loads(file.read_text("utf-8")) for file in files]))
    if code == 0 and len(results) == len(names):
        return results
    print(_read_tail(log), file=sys.stderr, end="")
    if code is None:
        error = "not finished in time; see --deadline"
    else:
        raised = sorted(folder.glob("error.*"), key=lambda file: file.stat().st_mtime_ns)
        error = raised[0].read_text("utf-8") if raised else f"the job ended with exit code {code}"
    if len(results) == len(names):
        return [*results[:-1], results[-1]._replace(status="failed", error=f"at exit: {error}")]
    failed, *remaining = names[len(results) :]
    results.append(Result(failed, "failed", error=error))
    if code is None or not (folder / "started").exists():
        results += [Result(name, "not run") for name in remaining]
    return results
