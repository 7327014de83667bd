"""Chooses the number of data connections to each server, for ``connections=auto``."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from gradsum.proto.limits import MAX_CONNECTIONS, WORKER_FLOWS
from gradsum.proto.transport.interfaces import read_nccl_variables
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.stripes import count_stripes
from gradsum.system import machine_limits, open_files

_TOLERANCE: Final = 1e-6  # for the rounding errors of weights
_NCCL_FACTORS: Final = ("NCCL_SOCKET_NTHREADS", "NCCL_NSOCKS_PERTHREAD")
_NCCL_MOST: Final = 64  # NCCL's own limit on their product


def count_nccl_sockets(env: Mapping[str, str]) -> int:
    """Return the sockets over which the user lets NCCL spread a transfer, or 1."""
    variables, sockets = read_nccl_variables(env), 1
    for name in _NCCL_FACTORS:
        value = variables.get(name, "").strip()
        if value.isdecimal():
            sockets *= max(int(value), 1)
    return min(sockets, _NCCL_MOST)


def list_parts(plan: Plan, local_size: int) -> list[float]:
    """Return the largest part of a sender's bytes that each of the plan's servers may get.

    In a wide plan, each of a machine's senders uses only some of the servers (E8a).
    """
    senders = 1
    if plan.is_wide:
        senders = max(local_size, count_stripes(plan.message.machines))
    total = sum(plan.servers[index].weight for index in plan.alive) or 1.0
    return [min(senders * server.weight / total, 1.0) for server in plan.servers]


def choose_connections(servers: int, nccl_sockets: int, part: float = 0.0) -> int:
    """Return the connections to a server. NCCL's ring has one peer, so all share its sockets.

    A server that gets a large ``part`` of the sender's bytes gets that part of its flows.
    """
    flows = min(WORKER_FLOWS, machine_limits.cores() / 2)
    usual = max(math.ceil(flows / servers), math.ceil(flows * part - _TOLERANCE))
    affordable = open_files.outgoing_connections() // servers - 1  # one is for control
    return max(usual, min(math.ceil(nccl_sockets / servers), affordable, MAX_CONNECTIONS))
