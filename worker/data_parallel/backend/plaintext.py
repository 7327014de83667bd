"""Tells the user of a job with keys what a process group sends over Gloo or NCCL."""

from __future__ import annotations

from typing import Any, Final

import torch

from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.exchange.unprotected import log, warn_unprotected

_MAX_METRICS: Final = 8
"""Dense tensors up to this size are taken for metrics, unless a backward pass sends them."""

_TRAFFIC: Final = (
    'the backend "gradsum" sends broadcasts, such as DDP\'s initial weights, and all other '
    "collectives but {} over Gloo or NCCL"
)
_CARRIED: Final = {
    "allreduce": "all-reduce",
    "gather": "all-reduce and large all-gathers",
    "all": "all-reduce, reduce-scatter and large all-gathers",
}


def announce_plaintext(client: Client) -> None:
    """Say once, on rank 0, which calls keys do not cover. With ``drop_in`` it is no warning."""
    session = client.session
    traffic = _TRAFFIC.format(_CARRIED[session.settings.collectives])
    if not session.settings.drop_in:
        warn_unprotected(session, session.ranks, traffic)
    elif session.settings.keys and session.rank == 0 and session.size > 1:
        if not client.turn("plaintext note"):
            log.info("%s, which keys neither encrypt nor authenticate", traffic)


def warn_of_kept_call(client: Client, reason: str) -> None:
    """Say why ``collectives`` does not apply to a call. With keys, the first reason warns."""
    if client.session.settings.keys:
        client.warn_once("%s; its data is not encrypted (see docs/sharded.md)", reason)
    else:
        log.info("%s", reason)


def announce_sparse_sums(client: Client, crosses_network: bool) -> None:
    """Say once that keys do not cover sparse all-reduces. On one machine, it is no warning."""
    session = client.session
    text = (
        "all_reduce of sparse tensors runs on Gloo, so gradients in it are not encrypted; keys "
        "cover the gradient of a dense embedding (see docs/security.md)"
    )
    if crosses_network:
        client.warn_once(text)
    elif session.settings.keys and session.rank == 0 and session.size > 1:
        if not client.turn("sparse plaintext note"):
            log.info("%s", text)


def warn_of_gradients(client: Client, name: str, arguments: Any) -> None:
    """Warn once if the call ``name``, which Gloo or NCCL runs, may carry gradients."""
    settings = client.session.settings
    is_announced = settings.compares_times if name == "all_reduce" else not settings.drop_in
    if is_announced or name == "broadcast":
        return
    tensors = _list_tensors(arguments)
    if is_in_backward():
        is_suspect = bool(tensors)
    else:
        is_suspect = ("reduce" in name or name in ("send", "recv")) and any(
            (t.is_floating_point() or t.is_complex()) and (t.is_sparse or t.numel() > _MAX_METRICS)
            for t in tensors
        )
    if is_suspect:
        client.warn_once(
            "%s of %s tensors runs on Gloo or NCCL, so gradients in it are not encrypted; keys "
            "cover all_reduce() of dense tensors with SUM or AVG (see docs/security.md)",
            name.strip("_"),
            "sparse" if tensors[0].is_sparse else tensors[0].dtype,
        )


def _list_tensors(value: Any) -> list[torch.Tensor]:
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in _list_tensors(item)]
    has_data = isinstance(value, torch.Tensor) and value.numel() and not value.is_meta
    return [value] if has_data else []
