"""Steps of a sparse embedding, beside DDP over Gloo with sparse gradients.

    python -m benchmarks.sparse_gradients local
    python -m benchmarks.sparse_gradients links --mbit 1000 [--zipf 1.1] [--rows N] [--ids N]

All jobs of a run are timed in turns, and every step's result is checked. ``links`` needs root.
"""

from __future__ import annotations

import argparse
from dataclasses import replace

import numpy as np

from benchmarks.turns.spec import Spec
from benchmarks.turns.table import ROW_BYTES, draw_ids
from benchmarks.turns.timing import time_in_turns


def list_local_jobs(table: Spec) -> dict[str, Spec]:
    """Return jobs with 2 ranks on this machine, and one with a tenth of the rows."""
    shared = table.with_settings(TRANSPORT="shm")
    return {
        "DDP over Gloo": replace(table, system="gloo"),
        "DistributedOptimizer": shared,
        "DistributedOptimizer, TCP": table,
        "attach": replace(shared, front_end="attach"),
        "a tenth of the rows": replace(shared, nbytes=table.nbytes // ROW_BYTES // 10 * ROW_BYTES),
    }


def list_link_jobs(table: Spec) -> dict[str, Spec]:
    """Return jobs in which every rank and every server has a link of its own."""
    return {
        "DDP over Gloo": replace(table, system="gloo"),
        "DistributedOptimizer": table,
        "DistributedOptimizer, keys": replace(table, keys=True),
        "hosted": replace(table, hosted=True),
        "hosted, prefetch": replace(table, hosted=True, prefetch=True),
        "hosted, prefetch, keys": replace(table, hosted=True, prefetch=True, keys=True),
    }


def describe_rows(table: Spec) -> str:
    """Return the rows that a rank receives in a step, with each system and at the least."""
    batches = [draw_ids(table, rank, 1) for rank in range(table.workers)]
    return (
        f"rows that rank 0 receives: {sum(len(np.unique(each)) for each in batches[1:])} from "
        f"Gloo, {len(np.unique(batches))} from gradsum, {len(np.unique(batches[1:]))} at the least"
    )


def main() -> None:
    """Time the jobs and print one line for each."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("place", choices=("local", "links"))
    parser.add_argument("--rows", type=int, default=1 << 22, help="of 64 floats each")
    parser.add_argument("--ids", type=int, default=4096, help="of each rank and step")
    parser.add_argument("--zipf", type=float, default=1.1, help="the exponent, for links; not 1")
    parser.add_argument("--mbit", type=float, default=1000.0, help="the rate of each link")
    parser.add_argument("--servers", type=int, default=4, help="for links")
    parser.add_argument("--turns", type=int, default=20)
    args = parser.parse_args()
    table = Spec(args.rows * ROW_BYTES, workload="table", ids=args.ids)
    if args.place == "local":
        jobs = list_local_jobs(table)
    else:
        table = replace(table, workers=4, servers=args.servers, mbit=args.mbit, zipf=args.zipf)
        jobs = list_link_jobs(table)
    print(describe_rows(table))
    timings = time_in_turns(jobs.values(), args.turns)
    gloo = timings[jobs["DDP over Gloo"]].seconds
    for name, spec in jobs.items():
        timing = timings[spec]
        print(
            f"{name:28}{timing.seconds * 1e3:7.2f} ms, speedup {gloo / timing.seconds:.2f}; "
            f"peak {timing.peak_memory / spec.nbytes:.2f} tables; CPU of workers "
            f"{timing.median.workers * 1e3:.1f} ms, of servers {timing.median.servers * 1e3:.1f} ms"
        )


if __name__ == "__main__":
    main()
