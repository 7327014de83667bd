"""Directories below the temporary one, which may fill up or be removed at any time."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

_ROOM: Final = 1 << 20  # bytes; far more than a launcher and its workers write


def restore(folder: Path) -> None:
    """Create a private directory and its parents, if they are missing. Raise OSError."""
    if not folder.parent.is_dir():
        restore(folder.parent)
    folder.mkdir(mode=0o700, exist_ok=True)


def has_room(folder: Path) -> bool:
    """Return whether ``folder`` exists, and small files can be written there."""
    try:
        inodes = os.statvfs(folder)
        has_inodes = inodes.f_favail > 0 or inodes.f_files == 0  # 0: it does not count them
        return has_inodes and shutil.disk_usage(folder).free >= _ROOM
    except OSError:
        return False
