"""Prints the number of pytest workers for this machine. Argument: the workers for each core."""

import sys

from gradsum.system import machine_limits

MOST = 12  # a worker runs whole files, so beyond this the longest file sets the time
MEMORY = 3 << 30  # bytes for a worker and its jobs, each rank of which imports torch
ALWAYS_FIT = 3


def count_workers(per_core, cores, memory):
    fitting = max(memory // MEMORY, ALWAYS_FIT)
    return max(min(int(per_core * cores), fitting, MOST), 1)


if __name__ == "__main__":
    print(count_workers(float(sys.argv[1]), machine_limits.cores(), machine_limits.memory().total))
