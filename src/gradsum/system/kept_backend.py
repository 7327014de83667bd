"""The file in which a worker tells its launcher why the default process group was not replaced."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

_NAME: Final = "kept-backend"


def record_kept_backend(folder: str | None, reason: str) -> None:
    """Store the first reason. Without a folder that can be written, do nothing."""
    if folder:
        with suppress(OSError), Path(folder, _NAME).open("x", encoding="utf-8") as file:
            file.write(reason)


def read_kept_backend(folder: Path) -> str:
    """Return the stored reason, or an empty string."""
    try:
        return (folder / _NAME).read_text("utf-8", "replace")
    except OSError:
        return ""
