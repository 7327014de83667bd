"""One rank of ``gradsum bench push-pull``. The launcher starts it once per worker.

- Each round has new numbers, and all ranks start it together.
- Filling and checking the tensors is not timed. The time of a round is that of the slowest rank.
- The contenders take turns, round by round, in the same processes and on the same tensors.

With ``--result FILE`` rank 0 writes JSON, lists over ranks being in their order::

    {"contenders": {NAME: {"seconds": [every round, warm-up included], "wrong": elements}},
     "traffic": {"pushed": bytes, "pulled": ..., "pushed_shared": ..., "pulled_shared": ...},
     "links": {SERVER: "shm" or "tcp"},
     "usage": {"minor_faults": {NAME: [of each rank]}, "cpu_seconds": ..., "idle": ...}}

minor_faults and cpu_seconds are a process's own in one round, the median of the rounds after the
warm-up; idle is the idle fraction of all CPUs of the machine over these rounds. traffic is
what gradsum transferred for rank 0 in one of them, and the part of it in shared memory; a job
without servers has none. Without ``--result`` rank 0 prints the report, and the exit code is 1 if
an element was wrong.
"""

from __future__ import annotations

import argparse
import json
import resource
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import torch
import torch.distributed as dist

from gradsum.deploy.inspect.bench.contenders import (
    FORMS,
    WIRES,
    Contender,
    GlooBuckets,
    TensorSet,
    gloo,
)
from gradsum.deploy.inspect.bench.pattern import find_conflict, get_itemsize
from gradsum.deploy.inspect.bench.payload import Mismatch, Payload, shapes
from gradsum.deploy.inspect.bench.report import BenchConfig, report, table
from gradsum.deploy.plan.estimator.link_bytes import PRECISIONS
from gradsum.worker.data_parallel.backend.override import suspend_override
from gradsum.worker.public import api
from gradsum.worker.session.global_session import default
from gradsum.worker.session.session import Session

_GLOO_TIMEOUT: Final = timedelta(seconds=120)  # for Gloo's collectives
_COUNTERS: Final = ("pushed", "pulled", "pushed_shared", "pulled_shared")


class CpuUsage(NamedTuple):
    """Page fault and CPU time counters, or the difference between two readings.

    They are read immediately around the timed operation. The machine-wide counters have a
    resolution of 10 ms, so only their sums over many rounds are meaningful.
    """

    minor_faults: float
    cpu_seconds: float  # this process, all its threads
    idle_seconds: float  # of all CPUs of the machine
    machine_seconds: float

    @classmethod
    def now(cls) -> CpuUsage:
        """Read the current page fault and CPU time counters."""
        own = resource.getrusage(resource.RUSAGE_SELF)
        times = psutil.cpu_times()
        every = sum(times) - times.guest - times.guest_nice  # counted under user and nice, too
        return cls(own.ru_minflt, own.ru_utime + own.ru_stime, times.idle + times.iowait, every)

    def since(self, before: CpuUsage) -> CpuUsage:
        """Return the difference from an earlier reading."""
        return CpuUsage(*(b - a for a, b in zip(before, self, strict=True)))


class RankResults(NamedTuple):
    """One rank's round times, CPU usage and error counts for each benchmarked all-reduce."""

    seconds: torch.Tensor  # float64 [contenders, rounds]
    usage: torch.Tensor  # float64 [contenders, rounds, len(Usage)]
    wrong: torch.Tensor  # int64 [contenders]
    traffic: torch.Tensor  # float64 [rounds, len(_COUNTERS)]: of gradsum


class JobResults(NamedTuple):
    """The round times, CPU usage and error counts of all ranks for each benchmarked all-reduce."""

    seconds: torch.Tensor  # float64 [contenders, rounds]: the slowest rank's
    usage: Mapping[str, torch.Tensor]  # float64 [contenders, ranks]
    wrong: torch.Tensor  # int64 [contenders]: of all ranks together
    traffic: Mapping[str, float]  # this rank's bytes in a round, by counter


def measure(
    contenders: Mapping[str, Contender],
    tensors: Callable[[], Sequence[torch.Tensor]],
    payload: Payload,
    rounds: int,
) -> RankResults:
    """Time and verify ``rounds`` all-reduces of each implementation, alternating between them."""
    seconds = torch.zeros(len(contenders), rounds, dtype=torch.float64)
    usage = torch.zeros(len(contenders), rounds, len(CpuUsage._fields), dtype=torch.float64)
    wrong = torch.zeros(len(contenders), dtype=torch.int64)
    traffic = torch.zeros(rounds, len(_COUNTERS), dtype=torch.float64)
    for n in range(rounds):
        for row, (name, contender) in enumerate(contenders.items()):
            held = tensors()
            payload.fill(held, n)
            api.barrier()
            counted = _read_counters()
            before = CpuUsage.now()
            start = time.perf_counter()
            contender.reduce(held)
            seconds[row, n] = time.perf_counter() - start
            usage[row, n] = torch.tensor(CpuUsage.now().since(before), dtype=torch.float64)
            traffic[n] += _read_counters() - counted
            result = payload.check(tensors(), n, contender.divisor)
            if result.elements and not wrong[row]:
                _report_mismatch(name, n, result)
            wrong[row] += result.elements
            contender.after()
    return RankResults(seconds, usage, wrong, traffic)


def _read_counters() -> torch.Tensor:
    """Return the payload bytes that this rank has transferred so far."""
    session = default.get().session
    core = session.io_thread.core if isinstance(session, Session) else None
    counters = {} if core is None else core.counters
    return torch.tensor([counters.get(name, 0) for name in _COUNTERS], dtype=torch.float64)


def _report_mismatch(name: str, n: int, wrong: Mismatch) -> None:
    print(
        f"{name}, round {n}: {wrong.elements} wrong elements on rank {api.rank()}; the first is "
        f"element {wrong.offset} of tensor {wrong.tensor}: {wrong.got}, not {wrong.expected}",
        file=sys.stderr,
        flush=True,
    )


def combine(mine: RankResults, warmup: int = 0) -> JobResults:
    """Combine the benchmark results of all ranks, taking the slowest rank's time for each round."""
    seconds = _rows("bench.seconds", mine.seconds).amax(dim=0)
    column = dict(zip(CpuUsage._fields, mine.usage[:, warmup:].unbind(dim=-1), strict=True))
    machine = column["machine_seconds"].sum(dim=1)
    own = {
        "minor_faults": column["minor_faults"].quantile(0.5, dim=1),
        "cpu_seconds": column["cpu_seconds"].quantile(0.5, dim=1),
        "idle": column["idle_seconds"].sum(dim=1) / machine.clamp(min=1e-9),
    }
    usage = {name: _rows(f"bench.{name}", values).T for name, values in own.items()}
    wrong = api.push_pull(mine.wrong, average=False, name="bench.wrong")
    traffic = dict(zip(_COUNTERS, mine.traffic[warmup:].mean(dim=0).tolist(), strict=True))
    return JobResults(seconds, usage, wrong, traffic)


def _rows(name: str, mine: torch.Tensor) -> torch.Tensor:
    """All-gather a tensor and return the results stacked by rank."""
    rows = torch.zeros(api.size(), *mine.shape, dtype=mine.dtype)
    rows[api.rank()] = mine
    return api.push_pull(rows, average=False, name=name)


def links() -> dict[str, str]:
    """Return the transport that this rank uses for each server."""
    found = default.get().session.transports()
    return {str(server): how for server, how in found.items() if how != "pending"}


def results(names: Sequence[str], total: JobResults) -> dict[str, Any]:
    """Return the benchmark measurements that rank 0 writes to the ``--result`` file."""
    return {
        "contenders": {
            name: {"seconds": total.seconds[row].tolist(), "wrong": int(total.wrong[row])}
            for row, name in enumerate(names)
        },
        **({"traffic": dict(total.traffic)} if total.traffic["pushed"] else {}),
        "links": links(),
        "usage": {
            what: dict(zip(names, values.tolist(), strict=True))
            for what, values in total.usage.items()
        },
    }


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m gradsum.deploy.inspect.bench.worker")
    add = parser.add_argument
    add("--bytes", type=int, required=True, help="bytes of data per rank")
    add("--tensors", type=int, required=True, help="number of equal tensors")
    add("--rounds", type=int, required=True, help="number of rounds, including the warm-up")
    add("--warmup", type=int, default=0, help="rounds that are not timed")
    add("--form", choices=list(FORMS), default="tensors", help="plain tensors or gradients")
    add("--wire", choices=list(WIRES), default="fp32", help="dtype used for transfers")
    add("--precision", choices=list(PRECISIONS), default="fp32", help="what the gradients hold")
    add("--gloo", action="store_true", help="compare with all-reduce of torch.distributed")
    add("--ddp", action="store_true", help="compare with buckets of 25 MiB over Gloo, as in DDP")
    add("--result", type=Path, metavar="FILE", help="write the measurements to FILE, not a report")
    add("--json", action="store_true", help="print the report as JSON")
    args = parser.parse_args(argv)
    if not 0 <= args.warmup < args.rounds:
        parser.error("--warmup must be less than --rounds")
    if args.tensors < 1 or args.bytes < get_itemsize(args.precision) * args.tensors:
        parser.error("--bytes is less than one element per tensor")
    if conflict := find_conflict(args.wire, args.precision):
        parser.error(conflict)
    return args


def _contenders(
    args: argparse.Namespace, form: TensorSet, counts: list[int]
) -> dict[str, Contender]:
    found = {"gradsum": form.contender}
    if args.gloo:
        found["gloo"] = Contender(gloo)
    if args.ddp:
        found["ddp"] = Contender(GlooBuckets(counts, form.tensors()[0].dtype).reduce)
    return found


def _publish(args: argparse.Namespace, measured: dict[str, Any]) -> None:
    if args.result:
        args.result.write_text(json.dumps(measured), encoding="utf-8")
        return
    rounds, asked = args.rounds - args.warmup, default.get().session.settings.transport
    job = BenchConfig(
        api.size(),
        0,
        args.bytes,
        args.tensors,
        args.form,
        args.wire,
        asked,
        args.warmup,
        rounds,
        args.precision,
    )
    found = report(job, measured)
    print(json.dumps(found) if args.json else table(found), flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    args = parse(argv)
    torch.set_num_threads(1)
    api.init()
    if args.gloo or args.ddp:
        with suspend_override():  # this contender is Gloo itself, and its numbers are made up
            dist.init_process_group("gloo", timeout=_GLOO_TIMEOUT)
    counts = shapes(args.bytes, args.tensors, get_itemsize(args.precision))
    payload = Payload(counts, api.rank(), api.size(), args.wire, args.precision)
    dtype = torch.bfloat16 if args.precision == "bf16" else torch.float32
    form = FORMS[args.form](counts, WIRES[args.wire], dtype)
    contenders = _contenders(args, form, counts)
    total = combine(measure(contenders, form.tensors, payload, args.rounds), args.warmup)
    if api.rank() == 0:
        _publish(args, results(list(contenders), total))
    if dist.is_initialized():
        dist.destroy_process_group()
    api.shutdown()
    return 1 if not args.result and total.wrong.any() else 0


if __name__ == "__main__":
    sys.exit(main())
