"""Chooses the number of data connections to each server, for ``connections=auto``."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from gradsum.proto.limits import MAX_CONNECTIONS
from gradsum.proto.transport.interfaces import read_nccl_variables
from gradsum.system import machine_limits, open_files

FLOWS: Final = 4  # data connections to all servers together: clouds limit each to 5 Gbit/s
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


def choose_connections(servers: int, nccl_sockets: int) -> int:
    """Return the connections to each server. NCCL's ring has one peer, so all share its sockets."""
    usual = math.ceil(min(FLOWS, machine_limits.cores() / 2) / servers)
    affordable = open_files.outgoing_connections() // servers - 1  # one is for control
    return max(usual, min(math.ceil(nccl_sockets / servers), affordable, MAX_CONNECTIONS))
