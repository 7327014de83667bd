"""Text for terminals: colors where they are wanted, and columns of a fixed width.

Strings from other processes and users, such as job and host names, pass through ``printable``
first: a terminal would obey control characters in them.
"""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterable, Mapping
from typing import IO, Any, Final, NamedTuple, TextIO

STYLES: Final[Mapping[str, str]] = {
    "": "",
    "bold": "1",
    "dim": "2",
    "red": "1;31",
    "green": "32",
    "yellow": "33",
    "head": "7",
}

LINE_END: Final = "\n"


class Span(NamedTuple):
    """A segment of a terminal line and the name of its display style in STYLES."""

    text: str
    style: str = ""


Line = tuple[Span, ...]


def supports_ansi(stream: TextIO, environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether the stream is a terminal that understands escape sequences."""
    return stream.isatty() and environ.get("TERM", "dumb") != "dumb"


def use_color(stream: TextIO, environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether to write colors: not into files and pipes, nor if NO_COLOR is set."""
    return supports_ansi(stream, environ) and not environ.get("NO_COLOR")


def width(stream: IO[Any]) -> int:
    """Return the terminal width in columns, or 80 if it is unknown."""
    try:
        return os.get_terminal_size(stream.fileno()).columns or 80
    except OSError:
        return 80


def paint(text: str, style: str, *, color: bool) -> str:
    """Wrap a string in the ANSI codes of ``style`` if color is enabled."""
    return f"\033[{STYLES[style]}m{text}\033[0m" if color and style else text


def printable(text: object, keep: str = "") -> str:
    """Replace unprintable characters with ``?``, except those in ``keep``."""
    return "".join(c if c.isprintable() or c in keep else "?" for c in str(text))


def join_printable(texts: Iterable[str]) -> str:
    """Join lines with newlines, replacing their unprintable characters."""
    return "\n".join(map(printable, texts))


def columns(text: str) -> int:
    """Return the display width of a printable string in terminal columns."""
    return len(text) if text.isascii() else sum(map(_columns, text))


def _columns(letter: str) -> int:
    if unicodedata.combining(letter):
        return 0
    return 2 if unicodedata.east_asian_width(letter) in "WF" else 1


def cut(text: str, width: int) -> str:
    """Truncate a string to ``width`` columns, marking the truncation with ``~``."""
    if columns(text) <= width:
        return text
    if width < 1:
        return ""
    kept, room = "", width - 1
    for letter in text:
        room -= _columns(letter)
        if room < 0:
            break
        kept += letter
    return kept + "~"


def pad(text: str, width: int, *, right: bool = False) -> str:
    """Truncate or pad a string to exactly ``width`` columns, right-aligned if ``right`` is set."""
    text = cut(text, width)
    blank = " " * (width - columns(text))
    return blank + text if right else text + blank


def draw(line: Iterable[Span], width: int, *, color: bool) -> str:
    """Render styled spans as one line of at most ``width`` columns."""
    parts = []
    for text, style in line:
        shown = cut(text, width)
        width -= columns(shown)
        parts.append(paint(shown, style, color=color) if shown else "")
        if shown != text:
            break
    return "".join(parts).rstrip(" ")


def format_count(present: int, expected: int) -> str:
    """Return "2 of 3", or "3 + 1" if more than the expected number have joined."""
    return (
        f"{present} of {expected}" if present <= expected else f"{expected} + {present - expected}"
    )
