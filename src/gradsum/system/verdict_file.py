"""The file in which a worker leaves the result of a comparison for its launcher."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_PREFIX: Final = "verdict-"
_VERIFIED: Final = "verified-"


class Verdict(NamedTuple):
    """What a comparison has found.

    Attributes:
        text: The report that rank 0 prints.
        backend: "Gloo" or "NCCL" if that has run some of the compared calls, else "".
        has_switched: Whether it has also run all of them after the comparison.
        flag: The option with which the user has asked for it.
    """

    text: str
    backend: str = ""
    has_switched: bool = False
    flag: str = "--compare"


def write_verdict(folder: str | None, rank: int, verdict: Verdict) -> None:
    """Replace a rank's verdict. Without a folder that can be written, do nothing."""
    if folder:
        with suppress(OSError):
            Path(folder, f"{_PREFIX}{rank}").write_text(json.dumps(verdict), "utf-8")


def read_verdict(folder: Path) -> Verdict | None:
    """Return the most telling verdict of the workers that have used ``folder``, if any."""
    found = []
    for path in sorted(folder.glob(f"{_PREFIX}*")):
        with suppress(OSError, ValueError, TypeError):
            found.append(Verdict(*json.loads(path.read_text("utf-8"))))
    return max(found, key=lambda each: (each.has_switched, bool(each.backend)), default=None)


def write_verification(folder: str | None, rank: int, text: str) -> None:
    """Replace what ``--verify`` has found on a rank. Without a folder, do nothing."""
    if folder:
        with suppress(OSError):
            Path(folder, f"{_VERIFIED}{rank}").write_text(text, "utf-8")


def read_verification(folder: Path) -> str:
    """Return the newest finding of ``--verify`` among the workers of ``folder``, or ""."""
    found = []
    for path in folder.glob(f"{_VERIFIED}*"):
        with suppress(OSError, ValueError):
            found.append((path.stat().st_mtime_ns, path.read_text("utf-8")))
    return max(found, default=(0, ""))[1]
