"""Runs collectives on host copies, for accelerators whose tensors Gloo and NCCL do not accept."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch

from gradsum.worker.data_parallel.backend.devices import BACKENDS
from gradsum.worker.data_parallel.backend.work import HostWork

_ACCEPTED: Final = frozenset((*BACKENDS, "meta"))


def needs_host_copies(value: Any) -> bool:
    """Return whether nested lists hold a tensor of such an accelerator."""
    if isinstance(value, list | tuple):
        return any(map(needs_host_copies, value))
    return isinstance(value, torch.Tensor) and value.device.type not in _ACCEPTED


def run_on_host(
    start: Callable[..., Any], name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    """Call the process group's method ``start`` on host copies, and return its Work.

    A collective blocks. A send or receive does not, since its peer may begin with the same call.
    """
    pairs: list[tuple[torch.Tensor, torch.Tensor]] = []

    def download(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [download(item) for item in value]
        if not isinstance(value, torch.Tensor):
            return value
        copy = value.detach().cpu()
        pairs.append((value, copy if copy.is_sparse else copy.contiguous()))
        return pairs[-1][1]

    first = download(args[:1])
    written = list(pairs)  # the first argument of each method holds its outputs
    rest, named = download(args[1:]), {key: download(value) for key, value in kwargs.items()}
    outputs = [] if name == "send" else written if args else pairs
    work = HostWork(start(*first, *rest, **named), outputs)
    if name not in ("send", "recv", "recv_anysource"):
        work.wait()
    return work
