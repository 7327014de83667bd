"""Full-screen terminal output that restores the terminal however the program exits.

It draws on the alternate screen, which preserves the user's scrollback. Ctrl-Z also restores the
terminal, and ``fg`` resumes.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import socket
import sys
import termios
import tty
from collections.abc import Iterable
from types import FrameType, TracebackType
from typing import Any, Final

ENTER: Final = "\033[?1049h\033[?25l\033[?7l\033[2J"  # other screen, no cursor, no line breaks
LEAVE: Final = "\033[?7h\033[?25h\033[?1049l"
ENDS: Final = (signal.SIGTERM, signal.SIGHUP)


class Screen:
    """A context manager for full-screen mode, for the main thread only. SIGTERM and SIGHUP raise
    SystemExit inside it."""

    def __init__(self) -> None:
        self._woken, self._wake = socket.socketpair()
        self._woken.setblocking(False)
        self._wake.setblocking(False)
        self._keys = sys.stdin.fileno() if sys.stdin and sys.stdin.isatty() else None
        self._listens = self._keys is not None
        self._modes: list[Any] | None = None
        self._handlers: dict[int, Any] = {}

    def __enter__(self) -> Screen:
        self._modes = None if self._keys is None else termios.tcgetattr(self._keys)
        handlers = dict.fromkeys(ENDS, _end) | {
            signal.SIGWINCH: _nothing,
            signal.SIGTSTP: self._suspend,
        }
        self._handlers = {number: signal.signal(number, do) for number, do in handlers.items()}
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        self._enter()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._leave()
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        self._woken.close()
        self._wake.close()

    def show(self, lines: Iterable[str]) -> None:
        """Redraw the screen.

        Each line is cleared before it is written: clearing after a full line would erase its last
        character.
        """
        _write("\033[H" + "\n".join("\033[K" + line for line in lines) + "\033[J")

    def wake(self) -> None:
        """Make a blocked ``wait`` call return. Thread-safe."""
        try:
            self._wake.send(b"\0")
        except OSError:  # it is awake already, or closed
            return

    def wait(self, seconds: float) -> str:
        """Wait up to ``seconds`` for key presses and return them. ``wake`` or a resize returns
        early."""
        woken = self._woken.fileno()
        keys = [self._keys] if self._keys is not None and self._listens else []
        ready = select.select([woken, *keys], [], [], seconds)[0]
        if woken in ready:
            self._woken.recv(4096)
        if self._keys not in ready or self._keys is None:
            return ""
        typed = os.read(self._keys, 1024)
        self._listens = bool(typed)  # else the terminal is gone
        return typed.decode(errors="replace")

    def _enter(self) -> None:
        if self._keys is not None:
            tty.setcbreak(self._keys)
        _write(ENTER)

    def _leave(self) -> None:
        try:
            _write(LEAVE)
            if self._keys is not None and self._modes is not None:
                termios.tcsetattr(self._keys, termios.TCSAFLUSH, self._modes)
        except OSError, termios.error:  # the terminal is gone
            return

    def _suspend(self, number: int, frame: FrameType | None) -> None:
        self._leave()
        os.kill(os.getpid(), signal.SIGSTOP)
        self._enter()


def size() -> tuple[int, int]:
    """Return the terminal size as (columns, lines)."""
    try:
        found = os.get_terminal_size(sys.stdout.fileno())
    except OSError, ValueError:
        found = os.terminal_size((0, 0))
    usual = shutil.get_terminal_size()  # some serial lines do not know their size
    return found.columns or usual.columns, found.lines or usual.lines


def _write(text: str) -> None:
    sys.stdout.write(text)
    sys.stdout.flush()


def _end(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


def _nothing(number: int, frame: FrameType | None) -> None:
    """Do nothing; this handler exists so that the signal interrupts ``Screen.wait``."""
