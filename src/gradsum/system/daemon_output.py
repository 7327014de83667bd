"""A daemon's stdout and stderr, which drop what they cannot write instead of raising or blocking.

There is no thread and no queue, since ``gradsum server --jobs`` forks.
"""

from __future__ import annotations

import io
import os
import select
import sys
from typing import Any, Final, TextIO

PATIENCE_MS: Final = 500
"""How long a write waits for a reader. After that, none waits until the reader has made room."""


class LossyFile(io.FileIO):
    """An open descriptor whose writes always seem to succeed.

    ``lost`` counts the lines that were dropped, and ``is_failing`` says whether the last one was.
    """

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self.lost = 0
        self.is_failing = False
        self._is_mid_line = False

    def write(self, data: Any) -> int:
        """Write as much of ``data`` as possible, and return its whole length."""
        rest = bytes(data)
        size = len(rest)
        if self.is_failing and self._is_mid_line and self._write_some(b"\n") == 0:
            self.lost += rest.count(b"\n")
            return size
        while rest and (written := self._write_some(rest)):
            rest = rest[written:]
        self.lost += rest.count(b"\n")
        return size

    def _write_some(self, data: bytes) -> int:
        # A pipe that polls as writable takes PIPE_BUF bytes without blocking.
        poller = select.poll()
        poller.register(self.fileno(), select.POLLOUT)
        written = 0
        try:
            if poller.poll(0 if self.is_failing else PATIENCE_MS):
                written = os.write(self.fileno(), data[: select.PIPE_BUF])
        except OSError:
            pass  # a full disk, a closed pipe, or a terminal that has gone
        self.is_failing = written == 0
        if written:
            self._is_mid_line = not data[:written].endswith(b"\n")
        return written


def protect_output() -> None:
    """Replace ``sys.stdout`` and ``sys.stderr`` with streams that never raise or block for long."""
    sys.stdout = _wrap(sys.stdout, 1)
    sys.stderr = _wrap(sys.stderr, 2)


def take_lost_lines() -> int:
    """Return how many lines stderr has dropped, once it can be written again, and else 0."""
    file = getattr(sys.stderr, "buffer", None)
    if not isinstance(file, LossyFile) or file.is_failing:
        return 0
    lost = file.lost
    file.lost = 0
    return lost


def _wrap(stream: TextIO | None, descriptor: int) -> TextIO:
    if stream is None:  # it was closed at the start, so a socket could take its number
        null = os.open(os.devnull, os.O_RDWR)
        if null < descriptor:  # stdin is closed too
            null = os.dup(null)
        os.set_inheritable(null, True)
        return io.TextIOWrapper(LossyFile(null), "utf-8", "backslashreplace", line_buffering=True)
    encoding = stream.encoding
    if stream not in (sys.__stdout__, sys.__stderr__):
        return stream  # the program that has called the command line captures it
    file = LossyFile(descriptor)
    return io.TextIOWrapper(file, encoding, "backslashreplace", line_buffering=True)
