"""The files in which workers tell their launcher why a group or a call has kept its backend."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

_NAME: Final = "kept-backend"
_CALLS: Final = "kept-calls"
_TRANSFERS: Final = "kept-transfers"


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


def record_kept_calls(folder: str | None, reason: str) -> None:
    """Add a reason why the setting ``collectives`` does not apply to some calls."""
    if folder:
        with suppress(OSError), Path(folder, _CALLS).open("a", encoding="utf-8") as file:
            file.write(f"{reason}\n")


def read_kept_calls(folder: Path) -> list[str]:
    """Return the different reasons, in the order of their first occurrence."""
    return _read_lines(folder / _CALLS)


def record_large_transfers(folder: str | None, kinds: list[str]) -> bool:
    """Add kinds of calls that move many bytes. Return whether they are this machine's first."""
    if folder:
        with suppress(OSError), Path(folder, _TRANSFERS).open("ab", buffering=0) as file:
            written = file.write("".join(f"{kind}\n" for kind in kinds).encode())
            return file.tell() == written
    return True


def read_large_transfers(folder: Path) -> list[str]:
    """Return those kinds."""
    return _read_lines(folder / _TRANSFERS)


def _read_lines(path: Path) -> list[str]:
    try:
        return list(dict.fromkeys(path.read_text("utf-8", "replace").splitlines()))
    except OSError:
        return []
