"""Keeps torchrun from stopping a worker that may be saving, when another gives up on a lost rank.

Under torchrun itself, that other worker would still be waiting.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import psutil

from _gradsum_autoload import NODE_VARIABLE
from gradsum.settings.node_files import IDLE, STRANDED

LIMIT: Final = 300.0  # seconds; the other machines wait twice as long for the next rendezvous
POLL: Final = 0.1


def close_when_idle(
    note: Callable[[str], None], close: Callable[..., None], context: Any, *args: Any, **kwargs: Any
) -> None:
    """Wrap the method that stops the workers. It has no arguments if one of them has failed."""
    folder = Path(os.environ[NODE_VARIABLE])

    def is_any_busy() -> bool:
        running = (rank for rank, pid in context.pids().items() if _is_running(pid))
        return any(not os.path.exists(folder / f"{IDLE}{rank}") for rank in running)

    if not args and not kwargs and os.path.exists(folder / STRANDED) and is_any_busy():
        note(f"the job has failed; waiting up to {LIMIT:g} s for workers that may be saving")
        deadline = time.monotonic() + LIMIT
        while is_any_busy() and time.monotonic() < deadline:
            time.sleep(POLL)
    close(context, *args, **kwargs)


def _is_running(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False
