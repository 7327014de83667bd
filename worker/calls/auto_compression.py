"""``compression="auto"``: measures the bandwidth once and selects a compression for all ranks.

- Nothing is compressed over shared memory, or over links faster than a CPU core can compress.
- Otherwise tensors are sent as int8, the strongest format that barely affects convergence.
- Elastic jobs are not compressed, since a rank that joins later would miss the measurement.
"""

from __future__ import annotations

import logging
import time
from typing import Final, NamedTuple

import torch

from gradsum.errors import StallTimeout
from gradsum.proto.shm.segment import machine
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.direct_route import require_relays
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.features.conflicts import LOSSY, VERIFY, Use, refuse
from gradsum.worker.tensors.compression import AUTO, Compression, Compressor, require_compressor

CHOICE: Final = "int8"
FAST: Final = 250e6
"""The bandwidth in bytes/s above which int8 costs more time than it saves.

It removes 75% of the bytes, and a core encodes and decodes 0.5 GB/s.
"""

SMALL, LARGE = 64 << 10, 1 << 20
"""Sizes of the two bandwidth probes, in bytes. Subtracting their times cancels the latency."""
ROUNDS: Final = 3  # per probe; the fastest is used, since the first may wait for a handshake
POLL: Final = 0.01  # seconds between two checks of the handshakes

_log = logging.getLogger("gradsum.worker")


class AutoCompression(NamedTuple):
    """The job's choice for ``compression="auto"``."""

    compressor: Compressor


def resolve_compression(
    client: Client, compression: Compressor | str | None, default: str = "none"
) -> Compressor:
    """Return the Compressor for a ``compression`` argument, using ``default`` for None.

    The first use of "auto" measures the bandwidth, so all ranks must make the call.
    """
    compressor = require_compressor(compression, default)
    if client.session.settings.verify and (compressor.coding or compressor.wire is not None):
        refuse(VERIFY, LOSSY, Use(f" (compression={compressor.name!r})"))
    if compressor.name == AUTO:
        compressor = _resolve_auto(client)
    if compressor.coding or compressor.wire is not None:
        require_relays(client)  # also for the tensors that are too small to be compressed
    return compressor


def _resolve_auto(client: Client) -> Compressor:
    if earlier := client.features.find(AutoCompression):
        return earlier.compressor
    chosen, why = _choose(client)
    client.features.keep(AutoCompression(chosen))
    client.session.notes["compression"] = f"{chosen.name}, because {why}"
    _log.info("compression auto: %s, because %s", chosen.name, why)
    return chosen


def _choose(client: Client) -> tuple[Compressor, str]:
    session = client.session
    if session.alone:
        return Compression.none, "there is one worker"
    if session.elastic:
        return Compression.none, "the job is elastic"
    small = _time_sum(client, SMALL)  # a wide plan has no connections before a first sum
    shared = all(how == "shm" for how in _wait_for_transports(client).values())
    locations = set(map(tuple, session.gather("places of workers", [machine(), shared]).values()))
    if len(locations) == 1 and shared:
        return Compression.none, "all gradients stay in the memory of one machine"
    seconds = max(session.gather("speed of links", _time_sum(client, LARGE) - small).values())
    if seconds * FAST <= LARGE - SMALL:
        return Compression.none, "links are faster than a core compresses"
    rate = (LARGE - SMALL) / seconds
    return require_compressor(CHOICE), f"the slowest link carries {rate / 1e6:.3g} MB/s"


def _wait_for_transports(client: Client) -> dict[int, str]:
    """Return the transport to each server in use, once all their handshakes have ended."""
    session = client.session
    limit = session.settings.stall_timeout
    deadline = time.monotonic() + limit
    while True:
        transports = session.transports()
        pending = [f"server {number}" for number, how in transports.items() if how == "pending"]
        if not pending:
            return transports
        session.check()
        if time.monotonic() > deadline:
            raise StallTimeout(
                f'compression="auto": no handshake with {", ".join(pending)} after {limit:g} s',
                peer=pending[0],
                hint="check the connections with gradsum doctor, or name a compression",
            )
        time.sleep(POLL)


def _time_sum(client: Client, nbytes: int) -> float:
    """Sum a tensor of ``nbytes`` several times and return the shortest time in seconds.

    It has integers other than zero, which condensing leaves as they are.
    """
    tensor = torch.empty(nbytes // 4, dtype=torch.int32, device="cpu")
    shape = tuple(tensor.shape)
    name = f'compression="auto", which all ranks need, {nbytes}'  # shown in stall warnings
    spec = TensorSpec(name, "int32", "int32", shape, Policy())
    (entry,) = client.enter([spec])
    seconds = []
    for _ in range(ROUNDS):
        tensor.fill_(1)
        start = time.perf_counter()
        entry.sum(
            client.session, tensor, tensor, average=False, priority=HIGHEST_PRIORITY
        ).handle.wait()
        seconds.append(time.perf_counter() - start)
    return min(seconds)
