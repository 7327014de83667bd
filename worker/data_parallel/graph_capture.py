"""Gives the sums within the capture of a CUDA graph to NCCL, since a replay runs no Python."""

from __future__ import annotations

from gradsum.worker.calls.client import Client


def announce_captured_sums(client: Client, rank: int) -> None:
    """Warn once, on the first ``rank`` of a process group, that NCCL runs its captured sums."""
    if rank == 0:
        client.warn_once(
            "sums within the capture of a CUDA graph run on NCCL, so they are not encrypted and do "
            "not use the servers; keep the backward pass out of the graph to use the service"
        )
