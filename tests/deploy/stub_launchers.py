"""Starts real launchers whose daemons are stubs."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from tests.support import forks
from tests.support.processes import Process, Processes

DRIVER = Path(__file__).with_name("stub_launch.py")


class StubLaunchers(Processes):
    """Starts launchers with stub daemons."""

    def __init__(self, folder: Path, **env: str) -> None:
        super().__init__(folder, **forks.WITHOUT_TORCH, **forks.WITHOUT_STAND_INS, **env)

    def words(
        self, *command: str, workers: int = 1, servers: int = 0, grace: float | None = 5.0
    ) -> list[str]:
        numbers = (str(workers), str(servers), str(grace))
        return [sys.executable, str(DRIVER), *numbers, *command]

    def start(
        self,
        *command: str,
        workers: int = 1,
        servers: int = 0,
        grace: float | None = 5.0,
        **env: str,
    ) -> Process:
        words = self.words(*command, workers=workers, servers=servers, grace=grace)
        return self.spawn(words, STUB_FOLDER=str(self.folder), **env)

    def python(self, code: str, **options: Any) -> Process:
        return self.start(sys.executable, "-u", "-c", code, **options)
