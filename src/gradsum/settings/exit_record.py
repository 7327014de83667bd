"""The record from which a launcher learns why one of its workers has ended.

A worker replaces its record whenever it knows more, so it is valid however the process ends. It
goes to the launcher's memfd of notes, or to the node's directory if that is out of reach.
"""

from __future__ import annotations

import enum
import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from gradsum.settings.node_files import NOTES_VARIABLE
from gradsum.system.paths import is_memfd
from gradsum.system.private_directory import restore

VARIABLE: Final = "_GRADSUM_EXIT_RECORD"
"""The path of the record of one start of one worker, which is also its key in the memfd."""

LOCAL_RANK: Final = "{LOCAL_RANK}"
"""Stands for that variable in the path, since torchrun gives all of its workers the same one."""


class Reason(enum.StrEnum):
    """What has ended a worker, other than its script."""

    LEAVING = "leaving"  # on request
    PEER_LOST = "peer-lost"
    UNREACHABLE = "unreachable"
    STOPPED = "stopped"  # by gradsum stop
    MISSED_START = "missed-start"
    NODE = "node"  # a collective of torch has failed, as when another worker has exited
    PRELOAD = "preload"


JOB_LOSSES: Final = frozenset({Reason.PEER_LOST, Reason.UNREACHABLE})

NODE_ERROR: Final = re.compile(r"Connection (closed|reset) by peer|ncclRemoteError|Broken pipe")
"""The exceptions of ``Reason.NODE``, for which Gloo has no class."""


class ExitRecord(NamedTuple):
    """Why a worker has ended, or would have if it ended now.

    Attributes:
        reasons: Values of ``Reason``.
        kind: The name of its exception's class.
        error: That exception, as at the end of a traceback.
        withheld: The traceback, if the worker has not printed it.
        is_caught: Whether the script has handled an error of gradsum, and so chosen its end.
    """

    reasons: tuple[str, ...] = ()
    kind: str = ""
    error: str = ""
    withheld: str = ""
    is_caught: bool = False


class RecordWriter:
    """Writes the record that a worker's environment names."""

    def __init__(self, env: Mapping[str, str]) -> None:
        self._path = Path(_find_path(env))
        self._notes = Path(env.get(NOTES_VARIABLE, ""))
        self._descriptor = -1  # stays open, since a failing script may have run out of them

    def write(self, record: ExitRecord) -> bool:
        """Replace the record, and return whether that has worked."""
        # The first separator ends an entry that a full disk has cut short.
        entry = b"\0%b=%b\0" % (bytes(self._path), json.dumps(record._asdict()).encode())
        with suppress(OSError):
            if is_memfd(self._notes):
                return os.write(self._open_notes(), entry) == len(entry)
        try:
            restore(self._path.parent)
            with self._path.open("ab") as file:
                file.write(entry)
        except OSError:
            with suppress(OSError):  # stderr is better than an outdated record
                self._path.unlink()
            return False
        return True

    def _open_notes(self) -> int:
        with suppress(OSError):  # the script may have closed it
            if os.path.samestat(os.fstat(self._descriptor), self._notes.stat()):
                return self._descriptor
        self._descriptor = os.open(self._notes, os.O_WRONLY | os.O_APPEND)
        return self._descriptor


def read_record(env: Mapping[str, str]) -> ExitRecord | None:
    """Return the latest record of the worker with this environment, or None if it has none.

    Of several scripts behind a wrapper the last one counts, but it cannot undo an earlier leave.
    """
    if VARIABLE not in env:
        return None
    path = _find_path(env)
    key = os.fsencode(path) + b"="
    records = []
    for entry in _read_entries(env.get(NOTES_VARIABLE, "")) + _read_entries(path):
        if entry.startswith(key):
            with suppress(ValueError, KeyError):  # it is incomplete
                fields = json.loads(entry.removeprefix(key))
                records.append(ExitRecord(*(fields[name] for name in ExitRecord._fields)))
    if not records:
        return None
    reasons = set(records[-1].reasons)
    if any(Reason.LEAVING in record.reasons for record in records):
        reasons.add(Reason.LEAVING)
    return records[-1]._replace(reasons=tuple(sorted(reasons)))


def _find_path(env: Mapping[str, str]) -> str:
    return env[VARIABLE].replace(LOCAL_RANK, env.get("LOCAL_RANK", ""))


def _read_entries(path: str) -> list[bytes]:
    try:
        return Path(path).read_bytes().split(b"\0")
    except OSError:
        return []
