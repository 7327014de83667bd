"""A progress indicator for slow commands, shown on stderr if that is a terminal.

It appears after DELAY seconds, shows the elapsed time, and is erased before the result is printed.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import TracebackType
from typing import Final

from gradsum.deploy.terminal_text import cut, printable, supports_ansi, width

DELAY: Final = 2.0
"""Seconds before the progress indicator appears."""


class Progress:
    """A context manager that shows ``text``, which may be updated, as a progress line."""

    def __init__(self, text: str, delay: float = DELAY) -> None:
        self.text = text
        self._delay = delay
        self._start = time.monotonic()
        self._over = threading.Event()
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Progress:
        if supports_ansi(sys.stderr):
            self._thread = threading.Thread(target=self._run, name="gradsum-progress", daemon=True)
            self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._over.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        if self._over.wait(self._delay):
            return
        while not self._over.wait(0.25):
            _show(f"{self.text}, {time.monotonic() - self._start:.0f} s")
        _show("")


def counted[T](items: Iterable[T], count: int, what: str) -> Iterator[T]:
    """Yield the items while showing a progress count. Uses no thread, so the producer may fork."""
    start, shown, terminal = time.monotonic(), False, supports_ansi(sys.stderr)
    for number, item in enumerate(items, 1):
        if terminal and time.monotonic() - start > DELAY:
            shown = True
            _show(f"{what} {number} of {count}")
        yield item
    if shown:
        _show("")


def _show(text: str) -> None:
    """Overwrite the progress line, or erase it if ``text`` is empty."""
    with suppress(OSError):  # the terminal is gone: the command continues
        sys.stderr.write(f"\r{cut(printable(text), width(sys.stderr) - 1)}\033[K")
        sys.stderr.flush()
