"""``python -m benchmarks slices``: compares the automatic slice size with fixed ones.

At each link rate, jobs of 4 workers and 4 servers take turns; rate 0 is loopback TCP with 2 workers
and 1 server. If the smallest or largest fixed size is clearly the best, the comparison is repeated
around that size.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from benchmarks.short_rows import KIB, MB, in_lab
from benchmarks.turns.spec import Spec
from benchmarks.turns.timing import time_in_turns

TARGET: Final = 1.1  # time with the automatic size / time with the best fixed one
CLEAR: Final = 1.03  # a smaller difference between two sizes may be noise
ROUND: Final = 0.8  # seconds: slow links get less data, so that a round takes about this long
SIZES: Final = tuple(4 << power for power in range(13))  # KiB


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``python -m benchmarks slices``."""
    parser.description = __doc__
    add = parser.add_argument
    add("rates", nargs="*", type=float, default=[20, 200, 1000, 3000, 10_000], metavar="MBIT")
    add("--kib", nargs="+", type=int, help="compare with exactly these sizes")
    add("--mb", type=float, help="data per worker (default 32; less on slow links)")
    add("--keys", action="store_true", help="authenticate and encrypt")
    add("--turns", type=int, help="turns of each job (default 7; 3 on slow links)")


def run(args: argparse.Namespace) -> int:
    """Print a table for each rate. Returns 1 if the automatic size misses the target."""
    return int(max(_compare_sizes(mbit, args) for mbit in args.rates) > TARGET)


def _compare_sizes(mbit: float, args: argparse.Namespace) -> float:
    auto = in_lab(mbit) if mbit else Spec(100 * MB)
    nbytes = args.mb * MB if args.mb else min(auto.nbytes, ROUND * mbit * MB / 8 or auto.nbytes)
    auto = replace(auto, nbytes=int(nbytes) // 4 * 4, keys=args.keys)
    turns = args.turns or (3 if 0 < mbit < 1000 else 7)
    first = sum(not mbit or mbit >= limit for limit in (10, 100, 200, 500, 1000, 3000))
    sizes: Sequence[int] = args.kib or SIZES[first : first + 4]
    tried = set(sizes)
    while True:
        fixed = {kib: replace(auto, slice_bytes=kib * KIB) for kib in sizes}
        timings = time_in_turns([auto, *fixed.values()], turns)
        for spec, timing in timings.items():
            print(f"  {'fixed' if spec.slice_bytes else 'automatic':10}{timing}", flush=True)
        (seconds, best), *rest = sorted((timings[spec].seconds, kib) for kib, spec in fixed.items())
        sizes = [kib for kib in SIZES if best // 2 <= kib <= 2 * best]
        if args.kib or tried.issuperset(sizes) or rest[0][0] < CLEAR * seconds:
            break
        tried.update(sizes)
    ratio = timings[auto].seconds / seconds
    print(
        f"{f'{mbit:g} Mbit/s' if mbit else 'loopback'}, {auto.nbytes / MB:g} MB: automatic / best "
        f"fixed ({best} KiB) {ratio:.2f}  <= {TARGET}  {'ok' if ratio <= TARGET else 'MISSED'}",
        flush=True,
    )
    return ratio
