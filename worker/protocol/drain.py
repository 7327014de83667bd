"""Decides whether a drain ends an elastic job (E6). No I/O.

The coordinator does not release ranks that the job needs. If those stopped on their own, a save
after the loop would wait for ranks that still train. So after each fence that has admitted nobody,
the ranks gather who had asked to leave before it, and either all stop there or none does.
"""

from __future__ import annotations

from collections.abc import Mapping


def find_last_leavers(asked: Mapping[int, bool], least: int, node_size: int = 1) -> list[int]:
    """Return the ranks whose departure ends the job at this fence, or none if it goes on.

    Args:
        asked: For each rank that has passed the fence, whether it had asked to leave.
        least: The job's minimum number of workers.
        node_size: The number of ranks that leave together.
    """
    nodes = {rank // node_size for rank, leaves in asked.items() if leaves}
    leaving = sorted(rank for rank in asked if rank // node_size in nodes)
    return leaving if len(asked) - len(leaving) < least else []
