"""Says why a model's gradients take a slower path: on rank 0, and once for each reason."""

from __future__ import annotations

import logging
from typing import Final

import torch

from gradsum.worker.calls.client import Client

log = logging.getLogger(__name__)

WRAPPED_ALL_REDUCE: Final = (
    "the script wraps torch.distributed.all_reduce, and may read each sum at once"
)


def explain_relay(client: Client, reason: str) -> None:
    """Say why the GPUs of a machine each send all their gradients through the host."""
    if _is_news(client, reason):
        path = "take the relay" if client.session.relayed else "go to the servers"
        log.info("gradients %s without a sum on the GPUs, because %s", path, reason)


def explain_relay_on(client: Client, device: torch.device, reason: str) -> None:
    """Call ``explain_relay`` if ``device`` is one of several GPUs on this machine."""
    if device.type == "cuda" and client.session.local_size > 1:
        explain_relay(client, reason)


def explain_blocking(client: Client, reason: str) -> None:
    """Say why sums do not overlap with the backward pass."""
    if _is_news(client, reason):
        log.info("sums block the backward pass instead of overlapping with it, because %s", reason)


def _is_news(client: Client, reason: str) -> bool:
    return client.session.rank == 0 and not client.turn(f"note that {reason}")
