"""The file through which a worker tells its launcher that ``--divide-last`` would save bytes."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

_NAME: Final = "early-division"


def record_early_division(folder: str | None) -> None:
    """Record that DDP's division fills bits that were zero. ``folder`` is ``GRADSUM_NODE``."""
    if folder:
        with suppress(OSError):
            Path(folder, _NAME).touch()


def has_early_division(folder: Path) -> bool:
    """Return whether a worker has found that ``--divide-last`` would save bytes."""
    return os.path.exists(folder / _NAME)
