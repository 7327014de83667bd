"""Compares the logs of NCCL's launches. A launch is a group, an operation and a size."""

import itertools


def count_orders(runs):
    """Return the number of different orders in a rank's runs."""
    return len({tuple(map(tuple, run)) for run in runs})


def find_conflicts(logs):
    """Return the pairs of ranks whose launches differ in the groups that they share."""
    conflicts = []
    for (rank, log), (peer, other) in itertools.combinations(enumerate(logs), 2):
        shared = {launch[0] for launch in log} & {launch[0] for launch in other}
        if [each for each in log if each[0] in shared] != [e for e in other if e[0] in shared]:
            conflicts.append((rank, peer))
    return conflicts
