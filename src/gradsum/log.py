"""Logging: the standard library's, under the logger ``gradsum``, to stderr.

- Nothing is configured on import. ``setup`` is called by the command line or ``init``, and again
  once the rank is known.
- A prefix such as ``[w3]`` names the process.
- Lines that unknown or slow peers can cause go through RateLimited, so that they cannot fill a
  disk.
- The handler shortens overlong texts, and limits the warnings and errors of each kind.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import time
import traceback
from collections.abc import Callable
from typing import Final, TextIO

from gradsum.advice import adapt_advice
from gradsum.long_text import MAX_MESSAGE, shorten
from gradsum.system.daemon_output import take_lost_lines

ROOT = "gradsum"

MAX_TEXT: Final = 2 * MAX_MESSAGE
"""Characters of a record's text, and of its traceback."""

BURST: Final = 20
"""Warnings of one kind that are logged at once. Each ``REFILL`` seconds allow one more."""

REFILL: Final = 60.0

_MAX_KINDS: Final = 1024
_VALUES: Final = re.compile(r"""(?<!\w)(?:'[^']*'|"[^"]*")|\S*\d\S*""")


class TextFormatter(logging.Formatter):
    """Formats log records as ``[w3] 12:00:01.250 WARNING worker.session: text``."""

    def __init__(self, prefix: str) -> None:
        super().__init__(datefmt="%H:%M:%S")
        self.prefix = f"{prefix} " if prefix else ""

    def format(self, record: logging.LogRecord) -> str:
        moment = f"{self.formatTime(record, self.datefmt)}.{int(record.msecs):03d}"
        name = record.name.removeprefix(ROOT + ".")
        text = f"{self.prefix}{moment} {record.levelname} {name}: {_format_text(record)}"
        if record.exc_info:
            text += "\n" + shorten(self.formatException(record.exc_info), MAX_TEXT)
        return text


class JsonFormatter(logging.Formatter):
    """Formats a record as a line of JSON: time (Unix seconds), level, who, name, text, error."""

    def __init__(self, prefix: str) -> None:
        super().__init__()
        self.who = prefix.strip("[]")

    def format(self, record: logging.LogRecord) -> str:
        entry: dict[str, object] = {
            "time": round(record.created, 6),
            "level": record.levelname,
            "who": self.who,
            "name": record.name,
            "text": _format_text(record),
        }
        if record.exc_info:
            entry["error"] = shorten(self.formatException(record.exc_info), MAX_TEXT)
        return json.dumps(entry, default=str)


def _format_text(record: logging.LogRecord) -> str:
    return adapt_advice(shorten(record.getMessage(), MAX_TEXT)) + getattr(record, "repeats", "")


class RepeatFilter(logging.Filter):
    """Limits the warnings and errors that differ only in numbers and quoted names."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._kinds: dict[int, tuple[float, float, int]] = {}  # credit, its time, dropped lines

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING:
            return True
        try:
            kind = hash((record.levelno, _VALUES.sub("", shorten(record.getMessage(), 1000))))
        except Exception:  # the handler reports it, without raising in the caller
            return True
        if kind not in self._kinds and len(self._kinds) >= _MAX_KINDS:
            kind = hash((record.levelno, record.pathname, record.lineno))
        now = self._clock()
        credit, then, dropped = self._kinds.get(kind, (BURST, now, 0))
        credit = min(credit + (now - then) / REFILL, BURST)
        if credit < 1:
            self._kinds[kind] = credit, now, dropped + 1
            return False
        self._kinds[kind] = credit - 1, now, 0
        if dropped:
            record.repeats = f" (and {dropped} more like it)"
        elif credit < 2:
            record.repeats = " (logged once a minute from now on, unless GRADSUM_LOG_LEVEL=DEBUG)"
        return True


class _Stderr(logging.StreamHandler[TextIO]):
    """A log handler that looks up sys.stderr for each record, since the program may replace it."""

    def __init__(self) -> None:
        logging.Handler.__init__(self)

    @property
    def stream(self) -> TextIO:  # type: ignore[override]
        return sys.stderr

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        if lost := take_lost_lines():
            text = f"{lost} earlier lines of this log were dropped: its disk or pipe was full"
            super().emit(logging.LogRecord(f"{ROOT}.log", logging.WARNING, "", 0, text, (), None))


def setup(level: str, fmt: str, prefix: str) -> logging.Logger:
    """Configure the ``gradsum`` logger with a single handler. The root logger is left alone."""
    logger = logging.getLogger(ROOT)
    handler = _Stderr()
    handler.setFormatter(JsonFormatter(prefix) if fmt == "json" else TextFormatter(prefix))
    logger.handlers[:] = [handler]
    logger.setLevel(level)
    if logger.level > logging.DEBUG:
        handler.addFilter(RepeatFilter())
    logger.propagate = False
    return logger


class RateLimited:
    """Logs at most one line per key every ``interval`` seconds, with a count of suppressed lines.

    Lines for more than ``most`` keys in an interval share one key.
    """

    def __init__(
        self,
        logger: logging.Logger,
        interval: float,
        clock: Callable[[], float] = time.monotonic,
        *,
        most: int | None = None,
    ) -> None:
        self._most = most
        self._logger = logger
        self._interval = interval
        self._clock = clock
        self._seen: dict[str, tuple[float, int]] = {}  # key -> (last logged, suppressed since)

    def log(self, level: int, key: str, text: str, *args: object) -> bool:
        """Log ``text % args`` unless this key had a recent line. Return whether it was logged."""
        now = self._clock()
        if self._most is not None:
            seen = self._seen.copy()  # another thread may add a key
            recent = {k for k, (last, _) in seen.items() if now - last < self._interval}
            key = key if key in recent or len(recent) < self._most else "others"
        last, held = self._seen.get(key, (-self._interval, 0))
        if now - last < self._interval:
            self._seen[key] = (last, held + 1)
            return False
        self._forget(now)
        self._seen[key] = (now, 0)
        if held:
            text, args = text + " (and %d more like it)", (*args, held)
        self._logger.log(level, text, *args)
        return True

    def bug(self, what: str, error: Exception) -> bool:
        """Log ``error`` as a bug that made gradsum skip ``what``. Return False if rate-limited."""
        trace = "".join(traceback.format_exception(error))
        text = "%s was skipped; this is a bug in gradsum, please report it:\n%s"
        return self.log(logging.ERROR, "bug", text, what, trace)

    def _forget(self, now: float) -> None:
        """Drop expired rate-limit keys, since peers can create an unbounded number of them."""
        if len(self._seen) > 256:
            self._seen = {k: v for k, v in self._seen.copy().items() if now - v[0] < self._interval}
