"""``python -m benchmarks costs``: the processor time that slices cost a worker and a server.

Each row is a job of its own, over TCP. Counters are read before and after some rounds.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from typing import Any, Final

from benchmarks.place import Failed
from gradsum.setting_values import size

SIZES: Final = "16KiB,64KiB,256KiB,1MiB,4MiB,16MiB"
WITHIN: Final = 300  # seconds for a row


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """The arguments of ``python -m benchmarks costs``."""
    parser.add_argument("--slices", default=SIZES, help="sizes, each a row")
    parser.add_argument("--workers", default="2", help="numbers of workers, each with all rows")
    parser.add_argument("--tensors", type=int, default=1)
    parser.add_argument("--mb", type=float, default=32.0, help="of all tensors together")
    parser.add_argument("--rounds", type=int, default=6)


def run(args: argparse.Namespace) -> int:
    """Measure, and print a table."""
    print(f"{args.mb:g} MB in {args.tensors} tensors, one server; us per slice, s per GB")
    print("workers   slices   worker us    s/GB   server us    s/GB")
    for workers in args.workers.split(","):
        for slices in args.slices.split(","):
            row = _row(int(workers), slices, args)
            each = -(-row["nbytes"] // args.tensors // size(1).read(slices))
            count = args.rounds * args.tensors * each
            cells = [f"{workers:>7}{slices:>9}"]
            for who in ("worker", "server"):
                seconds = row[who]
                gigabytes = args.rounds * row["nbytes"] / 1e9
                cells.append(f"{1e6 * seconds / count:12.0f}{seconds / gigabytes:8.2f}")
            print("".join(cells), flush=True)
    return 0


def _row(workers: int, slices: str, args: argparse.Namespace) -> dict[str, Any]:
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--servers", "1"]
    words += ["--nproc-per-node", str(workers), "--log-level", "WARNING", "--"]
    words += [sys.executable, "-m", "benchmarks.cost_rank", str(args.mb), str(args.tensors)]
    env = os.environ | {"GRADSUM_SLICE_BYTES": slices, "GRADSUM_TRANSPORT": "tcp"}
    try:
        done = subprocess.run(
            [*words, str(args.rounds)],
            stdout=subprocess.PIPE,
            text=True,
            env=env,
            timeout=WITHIN,
            check=True,
        )
        found: dict[str, Any] = json.loads(done.stdout[done.stdout.index("{") :])
    except (OSError, subprocess.SubprocessError, ValueError) as error:
        raise Failed(f"{workers} workers, {slices}: {error}") from None
    return found
