"""Lets gradsum's own thread launch NCCL calls while the process uses only one communicator.

NCCL can deadlock if two ranks launch the calls of two communicators in different orders. A thread
that launches calls as their data arrives has no order against the program's threads. Therefore it
needs a claim, which ends when any other communicator is created or used. That use first waits for
the thread's remaining calls, so every rank launches them before it, as if no thread were involved.

The wait cannot deadlock, since those calls depend only on what all ranks do before their
``step()`` returns, and not on what their programs do next.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final

import torch.distributed as dist

from gradsum.errors import UsageError
from gradsum.worker.compat import patches

PROCESS_GROUP: Final = "a process group"
OTHER_COMMUNICATOR: Final = "another optimizer or model that uses NCCL"
_UNKNOWN_TORCH: Final = "a release of torch whose process groups gradsum cannot observe"


class Claim:
    """The claim of a communicator to be the only one that this process uses.

    Attributes:
        rival: What has ended the claim, in the words of a message, or None while it holds.
    """

    def __init__(self, communicator: object, wait_for_calls: Callable[[], None]) -> None:
        self.communicator = communicator
        self.rival: str | None = None
        self._wait_for_calls = weakref.WeakMethod(wait_for_calls)

    def end(self, rival: str) -> None:
        """Wait until the thread has launched its remaining calls, and allow it no further ones."""
        wait_for_calls = self._wait_for_calls()
        if wait_for_calls is not None:
            wait_for_calls()
        self.rival = rival


_claim: Claim | None = None


def claim_process(communicator: object, wait_for_calls: Callable[[], None]) -> Claim:
    """Claim this process for a communicator. Communicators that stay idle do not matter.

    Args:
        communicator: The object that will pass itself to ``make_way``.
        wait_for_calls: A bound method that blocks until the thread has launched all of its calls.
            Its object is not kept alive.
    """
    global _claim
    make_way(None)
    _claim = Claim(communicator, wait_for_calls)
    if dist.is_initialized():
        _claim.end(PROCESS_GROUP)
        return _claim
    try:
        patches.CREATE_GROUP.install(_create_group)
    except UsageError:
        _claim.end(_UNKNOWN_TORCH)
    return _claim


def make_way(communicator: object, rival: str = OTHER_COMMUNICATOR) -> None:
    """End the claim of any other communicator, before this one is created or used."""
    claim = _claim
    if claim is not None and claim.rival is None and claim.communicator is not communicator:
        claim.end(rival)


def _create_group(create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    make_way(None, PROCESS_GROUP)
    return create(*args, **kwargs)
