"""Measure how the time of a job's phases grows with the number of parameter tensors.

    python -m benchmarks.many_tensors --tensors 1000 10000 100000 --front-ends optimizer attach

Each size is a job of two workers and one server. A cell has the seconds on rank 0's clock, and the
CPU seconds of rank 0 and of the service. The front end ``gloo`` is PyTorch's own DDP, to compare.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import operator
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import psutil

FRONT_ENDS: Final = ("optimizer", "attach", "backend", "horovod", "local_sgd", "gloo")
_MARK: Final = "phases: "


def train(front_end: str, count: int, steps: int) -> None:
    """Train ``count`` small tensors as one worker, and print the seconds of each phase."""
    import torch
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel

    import gradsum
    import gradsum.horovod as hvd
    import gradsum.torch
    from benchmarks.workloads.gradients import count_wrong, draw_gradient, sum_gradients

    initial = draw_gradient(2, 4 * count)

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weights = torch.nn.ParameterList(row.clone() for row in initial.view(count, 4))

        def forward(self, gradient: torch.Tensor) -> torch.Tensor:
            return torch.cat(list(self.parameters())).dot(gradient)

    stack = contextlib.ExitStack()
    model: Any = Model()
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.125)
    gradsum.init()
    rank = gradsum.rank()
    gradient = draw_gradient(rank, 4 * count)
    launcher = next(p for p in psutil.Process().parents() if "launch" in p.cmdline())
    service = [p for p in launcher.children(True) if {"server", "coordinator"} & {*p.cmdline()}]
    if uses_ddp := front_end in ("attach", "backend", "gloo"):
        dist.init_process_group("gradsum" if front_end == "backend" else "gloo")

    def read_clocks() -> list[float]:
        served = sum(sum(process.cpu_times()[:2]) for process in service)
        return [time.monotonic(), time.process_time(), served]

    def measure(call: Callable[[], object]) -> list[float]:
        gradsum.barrier()
        before = read_clocks()
        call()
        return [now - then for now, then in zip(read_clocks(), before, strict=True)]

    def wrap() -> None:
        nonlocal model, optimizer
        if uses_ddp:
            model = DistributedDataParallel(model)
            if front_end == "attach":
                gradsum.torch.attach(model)
        elif front_end == "horovod":
            optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        elif front_end == "local_sgd":
            stack.enter_context(gradsum.LocalSGD(model, optimizer, sync_every=1))
        else:
            optimizer = gradsum.DistributedOptimizer(optimizer, model=model)

    def step() -> None:
        optimizer.zero_grad()
        model(gradient).backward()
        optimizer.step()

    phases = {}
    if not uses_ddp:  # which broadcasts when it is built
        phases["broadcast"] = measure(lambda: gradsum.broadcast_parameters(model.state_dict(), 0))
    phases |= {"wrap": measure(wrap), "first step": measure(step)}
    phases["steps 2-3"] = measure(lambda: list(map(operator.call, (step, step))))  # packing begins
    later = [measure(step) for _ in range(steps)]
    phases["step"] = [statistics.mean(clock) for clock in zip(*later, strict=True)]
    expected = initial - 0.0625 * (steps + 3) * sum_gradients(2, 4 * count)
    if count_wrong(torch.cat(list(model.parameters())), expected, 1e-5 * (steps + 3)):
        sys.exit("the weights are wrong")
    stack.close()
    service.clear()  # it ends with the job
    phases["shutdown"] = measure(gradsum.shutdown)
    if rank == 0:
        print(_MARK + json.dumps(phases), flush=True)


def run_job(front_end: str, count: int, steps: int) -> dict[str, list[float]]:
    """Run one job, print its row, and return the seconds of its phases."""
    launch = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "2"]
    options = f"--worker --front-ends {front_end} --tensors {count} --steps {steps}".split()
    command = [*launch, "--", sys.executable, "-m", "benchmarks.many_tensors", *options]
    job = subprocess.run(command, capture_output=True, text=True, check=False)
    if job.returncode:
        sys.exit(job.stdout + job.stderr)
    phases: dict[str, list[float]] = json.loads(job.stdout.partition(_MARK)[2].splitlines()[0])
    cells = ["{} {:.3f} ({:.3f} + {:.2f})".format(name, *each) for name, each in phases.items()]
    warnings = (job.stdout + job.stderr).count(" WARNING ")
    print(f"{front_end}, {count} tensors: {', '.join(cells)}; {warnings} warnings", flush=True)
    return phases


def main() -> None:
    """Print a row for each job, and the ratios between successive sizes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tensors", type=int, nargs="+", default=[1000, 10_000])
    parser.add_argument("--front-ends", nargs="+", choices=FRONT_ENDS, default=FRONT_ENDS)
    parser.add_argument("--steps", type=int, default=5, help="after the first three")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        train(args.front_ends[0], args.tensors[0], args.steps)
        return
    for front_end in args.front_ends:
        rows = [(count, run_job(front_end, count, args.steps)) for count in args.tensors]
        for (few, old), (many, new) in itertools.pairwise(rows):
            cells = [f"{k} {new[k][0] / v[0]:.1f} ({new[k][1] / v[1]:.1f})" for k, v in old.items()]
            print(f"{front_end}, ratio of {many} to {few}: {', '.join(cells)}", flush=True)


if __name__ == "__main__":
    main()
