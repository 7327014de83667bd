"""Keeps torchrun from stopping a worker that may be saving, when another gives up on a lost rank.

Under torchrun itself, that other worker would still be waiting.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil

from _gradsum_autoload import NODE_VARIABLE
from gradsum.settings.node_files import BUSY, STRANDED

LIMIT: Final = 300.0  # seconds; the other machines wait twice as long for the next rendezvous
POLL: Final = 0.1


def wait_for_busy_workers(
    count_waiting: Callable[[], int], note: Callable[[str], None]
) -> Callable[[], int]:
    """Wrap a handler's ``num_nodes_waiting``. torchrun sees no worker's exit while that blocks."""
    deadlines: dict[Path, float] = {}  # by the directory of each start

    def wait_and_count() -> int:
        folder = Path(os.environ[NODE_VARIABLE])
        while os.path.exists(folder / STRANDED) and _is_any_busy(folder):
            if folder not in deadlines:
                deadlines[folder] = time.monotonic() + LIMIT
                note(f"the job has failed; workers that may be saving get up to {LIMIT:g} s")
            if time.monotonic() > deadlines[folder]:
                break
            time.sleep(POLL)
        return count_waiting()

    return wait_and_count


def _is_any_busy(folder: Path) -> bool:
    return any(_is_running(int(each.name.removeprefix(BUSY))) for each in folder.glob(f"{BUSY}*"))


def _is_running(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False
