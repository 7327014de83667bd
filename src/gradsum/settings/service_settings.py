"""The settings that describe a service, and that a job therefore cannot bring with it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from gradsum.errors import ConfigError
from gradsum.settings.table import Settings

OF_COORDINATOR: Final = ("max_job_bytes", "max_tensors", "reclaim_after", "tune_file")
OF_SERVERS: Final = ("drain_timeout", "park_bytes", "skew_bytes")

_DEFAULTS: Final = Settings()


def refuse_flags(settings: Settings, names: Iterable[str], subject: str, command: str) -> None:
    """Raise ConfigError if one of these settings is a flag, or an argument of ``init``.

    Variables and files are not refused, because the processes of the service may share them.
    """
    for name in names:
        origin = settings.origin(name)
        if origin.startswith("flag ") and getattr(settings, name) != getattr(_DEFAULTS, name):
            flag = origin.removeprefix("flag ")
            hint = f"remove it here, and pass {flag} to {command}"
            raise ConfigError(f"{flag} cannot apply to {subject}", hint=hint)


def refuse_coordinator_flags(settings: Settings) -> None:
    """Raise ConfigError for a launcher's flag that only a coordinator of its own could obey."""
    names = [*OF_COORDINATOR, "http", "http_token"]
    refuse_flags(settings, names, "a job on a separate coordinator", "gradsum coordinator")
