"""Tells the user, once in each process, that a slower path runs in place of NCCL."""

from __future__ import annotations

import logging
from functools import cache

log = logging.getLogger(__name__)


@cache
def warn_without_nccl(reason: str, remedy: str, substitute: str = "Gloo") -> None:
    """Log why collectives use ``substitute``, and how to get NCCL."""
    text = "%s, so collectives use %s in place of NCCL, which is slow; %s"
    log.warning(text, reason, substitute, remedy)


def warn_missing_nccl() -> None:
    """Log that there are GPUs, but that torch was built without NCCL."""
    warn_without_nccl("this build of torch has no NCCL for its GPUs", "install one that has")


def warn_host_copies() -> None:
    """Log that the collectives of a split model copy CUDA tensors to the host."""
    warn_without_nccl(
        "some ranks of a split model have no GPU of their own, or no NCCL",
        "start one worker for each GPU, with a build of torch that has NCCL",
        "host memory",
    )
