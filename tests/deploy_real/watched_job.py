"""A small job with a monitoring port, which runs until it is closed."""

from __future__ import annotations

import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gradsum.proto.transport.ports import free_port
from tests.support.polling import until
from tests.support.processes import Processes

MEMBER = str(Path(__file__).parents[1] / "deploy" / "member.py")


def read(url: str) -> str:
    """The body of an answer; "" while there is none, or for an error."""
    try:
        with urllib.request.urlopen(url, timeout=10.0) as answer:
            return str(answer.read().decode())
    except OSError:
        return ""


class WatchedJob:
    """Two workers, a server and a coordinator, which can be restarted."""

    def __init__(self, folder: Path, name: str, elements: int = 50_000, **env: str) -> None:
        self.port = free_port()
        self.root = f"http://127.0.0.1:{self.port}"
        self._address = f"127.0.0.1:{free_port()}"
        self._processes = Processes(folder)
        self._stop, self._journal = folder / "stop", str(folder / "journal")
        self.start_coordinator()
        server = self._processes.gradsum("server", "--coordinator", self._address)
        words = (
            "launch",
            "--coordinator",
            self._address,
            "--job",
            name,
            "--nproc-per-node",
            "2",
            "--local",
            "off",
            "--",
            "python",
            MEMBER,
            f"train:weights:{self._stop}:{elements}",
        )
        self._started = [self._processes.gradsum(*words, **env), server]
        until(lambda: "gradsum_step_seconds" in read(f"{self.root}/metrics"), 60.0, "steps")

    def start_coordinator(self) -> None:
        """Start it, or start it again where the last one was."""
        self._coordinator = self._processes.gradsum(
            "coordinator",
            "--bind",
            self._address,
            "--workers",
            "2",
            "--servers",
            "1",
            "--journal",
            self._journal,
            "--http",
            f"127.0.0.1:{self.port}",
        )

    def stop_coordinator(self) -> None:
        """The job goes on without it."""
        self._coordinator.terminate()
        assert self._coordinator.finish()[0] == 0

    def close(self) -> None:
        """End the job; it must have been a good one."""
        try:
            self._stop.touch()
            code, _, err = self._started[0].finish()
            assert code == 0, err
            for process in (self._started[1], self._coordinator):
                process.terminate()
                process.finish()
        finally:
            self._processes.close()


@contextmanager
def watched_job(
    folder: Path, name: str, elements: int = 50_000, **env: str
) -> Iterator[WatchedJob]:
    """A job for the length of a block."""
    job = WatchedJob(folder, name, elements, **env)
    try:
        yield job
    finally:
        job.close()
