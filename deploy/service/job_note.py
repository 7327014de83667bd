"""A launcher's note on its job, by which commands on the same machine find that job.

Only the workers learn the job's name, since a service may add a suffix to it. They leave it in
their node's directory, and the launcher prints it and adds it to the note.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from gradsum.deploy.service.host_reports import get_reports
from gradsum.deploy.terminal_text import printable
from gradsum.settings.table import Settings
from gradsum.system.summary_notes import Topic, read_notes

_FILE: Final = "job.json"


class JobNote(NamedTuple):
    """How to reach a job. ``service``, its coordinator's ID, and ``name`` are "" until it runs."""

    coordinator: str
    keys: str = ""
    service: str = ""
    name: str = ""


def read_note(folder: Path) -> JobNote | None:
    """Return the note in a launcher's directory, if it has a valid one."""
    try:
        fields = json.loads((folder / _FILE).read_text("utf-8"))
        return JobNote(*(str(fields[name]) for name in JobNote._fields))
    except OSError, ValueError, TypeError, KeyError:
        return None


class JobAnnouncer:
    """Keeps the note in a launcher's ``folder`` up to date, and prints the job's name."""

    def __init__(
        self, folder: Path, settings: Settings | None, print_line: Callable[[str], None]
    ) -> None:
        self._folder = folder
        self._keys = str(Path(settings.keys).absolute()) if settings and settings.keys else ""
        self._print_line = print_line
        self._note: JobNote | None = None
        self._named_by: Path | None = None  # the directory of the workers that have named the job
        self._printed = ""

    def record_start(self, coordinator: str) -> None:
        """Note the coordinator of the workers that are about to start."""
        self._write(JobNote(coordinator, self._keys))

    def poll(self, node: Path) -> None:
        """Look for the job's name in the directory of the running workers."""
        if self._note is None or node == self._named_by:
            return
        if not (lines := read_notes(node, Topic.JOB)):
            return
        self._named_by = node
        service, _, name = lines[-1].partition(" ")
        self._write(self._note._replace(service=service, name=name))
        if name != self._printed and get_reports().is_first:
            self._printed = name
            self._print_line(printable(f"the job's name is {name!r}"))

    def _write(self, note: JobNote) -> None:
        self._note = note
        with suppress(OSError):  # the directory is full, or has been removed
            partial = self._folder / f"{_FILE}.new"
            partial.write_text(json.dumps(note._asdict()), "utf-8")
            partial.replace(self._folder / _FILE)
