"""The rates that the planner shares with the scale model; see benchmarks/README.md."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

GOODPUT: Final = 1448 / 1514
"""Fraction of a link's rate that carries payload: that of TCP in Ethernet frames of 1,500 bytes."""

CORE_SECONDS: Final[Mapping[str, float]] = MappingProxyType(
    {
        "changed gather": 0.69,  # shards-host
        "repeated gather": 0.31,  # shards-host
        "scatter": 0.73,  # shards-host
        "hop": 1.05,  # hop-cpu: a worker sends its tensor to the other machine, and adds that one's
        "send": 1.22,  # amp-cpu: a worker pushes over the network, and receives the sum
        "serve": 1.12,  # amp-cpu: the servers of one machine
        "send locally": 0.45,  # shm: a worker
        "serve locally": 0.19,  # shm: the server, for each worker
    }
)
"""The measured seconds of one core for each GB of a call's whole tensor, on all machines."""

THREADED_SHARE: Final = 0.75
"""The assumed share of that work which payload threads divide."""

LAUNCH_SHARE: Final = 0.2
"""The assumed share of the computation's time for which Python launches kernels."""
