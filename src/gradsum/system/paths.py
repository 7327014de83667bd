"""Paths from flags and settings.

``~`` is the home directory, and relative paths keep their meaning even if the program changes its
working directory.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final


def _current() -> Path | None:
    with suppress(OSError):  # it may have been removed
        return Path.cwd()
    return None


START: Final = _current()
"""The directory in which gradsum was imported, most likely the one where the program started."""


def typed(text: str | os.PathLike[str]) -> Path:
    """Expand ``~``, which shells leave unchanged in ``--keys=~/keys``."""
    return Path(os.path.expanduser(text))


def absolute(text: str | os.PathLike[str], typed_in: Path | None = START) -> Path:
    """Return an absolute path, resolved against the current working directory.

    If the file exists only under ``typed_in``, by default the startup directory, use that instead.
    """
    path, current = typed(text), _current()
    places = [folder / path for folder in (current, typed_in) if folder is not None]
    return next((place for place in places if os.path.lexists(place)), (places or [path])[0])


def is_memfd(path: Path) -> bool:
    """Return whether ``path`` leads to a process's file in memory."""
    try:
        return os.readlink(path).startswith("/memfd:")
    except OSError:
        return False
