"""Applies the setting ``behavior`` where freezing gives other results than in release 0.2."""

from __future__ import annotations

import logging
import os

from gradsum.config import load
from gradsum.errors import ConfigError
from gradsum.settings.table import get_worker_behavior
from gradsum.worker.calls.client import Client
from gradsum.worker.session.global_session import default

_log = logging.getLogger("gradsum.worker")


class Behavior:
    """The release whose results one freezer or cache gives.

    Attributes:
        is_legacy: Whether that is 0.2.
    """

    def __init__(self, client: Client | None = None) -> None:
        client = client or default.client
        self._release = get_worker_behavior(client.session.settings) if client else _read_setting()
        self.is_legacy = self._release == "0.2"
        self._reported: set[str] = set()

    def describe_choice(self, earlier: str) -> str:
        """Return the end of a message, which says what 0.2 did, unless a release was chosen."""
        if self._release is not None:
            return ""
        return (
            f". gradsum 0.2 {earlier}. A script written for it runs as before with "
            "GRADSUM_BEHAVIOR=0.2; GRADSUM_BEHAVIOR=0.4 keeps this result"
        )

    def report_change(self, message: str, earlier: str, level: int = logging.WARNING) -> None:
        """Log a difference from what 0.2 did once, unless a release was chosen."""
        if self._release is None and earlier not in self._reported:
            self._reported.add(earlier)
            _log.log(level, "%s", message + self.describe_choice(earlier))


def _read_setting() -> str | None:
    """Return the setting of a process without a job, to which no other setting matters."""
    names = os.environ.keys() & {"GRADSUM_BEHAVIOR", "GRADSUM_CONFIG"}
    try:
        return get_worker_behavior(load({}, {name: os.environ[name] for name in names}))
    except ConfigError:
        if "GRADSUM_BEHAVIOR" in names:
            raise
        return None
