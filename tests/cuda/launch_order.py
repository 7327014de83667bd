"""Compares the launches of NCCL between ranks and between steps."""

import itertools
from typing import NamedTuple


class Launch(NamedTuple):
    """A call of NCCL. ``nbytes`` is what a sender gives each receiver."""

    group: int
    ranks: int
    operation: str
    nbytes: int
    is_aligned: bool
    thread: str


def list_collectives(log):
    """Return what the ranks of a group must agree on, for each collective in a log of launches."""
    launches = [Launch(*each) for each in log]
    collectives = [each for each in launches if each.operation not in ("send", "receive")]
    return tuple((each.group, each.operation, each.nbytes) for each in collectives)


def count_orders(logs):
    """Return the number of different orders in the logs of one rank."""
    return len(set(map(list_collectives, logs)))


def find_conflicts(logs):
    """Return the pairs of ranks whose collectives differ in the groups that they share."""
    conflicts = []
    ranks = enumerate(map(list_collectives, logs))
    for (rank, own), (peer, other) in itertools.combinations(ranks, 2):
        shared = {each[0] for each in own} & {each[0] for each in other}
        if [it for it in own if it[0] in shared] != [it for it in other if it[0] in shared]:
            conflicts.append((rank, peer))
    return conflicts
