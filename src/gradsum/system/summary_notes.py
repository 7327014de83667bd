"""The files in which workers leave notes for the summary of their launcher.

``folder`` is ``GRADSUM_NODE``. Without one that can be written, a note is dropped.
"""

from __future__ import annotations

import json
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple

_VERDICT: Final = "verdict-"
_VERIFIED: Final = "verified-"


class Topic(Enum):
    """A file to which all workers of a machine add lines."""

    KEPT_BACKEND = "kept-backend"  # why a process group has kept its backend
    KEPT_CALLS = "kept-calls"  # why the setting ``collectives`` does not apply to some calls
    BLOCKED_SUMS = "blocked-sums"  # why sums do not overlap with the backward pass
    BLOCKED_GATHERS = "blocked-gathers"  # why asynchronous all-gathers block
    JOB = "job"  # the ID of the coordinator, and the name that it has given the job


def add_notes(folder: str | None, topic: Topic, *notes: str) -> None:
    """Add notes on a topic."""
    if folder:
        lines = "".join(f"{' '.join(note.splitlines())}\n" for note in notes)
        with suppress(OSError), Path(folder, topic.value).open("ab", buffering=0) as file:
            file.write(lines.encode("utf-8", "replace"))


def read_notes(folder: Path, topic: Topic) -> list[str]:
    """Return the different notes on a topic, in the order of their first occurrence."""
    try:
        text = (folder / topic.value).read_text("utf-8", "replace")
    except OSError:
        return []
    return list(dict.fromkeys(text.splitlines()))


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
    """Replace a rank's verdict."""
    _replace_file(folder, f"{_VERDICT}{rank}", json.dumps(verdict))


def read_verdict(folder: Path) -> Verdict | None:
    """Return the most telling verdict of the workers that have used ``folder``, if any."""
    found = []
    for path in sorted(folder.glob(f"{_VERDICT}*")):
        with suppress(OSError, ValueError, TypeError):
            found.append(Verdict(*json.loads(path.read_text("utf-8"))))
    return max(found, key=lambda each: (each.has_switched, bool(each.backend)), default=None)


def write_verification(folder: str | None, rank: int, text: str) -> None:
    """Replace what ``--verify`` has found on a rank."""
    _replace_file(folder, f"{_VERIFIED}{rank}", text)


def read_verification(folder: Path) -> str:
    """Return the newest finding of ``--verify`` among the workers of ``folder``, or ""."""
    found = []
    for path in folder.glob(f"{_VERIFIED}*"):
        with suppress(OSError, ValueError):
            found.append((path.stat().st_mtime_ns, path.read_text("utf-8")))
    return max(found, default=(0, ""))[1]


def _replace_file(folder: str | None, name: str, text: str) -> None:
    if folder:
        with suppress(OSError):
            Path(folder, name).write_text(text, "utf-8")
