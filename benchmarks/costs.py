"""``python -m benchmarks costs``: the CPU time of workers and servers per frame and byte.

Jobs with different slice sizes, with and without keys, take turns over loopback TCP. A line through
their times gives the costs that ``gradsum plan`` charges. ``--out deploy/plan/costs.json`` replaces
the built-in ones.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Sequence
from pathlib import Path
from statistics import linear_regression

from benchmarks.place import Failed
from benchmarks.turns.spec import Spec
from benchmarks.turns.timing import Timing, time_in_turns
from gradsum.settings.values import size


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``python -m benchmarks costs``."""
    parser.description = __doc__
    parser.add_argument("--slices", default="64KiB,1MiB", help="slice sizes to measure")
    parser.add_argument("--workers", default="4", help="worker counts to measure")
    parser.add_argument("--servers", type=int, default=4)
    parser.add_argument("--tensors", type=int, default=1)
    parser.add_argument("--mb", type=float, default=32.0, help="total size of the tensors")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--out", type=Path, metavar="FILE", help="write the costs as JSON")


def run(args: argparse.Namespace) -> int:
    """Print the measurements and the costs that fit them."""
    sizes = sorted({size(1).read(text) for text in args.slices.split(",")})
    print("CPU time for sending or receiving: us per frame, s per GB")
    print("keys  workers  slices KiB   worker us    s/GB   server us    s/GB")
    costs = {}
    for name, keys in (("plain", False), ("encrypted", True)):
        specs = [
            Spec(
                int(args.mb * 1e6) // 4 * 4,
                tensors=args.tensors,
                workers=int(workers),
                servers=args.servers,
                slice_bytes=each,
                keys=keys,
            )
            for workers in args.workers.split(",")
            for each in sizes
        ]
        timings = list(time_in_turns(specs, args.rounds, io_threads=True).values())
        print("\n".join(map(_describe_timing, timings)), flush=True)
        if len(set(map(_frames_per_gb, timings))) > 1:
            costs[name] = fit_costs(timings)
    for name, roles in costs.items():
        for role, threads in roles.items():
            cells = (
                f"{thread} {cost['us_per_frame']:6.1f} us + {cost['s_per_gb']:.3f} s/GB"
                for thread, cost in threads.items()
            )
            print(f"{name:10}{role:8}{'   '.join(cells)}")
    if args.out:
        if not costs:
            raise Failed("--out needs two slice sizes that give different numbers of frames")
        args.out.write_text(json.dumps(costs, indent=2) + "\n", encoding="utf-8")
    return 0


def fit_costs(timings: Sequence[Timing]) -> dict[str, dict[str, dict[str, float]]]:
    """Return the costs per frame and byte, by role and thread."""

    def fit(seconds: Sequence[float]) -> dict[str, float]:
        per_gb = [used / each.wire_gb for used, each in zip(seconds, timings, strict=True)]
        frame, byte = linear_regression(list(map(_frames_per_gb, timings)), per_gb)
        return {"us_per_frame": round(max(frame, 0) * 1e6, 1), "s_per_gb": round(max(byte, 0), 3)}

    rounds = [each.median for each in timings]
    return {
        "worker": {
            "protocol": fit([each.workers - each.workers_io for each in rounds]),
            "io": fit([each.workers_io for each in rounds]),
        },
        "server": {
            "protocol": fit([each.servers - each.servers_io for each in rounds]),
            "io": fit([each.servers_io for each in rounds]),
        },
    }


def _frames_per_gb(timing: Timing) -> float:
    tensor = timing.nbytes / timing.spec.tensors
    return math.ceil(tensor / timing.slice_bytes) / tensor * 1e9


def _describe_timing(timing: Timing) -> str:
    spec = timing.spec
    line = f"{'yes' if spec.keys else 'no':4}{spec.workers:9}{spec.slice_bytes >> 10:12}"
    for seconds in (timing.median.workers, timing.median.servers):
        per_gb = seconds / timing.wire_gb
        line += f"{1e6 * per_gb / _frames_per_gb(timing):12.0f}{per_gb:8.2f}"
    return line
