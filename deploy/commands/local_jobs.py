"""Finds the coordinators of this user's ``gradsum launch --standalone`` on this machine.

Their ports are random, so ``gradsum top``, ``status`` and ``tune`` would need an option that the
user has to look up first.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from gradsum.deploy.launch.temp_directory import in_use
from gradsum.errors import ConfigError
from gradsum.settings.table import Settings

PREFIX: Final = "gradsum-launch-"
"""Name prefix of the launcher's temporary directories."""

ADDRESS: Final = "coordinator"
"""Name of the file in the launcher's temporary directory that holds the coordinator's address."""


def with_coordinator(settings: Settings) -> Settings:
    """Return the settings with ``coordinator`` defaulting to that of the local standalone job.

    Raises:
        ConfigError: If it is unset and there is not exactly one such job.
    """
    if settings.coordinator is not None:
        return settings
    found = sorted(_addresses())
    if len(found) > 1:
        raise ConfigError(
            f"{len(found)} standalone jobs run on this machine: {', '.join(found)}",
            hint="choose one with --coordinator HOST:PORT",
        )
    if not found:
        settings.require("coordinator")
    return replace(settings, coordinator=found[0])


def _addresses() -> Iterator[str]:
    for folder in in_use(PREFIX):
        with suppress(
            OSError
        ):  # the coordinator is not ready yet, or the directory is another job's
            if text := Path(folder, ADDRESS).read_text(encoding="utf-8").strip():
                yield text
