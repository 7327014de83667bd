"""``gradsum bench push-pull``: measures the service on this machine, and checks every sum.

It measures a TCP stream and memory, starts a coordinator, servers and workers with the standalone
launcher, and reports the rounds after the warm-up. ``--help`` and report.py explain the figures.
The exit code is 1 if any element of any round, including the warm-up, is wrong.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.inspect.bench.pattern import MAX_RANKS, find_conflict, get_itemsize, sum_type
from gradsum.deploy.inspect.bench.probe import probe
from gradsum.deploy.inspect.bench.report import BenchConfig, report, table
from gradsum.deploy.plan.estimator.link_bytes import PRECISIONS
from gradsum.deploy.progress import Progress
from gradsum.deploy.service.logged_run import run_logged
from gradsum.deploy.service.temp_directory import scratch
from gradsum.errors import UsageError

_MAX_MB: Final = 1_000_000
_AGAINST: Final = {"gloo": ("--gloo",), "ddp": ("--ddp",), "both": ("--gloo", "--ddp")}
_TRANSPORT: Final = "GRADSUM_TRANSPORT"

_EPILOG: Final = """\
figures:
  goodput   bytes of one rank's tensors, divided by the median time of a round
  of link   rate of one rank's link in its busier direction, divided by the measured rate of a TCP
            stream over loopback, or of a memory copy if all of gradsum's links are shared memory;
            gradsum's bytes are counted, and a ring carries each byte 2 (n - 1) / n times
  link      bytes that rank 0 pushes and pulls in a round; only TCP condenses them, so use
            --transport tcp to see the effect of --precision
  idle CPU  idle fraction of all CPUs of rank 0's machine during the rounds
  own CPU   CPU time of one rank per round; faults: its minor page faults; both are medians
            over the rounds, of the rank with the highest value

To measure the latency of a small tensor: --mb 0.004096 --tensors 1

To measure a running service on several machines, start the ranks with the launcher, on each machine
with its --node-rank. Rank 0 prints the table, without link shares:
  gradsum launch --coordinator HOST:PORT --nnodes N --node-rank R --nproc-per-node P -- \\
    python -m gradsum.deploy.inspect.bench.worker --bytes 100000000 --tensors 16 \\
    --rounds 23 --warmup 3
  (more: python -m gradsum.deploy.inspect.bench.worker --help)
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``gradsum bench`` to the parser."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = _EPILOG
    add = parser.add_argument
    add("what", choices=["push-pull"], help="what to measure")
    add(
        "--workers",
        type=_int_between(1, MAX_RANKS["fp32"]),
        default=2,
        help="number of workers (default 2)",
    )
    add("--servers", type=_int_between(1, 1000), default=1, help="number of servers (default 1)")
    add(
        "--mb",
        type=_megabytes,
        default=100.0,
        help="data per worker and round, in 10^6 bytes (default 100)",
    )
    add(
        "--tensors",
        type=_int_between(1, 10_000),
        default=16,
        help="number of equal tensors (default 16)",
    )
    add("--rounds", type=_int_between(1, 1_000_000), default=20, help="timed rounds (default 20)")
    add("--warmup", type=_int_between(0, 1_000_000), default=3, help="rounds that are not timed")
    add(
        "--form",
        choices=["tensors", "gradients"],
        default="tensors",
        help="push_pull of plain tensors, or synchronize() of a DistributedOptimizer",
    )
    add("--wire", choices=list(MAX_RANKS), default="fp32", help="dtype used for transfers")
    add(
        "--precision",
        choices=list(PRECISIONS),
        default="fp32",
        help="what the gradients hold: float32 (default), bfloat16 or float16 values in float32 as "
        "under autocast, or bfloat16",
    )
    add(
        "--transport",
        choices=["auto", "tcp", "shm"],
        help="shared memory between processes on one machine: if possible, never, or always "
        "(default: GRADSUM_TRANSPORT, else auto)",
    )
    add(
        "--against",
        choices=list(_AGAINST),
        help="compare in the same processes with all-reduce of torch.distributed over Gloo, with "
        "buckets of 25 MiB as in DistributedDataParallel, or with both",
    )
    add(
        "--timeout",
        type=_int_between(1, 86_400),
        default=600,
        help="timeout for the run in seconds",
    )
    add("--json", action="store_true", help="print all figures and rounds as JSON")


def _int_between(low: int, high: int) -> Any:
    def read(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            value = low - 1
        if not low <= value <= high:
            raise argparse.ArgumentTypeError(f"{text!r} is not an integer from {low} to {high}")
        return value

    return read


def _megabytes(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 < value <= _MAX_MB:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0, at most {_MAX_MB}")
    return value


def run(args: argparse.Namespace) -> int:
    """Run the benchmark. Return 0 if all sums are correct, 1 if not, or a failed launcher's
    code."""
    if conflict := find_conflict(args.wire, args.precision):
        raise UsageError(conflict, hint="leave out --wire")
    added_in, itemsize = sum_type(args.wire, args.precision), get_itemsize(args.precision)
    if args.workers > MAX_RANKS[added_in]:
        raise UsageError(
            f"--workers {args.workers}: sums of {added_in} can be checked for "
            f"{MAX_RANKS[added_in]} workers at most",
            hint="use fewer workers, or --wire fp32 and a --precision other than bf16",
        )
    total_bytes = max(round(args.mb * 1e6) // itemsize, args.tensors) * itemsize  # none is empty
    about = f"measuring {args.rounds} rounds with {args.workers} workers"
    with Progress(about), scratch("gradsum-bench-") as folder:
        probed = probe()
        result, log = folder / "result.json", folder / "log"
        code = _launch(command(args, total_bytes, result), log, args)
        output = log.read_text(encoding="utf-8", errors="replace")
        measured = json.loads(result.read_text(encoding="utf-8")) if result.exists() else None
    if code or measured is None:
        print(output, file=sys.stderr, end="")
        print(f"gradsum bench: the run failed with exit code {code}", file=sys.stderr)
        return code or 1
    found = report(_job(args, total_bytes), measured, probed._asdict())
    print(json.dumps(found) if args.json else table(found), flush=True)
    wrong = sum(found["wrong_elements"].values())
    if wrong:
        print(output, file=sys.stderr, end="")
        print(f"gradsum bench: {wrong} wrong elements", file=sys.stderr)
    return 1 if wrong else 0


def _job(args: argparse.Namespace, total_bytes: int) -> BenchConfig:
    return BenchConfig(
        workers=args.workers,
        servers=args.servers,
        total_bytes=total_bytes,
        tensors=args.tensors,
        form=args.form,
        wire=args.wire,
        transport=args.transport or os.environ.get(_TRANSPORT, "auto"),
        warmup=args.warmup,
        rounds=args.rounds,
        precision=args.precision,
    )


def command(args: argparse.Namespace, total_bytes: int, result: Path) -> list[str]:
    """Return the ``gradsum launch`` command line that starts the benchmark's processes."""
    worker = [sys.executable, "-m", "gradsum.deploy.inspect.bench.worker"]
    worker += ["--bytes", str(total_bytes), "--tensors", str(args.tensors)]
    worker += ["--rounds", str(args.warmup + args.rounds), "--warmup", str(args.warmup)]
    worker += ["--form", args.form, "--wire", args.wire, "--result", str(result)]
    worker += ["--precision", args.precision]
    worker += _AGAINST.get(args.against, ())
    launcher = [sys.executable, "-m", "gradsum", "launch", "--standalone"]
    launcher += ["--nproc-per-node", str(args.workers), "--servers", str(args.servers)]
    return [*launcher, "--", *worker]


def _environment(args: argparse.Namespace) -> dict[str, str]:
    """Return the environment of the launcher and all its processes."""
    chosen = {_TRANSPORT: args.transport} if args.transport else {}
    return os.environ | {"OMP_NUM_THREADS": "1"} | chosen


def _launch(words: Sequence[str], log: Path, args: argparse.Namespace) -> int:
    """Run the launcher with its output in ``log``, terminating it after ``--timeout`` seconds."""
    code = run_logged(words, log, _environment(args), args.timeout)
    if code is None:
        with log.open("a", encoding="utf-8") as out:
            out.write(f"not finished after {args.timeout} seconds (--timeout)\n")
    return 1 if code is None else code
