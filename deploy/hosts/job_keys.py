"""Keys that exist only for one job. They travel inside ssh, and each runner removes its copy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from gradsum.deploy.service.separate_service import ask_if_launched
from gradsum.deploy.service.temp_directory import scratch
from gradsum.errors import ConfigError
from gradsum.proto.transport.keys import generate
from gradsum.settings.table import Settings

PREFIX: Final = "gradsum-keys-"


def create() -> dict[str, bytes]:
    """Return the files of a new directory of keys, by their paths within it."""
    with scratch(PREFIX) as folder:
        paths = generate(folder)
        return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def require_no_separate_coordinator(files: Mapping[str, bytes], settings: Settings) -> None:
    """Raise ConfigError if ``coordinator`` names one that already runs, and so has other keys."""
    from gradsum.proto.transport.client import KeysRefused

    if not settings.coordinator:
        return
    with install(files) as folder:
        try:
            ask_if_launched(replace(settings, keys=str(folder)), settings.coordinator)
        except KeysRefused:
            raise ConfigError(
                f"the coordinator at {settings.coordinator} would refuse keys made for this job",
                hint="pass its keys with --keys DIR, which must exist on every machine",
            ) from None


def select_for_server(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the files that a machine needs if it only runs servers."""
    return {
        name: key
        for name, key in files.items()
        if name == "server.secret" or name.endswith(".public")
    }


@contextmanager
def install(files: Mapping[str, bytes]) -> Iterator[Path]:
    """Yield a private directory with these files."""
    with scratch(PREFIX) as folder:
        for name, key in files.items():
            path = folder / name
            path.parent.mkdir(exist_ok=True)
            path.touch(0o600)
            path.write_bytes(key)
        yield folder
