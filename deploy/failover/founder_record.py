"""A record by which a machine of a run's first start is recognized if its command is run again.

It is on the working directory, or else on the temporary one, until the run has chosen a checkpoint.
It is an extended attribute, so that a script which lists that directory does not notice it. On a
file system without such attributes, it is an empty directory, which at least git does not show.
"""

from __future__ import annotations

import fnmatch
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradsum.settings.runs import make_id
from gradsum.system.durability import sync_directory
from gradsum.system.run_notes import Identity

PREFIX: Final = ".gradsum-first-start"
_NAMESPACE: Final = "user"  # of the attributes that need no privilege


class FounderRecord:
    """One launcher's record, in the first of ``folders`` that can be written."""

    def __init__(self, folders: Sequence[Path], command: str) -> None:
        self._folders, self._command = folders, _shorten(command)
        self._host = _shorten(socket.gethostname())
        self._own: Path | None = None
        self._state: tuple[str, bool, bool] | None = None
        self._scope = ""

    def update(self, identity: Identity, *, has_chosen: bool) -> str:
        """Write or remove the record, and look for that of an earlier launcher.

        Returns:
            The directory whose checkpoints were present at the first start, or "". Machines may
            share a folder, so a record under another host name counts only for what is in it.
        """
        state = identity.run, identity.is_founder, has_chosen
        if state == self._state:
            return self._scope
        self._state, self._scope, run = state, "", _shorten(identity.run)
        self.remove()
        if has_chosen:
            for path in (*self._find(f"*-{run}-*"), *self._find(f"{self._command}-*-{self._host}")):
                _delete_record(path)
        elif identity.is_founder:
            self._write(f"{self._command}-{run}-{self._host}")
        elif self._find(f"*-{run}-{self._host}"):
            self._scope = "/"
        elif found := self._find(f"*-{run}-*"):
            self._scope = str(found[0].parent.resolve())
        return self._scope

    def remove(self) -> None:
        """Delete the record that this launcher has written."""
        if self._own is not None:
            _delete_record(self._own)
        self._own = None

    def _find(self, pattern: str) -> list[Path]:
        found: list[Path] = []
        for folder in self._folders:
            with suppress(OSError):
                found += folder.glob(f"{PREFIX}-{pattern}")
            with suppress(OSError):
                names = fnmatch.filter(os.listxattr(folder), f"{_NAMESPACE}{PREFIX}-{pattern}")
                found += [folder / name.removeprefix(_NAMESPACE) for name in names]
        return found

    def _write(self, name: str) -> None:
        for folder in self._folders:
            if self._find(name):
                return
            path = folder / f"{PREFIX}-{name}"
            with suppress(OSError):
                os.setxattr(folder, _NAMESPACE + path.name, b"1")
            with suppress(OSError):
                if not self._find(name):  # a mounted bucket may drop an attribute without an error
                    path.mkdir()
                self._own = path
                sync_directory(folder)


def _delete_record(path: Path) -> None:
    with suppress(OSError):
        os.removexattr(path.parent, _NAMESPACE + path.name)
    with suppress(OSError):
        path.rmdir()


def _shorten(text: str) -> str:
    return make_id(text)[:12]
