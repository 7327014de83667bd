"""Combines the output of many processes on one terminal: whole lines, prefixed with their process.

Rules:

- A line is never split or mixed with another. stdout and stderr remain separate.
- States of a progress bar that were overwritten (``\\r``) are not shown as lines.
- Rank 0's progress bar is redrawn in place on a terminal; otherwise its state is shown as a line
  every BAR_INTERVAL seconds. Of the other ranks' bars only the last state is shown.
- A line that already has a prefix, such as a log line, gets no second one.
- If the pipe or the terminal has been closed, the output is discarded and the job continues.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from collections.abc import Callable
from typing import BinaryIO

from gradsum.deploy.terminal_text import width

MAX_LINE = 1 << 20  # bytes after which a line is cut, to limit memory
BAR_INTERVAL = 10.0  # seconds between states of a progress bar where there is no terminal
_NAMED = re.compile(rb"\[(w\d+|s\d+|coordinator)\] ")
_UNNUMBERED = re.compile(rb"\[(w|server|relay)\] ")  # from a process that does not know its number
TORCH_PREFIX = re.compile(rb"^\[rank(\d+)\]: ?")  # which torch puts before each line of a traceback
_CLEAR = b"\r\x1b[K"


class Lines:
    """Divides a stream of bytes into lines. The unfinished last line may be a progress bar."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Add data. Returns the lines that it completes, without line endings and overwritten
        text."""
        *whole, rest = (self._rest + data).split(b"\n")
        head, overwritten, last = rest.rpartition(b"\r")
        if overwritten:  # keep one overwritten state: the new one may still be empty
            rest = b"\r" + (last or head.rpartition(b"\r")[2] + b"\r")
        if len(rest) > MAX_LINE:
            whole, rest = [*whole, rest], b""
        self._rest = rest
        return [_final(line) for line in whole]

    @property
    def bar(self) -> bytes | None:
        """The current text of a progress bar, or None."""
        return _final(self._rest) if b"\r" in self._rest else None

    @property
    def unfinished(self) -> bytes:
        """The buffered output that no newline has terminated yet."""
        return _final(self._rest)

    def close(self) -> list[bytes]:
        """Clear the buffer and return its unterminated line in a list, or [] if it is blank."""
        rest, self._rest = _final(self._rest), b""
        return [rest] if rest.strip() else []


def _final(line: bytes) -> bytes:
    """Return the part of a line that remains visible on a terminal."""
    parts = line.rstrip(b"\r").split(b"\r")
    return parts[-1] if parts else b""


def strip_rank_prefix(line: bytes, label: str) -> bytes:
    """Strip torch's ``[rankN]:`` prefix from a line if the launcher's label names the same rank."""
    named = TORCH_PREFIX.match(line)
    return line[named.end() :] if named and label == f"w{named[1].decode()}" else line


class Console:
    """Writes child processes' lines and progress bars to the launcher's stdout and stderr."""

    def __init__(
        self,
        stdout: BinaryIO,
        stderr: BinaryIO,
        clock: Callable[[], float] = time.monotonic,
        command: str = "launch",
    ) -> None:
        self._command = command
        self._streams = {1: stdout, 2: stderr}
        self._terminal = {number: stream.isatty() for number, stream in self._streams.items()}
        self._clock = clock
        self._bar: tuple[int, bytes] | None = None  # stream and text of the bar on the screen
        self._bar_time = -BAR_INTERVAL

    def line(self, stream: int, label: str, text: bytes) -> None:
        """Print a line of a child's output with its label, and redraw any progress bar below it."""
        bar = self._bar
        if unnumbered := _UNNUMBERED.match(text):
            text = text[unnumbered.end() :]
        prefix = b"" if _NAMED.match(text) else f"[{label}] ".encode()
        if bar:
            self._write(bar[0], _CLEAR)
        self._write(stream, prefix + text + b"\n")
        if bar:
            self._write(bar[0], bar[1])

    def bar(self, stream: int, label: str, text: bytes | None) -> None:
        """Show the new state of a progress bar. None or blanks remove the bar."""
        if text is None or not text.strip():
            if self._bar and self._bar[0] == stream:
                self._bar = None
                self._write(stream, _CLEAR)
        elif self._terminal[stream]:
            self._draw(stream, label, text.rstrip())
        elif self._clock() - self._bar_time >= BAR_INTERVAL:
            self._bar_time = self._clock()
            self.line(stream, label, text.rstrip())

    def prompt(self, stream: int, label: str, text: bytes) -> None:
        """Show an unfinished line on a terminal, since the user may have to answer it."""
        if self._terminal[stream]:
            self._draw(stream, label, text)

    def _draw(self, stream: int, label: str, text: bytes) -> None:
        room = width(self._streams[stream]) - 1
        shown = f"[{label}] {text.decode(errors='replace')}"[:room].encode()
        if self._bar != (stream, shown):
            self._bar = (stream, shown)
            self._write(stream, _CLEAR + shown)

    def note(self, text: str) -> None:
        """Print a message of the launcher to stderr."""
        if self._bar:
            self._write(self._bar[0], _CLEAR)
            self._bar = None
        self._write(2, f"gradsum {self._command}: {text}\n".encode())

    def _write(self, number: int, data: bytes) -> None:
        try:
            self._streams[number].write(data)
            self._streams[number].flush()
        except (OSError, ValueError) as error:
            if isinstance(error, OSError) and not _is_reader_gone(error):
                raise
            broken, self._streams[number] = self._streams[number], open(os.devnull, "wb")
            with contextlib.suppress(OSError, ValueError):  # Python flushes it again at its exit
                os.dup2(self._streams[number].fileno(), broken.fileno())


def _is_reader_gone(error: OSError) -> bool:
    return isinstance(error, BrokenPipeError) or error.errno == errno.EIO  # EIO: a closed terminal
