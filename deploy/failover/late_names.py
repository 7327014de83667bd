"""Notices when a name of ``--failover`` that had no address turns out to be this machine's."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from gradsum.deploy.launch.listed_machines import locate
from gradsum.errors import GradsumError
from gradsum.proto.address import Address
from gradsum.settings.table import Settings

INTERVAL: Final = 1.0


class ListedLate(Exception):
    """The launcher has taken its machine for one that is not listed, and must begin again."""


class NameWatch:
    """Looks up the list again and again, on a thread, since a lookup may take seconds.

    Attributes:
        is_listed: Whether this machine has appeared in the list.
    """

    def __init__(self, listed: Sequence[Address], settings: Settings) -> None:
        self.is_listed = False
        self._listed = listed
        self._settings = settings
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="gradsum-names", daemon=True).start()

    def _watch(self) -> None:
        while not (self.is_listed or self._closed.wait(INTERVAL)):
            with suppress(GradsumError):
                self.is_listed = bool(locate(self._listed, self._settings, None).own)

    def close(self) -> None:
        """Stop looking."""
        self._closed.set()
