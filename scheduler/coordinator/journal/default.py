"""The journals of a coordinator without ``--journal``, in the user's state directory.

Each job has one file, which exists only as long as the job. Its name has two hashes:

- The *command* is what a restart must repeat: the address as typed, the key and the job's size.
- The *place* is the bound address, with the boot and the network namespace. The files are opened
  only while that address is bound, so no other living coordinator has the same place.

The same command in another place is either this coordinator before a reboot or in its previous
container, or a twin that shares the home directory. Only the members know which. So such files are
taken over when a member brings one of their tokens, and are left alone otherwise.

A service whose jobs bring their own sizes needs no option repeated. It takes over the files of any
command, at each address that it has bound, so that an operator can drop the options of another one.

These journals never stop a coordinator or a job. At the first error all of them are removed, since
they would be out of date from then on, and the coordinator continues without any.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from gradsum.errors import ConfigError
from gradsum.scheduler.coordinator.journal.file import (
    RETRY,
    DamagedJournal,
    JournalFile,
    JournalFiles,
    name_journal,
    peek,
)
from gradsum.scheduler.coordinator.journal.health import TRIAL_BYTES
from gradsum.system import private_directory

_LOG = logging.getLogger("gradsum.coordinator")

TOUCH_INTERVAL: Final = 3600.0  # seconds between two updates of the time of a job's file
MAX_AGE: Final = 7 * 86400.0  # seconds after which any coordinator removes an untouched file


def find_folder(environment: Mapping[str, str]) -> Path | None:
    """Return the directory of the default journals, or None if the user has no state directory."""
    unit = Path(environment.get("STATE_DIRECTORY", "").partition(":")[0])
    if unit.is_absolute():
        return unit / "journals"
    state = Path(environment.get("XDG_STATE_HOME", ""))
    if state.is_absolute():
        return state / "gradsum/journals"
    home = Path(environment.get("HOME", ""))
    if home.is_absolute() and os.path.isdir(home):
        return home / ".local/state/gradsum/journals"
    return None


class DefaultJournals(JournalFiles):
    """The default journals of one coordinator. No method raises if the disk fails.

    ``path`` is the journal of a single job, and the stem of those of a service. ``failure`` says
    why the coordinator keeps none anymore, and is "" until then.
    """

    def __init__(
        self,
        folder: Path,
        command: object,
        place: object,
        wall_time: float,
        inherited: Sequence[object] = (),
    ) -> None:
        """Prepare the directory, and remove the journals that nobody can resume.

        A service that takes over the jobs of any command passes all its places as ``inherited``.
        """
        self._inherits = bool(inherited)
        self._command = _hash(command)
        self._place = _hash(place)
        self.path = folder / f"{self._command}-{self._place}"
        self.failure = ""
        self._folder = folder
        self._open: set[_DefaultFile] = set()
        self._strays: dict[bytes, str] = {}  # the stems of other places' files, by token
        try:
            self._prepare_folder()
            self._remove_old(wall_time)
            for each in inherited:
                self._inherit(_hash(each))
            self._remove_obsolete()
        except OSError as error:
            self.abandon(error.strerror or str(error))
            return
        for path in self._list("[!.]*" if inherited else f"{self._command}-*"):
            if not path.name.startswith(self.path.name):
                self._strays |= {seat.token: path.stem for seat in peek(path).seats.values()}

    def _prepare_folder(self) -> None:
        private_directory.restore(self._folder)
        found = self._folder.stat()
        if found.st_uid != os.geteuid():
            raise PermissionError("the directory belongs to another user")
        if found.st_mode & 0o077:
            self._folder.chmod(0o700)

    def _inherit(self, place: str) -> None:
        for path in self._list(f"[!.]*-{place}*"):
            if not path.name.startswith(self.path.name):
                self._take_over(path)

    def _take_over(self, path: Path) -> bool:
        """Make another coordinator's journal one's own, and return whether that has worked."""
        # The lock fails if that coordinator is alive, and its job then stays with it.
        with contextlib.suppress(ConfigError, OSError), contextlib.closing(JournalFile(path)) as it:
            target = self.path.with_suffix(path.suffix)
            if self._inherits:
                target = name_journal(self.path, it.durable.job)
            if not (self._inherits and target.exists()):  # two addresses had a job of one name
                path.replace(target)
                return True
        return False

    def _remove_obsolete(self) -> None:
        for path in self._list(f"[!.]*-{self._place}*"):
            if not path.name.startswith(self.path.name):
                _LOG.warning(
                    "the job that ran at this address is not resumed: its coordinator had other "
                    "options, or another protocol"
                )
                path.unlink(missing_ok=True)

    def _remove_old(self, wall_time: float) -> None:
        for path in self._list("*"):
            with contextlib.suppress(OSError):  # another coordinator may remove it first
                if wall_time - path.stat().st_mtime > MAX_AGE:
                    path.unlink()

    def _list(self, pattern: str) -> list[Path]:
        try:
            return sorted(self._folder.glob(pattern))
        except OSError:
            return []

    def _list_own(self) -> list[Path]:
        return self._list(f"{self.path.name}*")

    def read_coordinator_id(self) -> str:
        """Return the ID under which the jobs of these journals have run, or "" without any."""
        services = (peek(path).service for path in self._list_own() if not self.failure)
        return next((service.coordinator for service in services if service), "")

    def open(self, path: Path) -> JournalFile | None:
        """Open a journal, or begin a new one if it is damaged. Return None after any error."""
        if self.failure:
            return None
        try:
            file = _DefaultFile(path, self)
        except DamagedJournal as error:
            _LOG.warning("%s; its job is not resumed", error.message)
            return self.create(path)
        except ConfigError as error:
            self.abandon(error.message)
            return None
        self._open.add(file)
        return file

    def create(self, path: Path) -> JournalFile | None:
        """Open an empty journal. Return None after any error."""
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            self.abandon(error.strerror or str(error))
        return self.open(path)

    def release(self, file: _DefaultFile) -> None:
        """Forget a journal that has been closed."""
        self._open.discard(file)

    def close(self) -> None:
        """Close all journals. Those of unfinished jobs stay on the disk."""
        for file in list(self._open):
            file.close()

    def try_writing(self) -> None:
        """Find out now, and not at the first job, whether a journal can be written."""
        if self.failure:
            return
        try:
            with tempfile.TemporaryFile(dir=self._folder) as trial:
                trial.write(os.urandom(TRIAL_BYTES))
        except OSError as error:
            self.abandon(error.strerror or str(error))

    def abandon(self, cause: str) -> None:
        """Say once that the coordinator continues without journals, and remove them."""
        if self.failure:
            return
        self.failure = cause
        warn_no_journal(f"{self._folder} cannot be used ({cause})")
        for file in self._open:
            file.remove()
        for path in self._list_own():
            with contextlib.suppress(OSError):
                path.unlink()

    def adopt(self, token: bytes) -> bool:
        """Take over the journals of another place if one has this token, and return whether so.

        The caller must have no job, and must build its state anew from the journals afterwards.
        """
        stem = self._strays.pop(token, "")
        if not stem or self.failure:
            return False
        moved = [path for path in self._list(f"{stem}*") if self._take_over(path)]
        return bool(moved)


class _DefaultFile(JournalFile):
    """A journal that is on the disk only while it has a job, and whose ``failure`` stays empty."""

    def __init__(self, path: Path, journals: DefaultJournals) -> None:
        super().__init__(path)
        self._journals = journals
        self._is_stored = True
        self._next_touch = -math.inf
        self._next_check = -math.inf
        if not self.durable.job:
            self.durable.seats.clear()  # a server that is still there registers again
            self.remove()

    def remove(self) -> None:
        """Remove the file, or empty it if its directory cannot be changed."""
        if not self._is_stored:
            return
        try:
            self.path.unlink(missing_ok=True)
        except OSError:
            try:
                os.ftruncate(self._file, 0)
            except OSError:
                return
        self._is_stored = False

    def delete(self) -> None:
        self.remove()
        self.close()

    def close(self) -> None:
        if self._journals.failure:
            self.remove()
        self._journals.release(self)
        super().close()

    def flush(self) -> None:
        if not self._waiting:
            return
        if self._journals.failure:
            self._waiting = []
        elif self._is_stored:
            super().flush()
            if not self.durable.job:
                self.remove()
        else:
            self._waiting = []
            self._store()

    def _store(self) -> None:
        if not self.durable.job:
            return
        self._is_stored = True
        try:
            private_directory.restore(self.path.parent)
            self._rewrite()
        except OSError as error:
            self._failed(error)

    def compact_if_due(self, now: float) -> None:
        if self._is_stored and now >= self._next_check:
            self._next_check = now + RETRY
            self._check(now)
        if self._is_stored and not self._journals.failure:
            super().compact_if_due(now)

    def _check(self, now: float) -> None:
        """Retry a removal that has failed, replace a file that is gone, or mark it as in use."""
        if self._journals.failure:
            self.remove()
        elif not os.path.exists(self.path):
            self._store()
        elif now >= self._next_touch:
            self._next_touch = now + TOUCH_INTERVAL
            with contextlib.suppress(OSError):
                os.utime(self._file)

    def _failed(self, error: OSError) -> None:
        self._journals.abandon(error.strerror or str(error))


def warn_no_journal(cause: str) -> None:
    """Log that the coordinator continues without its default journal."""
    _LOG.warning(
        "this coordinator continues without a journal, so a restart of it ends its jobs: %s. To "
        "keep one, start it with --journal FILE on a disk that can be written",
        cause,
    )


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode(errors="replace")).hexdigest()[:16]
