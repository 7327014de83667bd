"""``compression="auto"``: measures the links once, and chooses for all ranks.

- In shared memory, and on links faster than a core compresses, nothing is compressed.
- Else tensors are sent as int8, the strongest form that hardly changes how a model learns. Stronger
  ones are for the user to choose.
- An elastic job compresses nothing: a rank that comes later could not take part in the measurement.
"""

from __future__ import annotations

import logging
import time
from typing import Final

import torch

from gradsum.proto.shm.segment import machine
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.tensors.compression import AUTO, Compression, Compressor, require_compressor

CHOICE: Final = "int8"
FAST: Final = 250e6
"""Bytes/s from which int8 would cost more time than it saves: it takes away three quarters of the
bytes, and a core codes and decodes 0.5 GB/s."""

SMALL, LARGE = 64 << 10, 1 << 20
"""Bytes of the tensors that are summed to measure the links. Their difference leaves out delays."""
ROUNDS: Final = 3  # the fastest counts

_log = logging.getLogger("gradsum.worker")


def resolve_compression(
    client: Client, compression: Compressor | str | None, default: str = "none"
) -> Compressor:
    """The compressor of an argument, for ``auto`` the one that fits this job. default: for None.
    All ranks call it."""
    compressor = require_compressor(compression, default)
    if compressor.name != AUTO:
        return compressor
    chosen: Compressor | None = client.chosen
    if chosen is None:
        chosen, why = _choose(client)
        client.chosen = chosen
        client.session.notes["compression"] = f"{chosen.name}, because {why}"
        _log.info("compression auto: %s, because %s", chosen.name, why)
    return chosen


def _choose(client: Client) -> tuple[Compressor, str]:
    session = client.session
    if session.alone:
        return Compression.none, "there is one worker"
    if session.elastic:
        return Compression.none, "the job is elastic"
    small = _seconds(client, SMALL)  # before that, no server has said whether it shares memory
    shared = all(how == "shm" for how in session.transports().values())
    places = set(map(tuple, session.gather("places of workers", [machine(), shared]).values()))
    if len(places) == 1 and shared:
        return Compression.none, "all gradients stay in the memory of one machine"
    seconds = max(session.gather("speed of links", _seconds(client, LARGE) - small).values())
    if seconds * FAST <= LARGE - SMALL:
        return Compression.none, "links are faster than a core compresses"
    rate = (LARGE - SMALL) / seconds
    return require_compressor(CHOICE), f"the slowest link carries {rate / 1e6:.3g} MB/s"


def _seconds(client: Client, nbytes: int) -> float:
    """The shortest time of a sum of so many bytes."""
    tensor = torch.empty(nbytes // 4, dtype=torch.float32, device="cpu")
    shape = tuple(tensor.shape)
    name = f'compression="auto", which all ranks need, {nbytes}'  # warnings of a rank that waits
    spec = TensorSpec(name, "float32", "float32", shape, Policy())
    (entry,) = client.enter([spec])
    found = []
    for _ in range(ROUNDS):
        tensor.fill_(1)  # zeros would not travel
        start = time.perf_counter()
        entry.sum(
            client.session, tensor, tensor, average=True, priority=HIGHEST_PRIORITY
        ).handle.wait()
        found.append(time.perf_counter() - start)
    return min(found)
