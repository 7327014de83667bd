"""What the controller knows about one machine of its job, and that machine's output."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from gradsum.deploy.hosts.connection import Connection
from gradsum.deploy.hosts.host_lists import Host
from gradsum.deploy.hosts.outcome import LOST, Failure
from gradsum.deploy.service.host_messages import (
    Exited,
    Facts,
    Failed,
    Gpus,
    Leaderless,
    Meeting,
    Met,
    Output,
    Start,
    Terminate,
)
from gradsum.deploy.service.output import Console, Lines

_TAIL: Final = 25  # lines of stderr that are repeated for the first failure


class Machine:
    """One host of the job.

    Attributes:
        coordinator: That of its launcher, or "" while the launcher waits for the other machines.
        code: Its launcher's exit code, or ``LOST``. It is None until then.
        failure: What it has reported, or else how it has ended, unless that was with success.
    """

    def __init__(
        self,
        host: Host,
        connection: Connection,
        console: Console,
        on_failure: Callable[[Failure], None],
    ) -> None:
        self.host = host
        self.connection = connection
        self.facts: Facts | None = None
        self.gpus: Gpus | None = None
        self.coordinator = ""
        self.code: int | None = None
        self.failure: Failure | None = None
        self.is_started = False
        self.is_lost = False
        self.is_leaderless = False
        self.shows_bars = False
        self.shown_streams: tuple[int, ...] = (1, 2)
        self._console = console
        self._on_failure = on_failure
        self._is_terminated = False
        self._lines = {1: Lines(), 2: Lines()}
        self._tail: deque[bytes] = deque(maxlen=_TAIL)

    @property
    def is_running(self) -> bool:
        """Whether its launcher has been started, and has not ended."""
        return self.is_started and self.code is None

    def start(self, command: Start) -> None:
        """Start its launcher or server."""
        self.is_started = True
        self.connection.send(command)

    def terminate(self, number: int, *, is_repeated: bool = False) -> None:
        """Ask its launcher to end. Only a repeated request can kill workers that are saving."""
        if is_repeated or not self._is_terminated:
            self._is_terminated = True
            self.connection.send(Terminate(number, is_repeated))

    def poll(self) -> None:
        """Take what has arrived."""
        if not self.connection.problem:
            for message in self.connection.poll():
                self._handle(message)
        if self.connection.problem and self.is_running:
            self.is_lost = True
            self._end(LOST, f"it {self.connection.problem}")

    def _handle(self, message: Any) -> None:
        match message:
            case Facts():
                self.facts = message
            case Gpus():
                self.gpus = message
            case Output(stream, data):
                self._show(stream, self._lines[stream].feed(data))
            case Meeting():
                self.coordinator = ""
            case Met(coordinator):
                self.coordinator = coordinator
            case Failed(text, is_cause):
                self._fail(text, is_cause=is_cause)
            case Leaderless():
                self.is_leaderless = True
            case Exited(code):
                self._end(code, f"gradsum has exited with code {code}")
                self.connection.close("has ended")

    def _show(self, stream: int, lines: list[bytes]) -> None:
        if stream == 2:
            self._tail.extend(lines)
        if stream not in self.shown_streams:
            return
        for line in lines:
            self._console.line(stream, self.host.name, line)
        if self.shows_bars:
            self._console.bar(stream, self.host.name, self._lines[stream].bar)

    def _end(self, code: int, text: str) -> None:
        for stream, lines in self._lines.items():
            self._show(stream, lines.close())
        self.code = code
        if code:
            self._fail(text, is_cause=True)

    def _fail(self, text: str, *, is_cause: bool) -> None:
        if self.failure is None:
            lines = () if self.is_lost else tuple(self._tail)
            is_cause = is_cause and not self._is_terminated
            one_line = "; ".join(line.strip() for line in text.splitlines())  # as with a hint
            self.failure = Failure(self.host.name, one_line, is_cause, lines)
            self._on_failure(self.failure)
